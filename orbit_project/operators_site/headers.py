"""Adds security headers to every response: the content security policy for its path, and browser permissions.

There are three policies. JSON responses may load nothing. Pages may load only files from this node. The admin site also
allows what its theme requires: `'unsafe-eval'` for script expressions, and inline style attributes. Inline scripts are
never allowed.
"""

from collections.abc import Callable
from typing import Final

from django.http import HttpRequest, HttpResponse

NONE, SELF, UNSAFE_EVAL, UNSAFE_INLINE = "'none'", "'self'", "'unsafe-eval'", "'unsafe-inline'"
_PAGES: Final = {
    "default-src": [SELF],
    "img-src": [SELF, "data:"],
    "object-src": [NONE],
    "base-uri": [SELF],
    "form-action": [SELF],
    "frame-ancestors": [NONE],
}
# The first path prefix that matches applies.
POLICIES: Final = {
    "/v1/": {"default-src": [NONE], "frame-ancestors": [NONE]},
    "/admin/": {**_PAGES, "script-src": [SELF, UNSAFE_EVAL], "style-src": [SELF, UNSAFE_INLINE]},
    "/": _PAGES,
}
PERMISSIONS: Final = "camera=(), geolocation=(), microphone=(), payment=(), usb=()"


class PageHeadersMiddleware:
    """Adds Content-Security-Policy and Permissions-Policy. They are built once, because every response needs them."""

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
