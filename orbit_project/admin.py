"""Removes or restricts the admin pages that other packages register."""

from typing import Any

from django.contrib import admin
from django.contrib.auth.admin import GroupAdmin, UserAdmin
from django.contrib.auth.models import Group, User
from django.http import HttpRequest
from django_otp.plugins.otp_static.models import StaticDevice
from django_otp.plugins.otp_totp.models import TOTPDevice
from unfold.admin import ModelAdmin
from unfold.forms import AdminPasswordChangeForm, UserChangeForm, UserCreationForm

from tasks_app.admin.access.tenant_scope import application_ids

admin.site.unregister([StaticDevice, TOTPDevice])  # these would show and edit secrets
admin.site.unregister([User, Group])


class GlobalAdmin(admin.ModelAdmin):
    """Denies users who are restricted to applications: they could create or take over an unrestricted account.

    `application_ids` returns None for a user who is not restricted.
    """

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
    """Django's pages for users, with the theme's form controls."""

    form = UserChangeForm
    add_form = UserCreationForm
    change_password_form = AdminPasswordChangeForm


@admin.register(Group)
class GlobalGroupAdmin(GlobalAdmin, GroupAdmin, ModelAdmin):
    """Django's pages for groups, with the theme's form controls."""
