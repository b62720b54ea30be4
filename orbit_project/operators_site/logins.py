"""Logs operators in: the login form, the address under which failures are counted, and single-use links.

The theme imports the form while it creates the admin site, so the form cannot be in a module with admin pages.

The links are for development, and skip the second factor. They need a local client and debug mode, which the settings
allow only on loopback. A link contains the time of the account's last login. Using it changes that time in one
conditional update, so a second use fails.
"""

from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import urlencode

from django import forms
from django.conf import settings
from django.contrib.auth import login
from django.contrib.auth.models import User
from django.contrib.auth.signals import user_login_failed
from django.core import signing
from django.core.management.base import CommandError
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.utils import timezone
from django.utils.translation import gettext_lazy as _
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_GET
from unfold.forms import AuthenticationForm
from unfold.widgets import UnfoldAdminTextInputWidget

from tasks_app.api.requests.context import is_local
from tasks_app.domain.operators import second_factors

SECONDS_MAX: Final = 600
SALT: Final = "orbit.one-time-login"
USER_NAME: Final = "operator"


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


def client_address(request: HttpRequest) -> str | None:
    """Returns None without an IP address, because django-axes' `inet` column on PostgreSQL refuses other text.

    All such clients therefore share one count of failed logins.
    """
    try:
        return str(ip_address(request.META.get("REMOTE_ADDR", "")))
    except ValueError:
        return None


def make_link(base_url: str) -> str:
    if not settings.DEBUG:
        raise CommandError("one-time logins are available only on loopback with ORBIT_DEBUG=1")
    user = User.objects.filter(is_superuser=True, is_active=True).order_by("pk").first()
    if user is None:
        user = User.objects.create_superuser(USER_NAME, password=None)
    token = signing.dumps({"user": user.pk, "last_login": _last_login(user)}, salt=SALT)
    return f"{base_url.rstrip('/')}{reverse('one-time-login')}?{urlencode({'token': token})}"


@require_GET
@never_cache
def one_time_login(request: HttpRequest) -> HttpResponse:
    if not settings.DEBUG or not is_local(request):
        raise Http404
    try:
        signed = signing.loads(request.GET.get("token", ""), salt=SALT, max_age=SECONDS_MAX)
    except signing.BadSignature:
        raise Http404 from None
    user = User.objects.filter(pk=signed["user"], is_superuser=True, is_active=True).first()
    if user is None or _last_login(user) != signed["last_login"]:
        raise Http404
    if User.objects.filter(pk=user.pk, last_login=user.last_login).update(last_login=timezone.now()) != 1:
        raise Http404
    # Django needs a backend to be named, because the settings list several.
    login(request, user, backend="django.contrib.auth.backends.ModelBackend")
    return redirect("admin:index")


def _last_login(user: User) -> str:
    return "" if user.last_login is None else user.last_login.isoformat()
