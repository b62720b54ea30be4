"""Maps the project's permissions to Orbit's roles, and finds the project's login and home pages."""

from typing import TYPE_CHECKING
from urllib.parse import quote

from django.conf import global_settings, settings
from django.http import HttpRequest
from django.shortcuts import resolve_url
from django.urls import NoReverseMatch, get_resolver, get_script_prefix, is_valid_path, reverse

from orbit_sdk.contract.logins import Role

if TYPE_CHECKING:
    from django.contrib.admin import AdminSite

# From the lowest role to the highest.
PERMISSIONS = {
    Role.VIEWER: "orbit_outbox.view_orbit",
    Role.OPERATOR: "orbit_outbox.operate_orbit",
    Role.ADMIN: "orbit_outbox.administer_orbit",
}


def role_of(request: HttpRequest) -> Role | None:
    has_perm = getattr(request.user, "has_perm", None)  # A custom user model need not have permissions.
    if has_perm is None or not request.user.is_authenticated or not request.user.is_active:
        return None
    for role, permission in reversed(PERMISSIONS.items()):
        if has_perm(permission):
            return role
    return None


def refusing_admin_site(request: HttpRequest) -> AdminSite | None:
    """Return the project's admin site if the user is staff and it refuses them."""
    if not getattr(request.user, "is_staff", False):
        return None
    site = _admin_site(getattr(request, "urlconf", None)) or _admin_site(None)
    return None if site is None or site.has_permission(request) else site


def _admin_site(urlconf: str | None) -> AdminSite | None:
    resolver = get_resolver(urlconf)
    names = resolver.app_dict.get("admin")  # The site that was mounted last comes first.
    if not names:
        return None
    _, site_resolver = resolver.namespace_dict["admin" if "admin" in names else names[0]]
    # Django gives each view of a site this attribute.
    views = [getattr(pattern, "callback", None) for pattern in site_resolver.url_patterns]
    return next((view.admin_site for view in views if view is not None and hasattr(view, "admin_site")), None)


def login_url() -> str | None:
    if settings.LOGIN_URL != global_settings.LOGIN_URL:
        return resolve_url(settings.LOGIN_URL)
    match = is_valid_path(str(global_settings.LOGIN_URL))
    # A pattern that captures part of this path is no login page, but a catch-all such as that of a CMS.
    if match and not match.args and not match.captured_kwargs:  # type: ignore[attr-defined]  # missing in the stubs
        return get_script_prefix() + global_settings.LOGIN_URL.lstrip("/")
    for name in ("login", "account_login", "admin:login"):
        try:
            return reverse(name)
        except NoReverseMatch:
            continue
    return None


def home_url(request: HttpRequest) -> str:
    user = getattr(request, "user", None)
    try:
        return reverse("admin:index") if getattr(user, "is_staff", False) else quote(get_script_prefix())
    except NoReverseMatch:
        return quote(get_script_prefix())
