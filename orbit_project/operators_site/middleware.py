"""Middleware for pages: sessions, languages, users, messages, security headers and CSRF failures.

An API request needs no session, language, user or messages, and skipping those saves much of Django's overhead. The
admin's system checks require Django's own middleware classes, and accept these subclasses instead.

The admin site's content security policy allows what its theme requires: `'unsafe-eval'` for script expressions, and
inline style attributes. Inline scripts are never allowed.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from django.contrib.auth.middleware import AuthenticationMiddleware
from django.contrib.messages.middleware import MessageMiddleware
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.middleware.locale import LocaleMiddleware
from django.utils.deprecation import MiddlewareMixin
from django.views.csrf import csrf_failure as django_csrf_failure

API_PREFIX: Final = "/v1/"

NONE, SELF, UNSAFE_EVAL, UNSAFE_INLINE = "'none'", "'self'", "'unsafe-eval'", "'unsafe-inline'"
_PAGES: Final = {
    "default-src": [SELF],
    "img-src": [SELF, "data:"],
    "object-src": [NONE],
    "base-uri": [SELF],
    "form-action": [SELF],
    "frame-ancestors": [NONE],
}
_ADMIN: Final = {**_PAGES, "script-src": [SELF, UNSAFE_EVAL], "style-src": [SELF, UNSAFE_INLINE]}
# The first path prefix that matches applies.
POLICIES: Final = {
    "/v1/": {"default-src": [NONE], "frame-ancestors": [NONE]},
    "/admin/auth/group/add/": {**_ADMIN, "frame-ancestors": [SELF]},  # A user's form shows it in a frame.
    "/admin/": _ADMIN,
    "/": _PAGES,
}
PERMISSIONS: Final = "camera=(), geolocation=(), microphone=(), payment=(), usb=()"

_log = structlog.get_logger("orbit.admin")


class _PagesOnly(MiddlewareMixin):
    def __call__(self, request: HttpRequest) -> HttpResponseBase | Awaitable[HttpResponseBase]:
        if request.path_info.startswith(API_PREFIX):
            return self.get_response(request)
        return super().__call__(request)


class PageSessionMiddleware(_PagesOnly, SessionMiddleware):
    """`request.session` on pages."""


class PageLocaleMiddleware(_PagesOnly, LocaleMiddleware):
    """The API is not translated."""


class PageAuthenticationMiddleware(_PagesOnly, AuthenticationMiddleware):
    """`request.user` on pages."""


class PageMessageMiddleware(_PagesOnly, MessageMiddleware):
    """One-time messages on pages."""


class PageHeadersMiddleware:
    """The headers are built once, because every response needs them."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self._get_response = get_response
        self._policies = [
            (prefix, "; ".join(" ".join((directive, *sources)) for directive, sources in policy.items()))
            for prefix, policy in POLICIES.items()
        ]

    def __call__(self, request: HttpRequest) -> HttpResponse:
        response = self._get_response(request)
        for prefix, policy in self._policies:
            if request.path_info.startswith(prefix):
                response.setdefault("Content-Security-Policy", policy)
                break
        response.setdefault("Permissions-Policy", PERMISSIONS)
        return response


def csrf_failure(request: HttpRequest, reason: str = "") -> HttpResponse:
    if not request.is_secure() and request.headers.get("Origin") == f"https://{request.get_host()}":
        _log.warning(
            "a form was sent over HTTPS, but the node sees HTTP: "
            "list the proxy in ORBIT_TRUSTED_PROXIES, and make it set X-Forwarded-Proto",
            peer=request.META.get("REMOTE_ADDR"),
        )
    return django_csrf_failure(request, reason)
