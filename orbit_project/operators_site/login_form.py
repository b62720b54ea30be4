"""The login form of the admin site: a password, and a one-time code for users who have a second factor.

The theme imports this form while it creates the admin site. The form therefore cannot be in a module with admin pages,
which need that site to exist.
"""

from typing import Any

from django import forms
from django.contrib.auth.signals import user_login_failed
from django.utils.translation import gettext_lazy as _
from unfold.forms import AuthenticationForm
from unfold.widgets import UnfoldAdminTextInputWidget

from tasks_app.domain.operators import second_factors


class LoginForm(AuthenticationForm):
    code = forms.CharField(
        label=_("One-time code"),
        required=False,
        max_length=32,
        widget=UnfoldAdminTextInputWidget(attrs={"autocomplete": "one-time-code"}),
        help_text=_("Required only if your account uses two-factor authentication."),
    )

    def confirm_login_allowed(self, user: Any) -> None:
        """Django calls this after it has verified the password."""
        super().confirm_login_allowed(user)
        if not second_factors.is_enabled(user):
            return
        code = self.cleaned_data.get("code", "").replace(" ", "")
        if not code:
            raise forms.ValidationError(_("Enter the one-time code from your authenticator app."), code="code")
        if not second_factors.verify_code(user, code):
            # A wrong code counts towards the same lockout as a wrong password.
            credentials = {"username": user.get_username()}
            user_login_failed.send(sender=__name__, credentials=credentials, request=self.request)
            raise forms.ValidationError(_("The one-time code is incorrect or has already been used."), code="code")
