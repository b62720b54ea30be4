"""Removes or restricts the admin pages that other packages register."""

import hashlib
from collections import defaultdict
from typing import Any

from django.apps import apps
from django.contrib import admin
from django.contrib.auth import get_permission_codename
from django.contrib.auth.admin import GroupAdmin, UserAdmin
from django.contrib.auth.models import Group, Permission, User
from django.core.exceptions import ValidationError
from django.db.models import Model, Q, QuerySet
from django.forms import model_to_dict
from django.http import HttpRequest, HttpResponse
from django.utils.decorators import method_decorator
from django.utils.translation import gettext_lazy as _
from django.views.decorators.clickjacking import xframe_options_sameorigin
from django_otp.plugins.otp_static.models import StaticDevice
from django_otp.plugins.otp_totp.models import TOTPDevice
from unfold.admin import ModelAdmin
from unfold.forms import AdminPasswordChangeForm, UserChangeForm, UserCreationForm

from tasks_app.admin.access import application_ids
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.display.permission_labels import permission_label
from tasks_app.admin.forms.actions import STALE
from tasks_app.domain.operators.rights import Right
from tasks_app.models import FairnessKey, OperatorTenant

admin.site.unregister([StaticDevice, TOTPDevice])  # these would show and edit secrets
admin.site.unregister([User, Group])


def _effective_permissions() -> Q:
    """Matches the permissions that a page or an action checks.

    Django creates four for every model. Most have no effect, because Orbit's pages are read-only.
    """
    codenames = {right.value.partition(".")[2] for right in Right}
    for model in filter(admin.site.is_registered, apps.get_models()):
        codenames |= {codename for codename, _name in model._meta.permissions}
        if model is not FairnessKey:  # Its pages need the permission to view queues.
            is_read_only = isinstance(admin.site.get_model_admin(model), OrbitModelAdmin)
            actions = ("view",) if is_read_only else model._meta.default_permissions
            codenames |= {get_permission_codename(action, model._meta) for action in actions}
    return Q(codename__in=codenames)


def _seen(row: Model) -> str:
    """Returns a digest of what the form of a user or a group would overwrite."""
    values = model_to_dict(row, exclude=["password", "last_login"])
    for field in row._meta.many_to_many:
        values[field.name] = sorted(related.pk for related in values[field.name])
    return hashlib.sha256(repr(values).encode()).hexdigest()


def _refusing(form: Any) -> Any:
    class StaleForm(form):
        def clean(self) -> None:
            raise ValidationError([STALE, _("Open the page again to see the current values.")])

    return StaleForm


class GlobalAdmin(admin.ModelAdmin):
    """Denies users who are restricted to applications: they could create or take over an unrestricted account."""

    permissions_field: str
    change_form_before_template = "orbit/seen.html"

    def get_form(self, request: HttpRequest, obj: Any = None, change: bool = False, **kwargs: Any) -> Any:
        """Offers the permissions that have an effect, and those that the object has, which saving would else revoke."""
        form = super().get_form(request, obj, change=change, **kwargs)
        picker: Any = form.base_fields.get(self.permissions_field)
        if picker is not None:
            granted = getattr(obj, self.permissions_field).all() if obj else Permission.objects.none()
            picker.queryset = picker.queryset.filter(_effective_permissions() | Q(pk__in=granted))
            picker.label_from_instance = permission_label
        # The form saves every field, so an old one would restore the access that somebody has revoked since.
        is_stale = obj is not None and request.method == "POST" and request.POST.get("seen") != _seen(obj)
        return _refusing(form) if is_stale else form

    def render_change_form(self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        context["show_history"] = True
        if (original := context["original"]) is not None:
            context["seen"] = request.POST.get("seen", "") if request.method == "POST" else _seen(original)
        return super().render_change_form(request, context, *args, **kwargs)

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return application_ids(request) is None and super().has_view_permission(request, obj)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return application_ids(request) is None and super().has_add_permission(request)

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return application_ids(request) is None and super().has_change_permission(request, obj)

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return application_ids(request) is None and super().has_delete_permission(request, obj)


@admin.register(User)
class GlobalUserAdmin(GlobalAdmin, UserAdmin, ModelAdmin):
    permissions_field = "user_permissions"
    readonly_fields = ("last_login", "date_joined")
    form = UserChangeForm
    add_form = UserCreationForm
    change_password_form = AdminPasswordChangeForm
    list_display = ("username", "email", "roles", "applications", "is_staff", "is_active")

    def get_queryset(self, request: HttpRequest) -> QuerySet[User]:
        users: QuerySet[User] = super().get_queryset(request)
        return users.prefetch_related("groups", "user_permissions")

    def get_changelist_instance(self, request: HttpRequest) -> Any:
        change_list = super().get_changelist_instance(request)
        ties = OperatorTenant.objects.filter(user_id__in=[user.pk for user in change_list.result_list])
        names = defaultdict(list)
        for user_id, name in ties.order_by("application__name").values_list("user_id", "application__name"):
            names[user_id].append(name)
        for user in change_list.result_list:
            user.application_names = names[user.pk]
        return change_list

    @admin.display(description=_("Roles"), empty_value="–")
    def roles(self, user: User) -> str:
        if user.is_superuser:
            return str(_("Superuser"))
        names = sorted(group.name for group in user.groups.all())
        if user.user_permissions.all():
            names.append(str(_("Single permissions")))
        return ", ".join(names)

    @admin.display(description=_("Applications"))
    def applications(self, user: Any) -> str:
        return ", ".join(user.application_names) or str(_("All applications"))


@admin.register(Group)
class GlobalGroupAdmin(GlobalAdmin, GroupAdmin, ModelAdmin):
    permissions_field = "permissions"

    @method_decorator(xframe_options_sameorigin)
    def add_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """A user's form shows this page in a frame, for "Add another group"."""
        return super().add_view(request, *args, **kwargs)
