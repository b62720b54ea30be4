"""Explains in the log the CSRF failure that a missing `ORBIT_TRUSTED_PROXIES` causes."""

import structlog
from django.http import HttpRequest, HttpResponse
from django.views.csrf import csrf_failure as django_csrf_failure

_log = structlog.get_logger("orbit.admin")


def csrf_failure(request: HttpRequest, reason: str = "") -> HttpResponse:
    if not request.is_secure() and request.headers.get("Origin") == f"https://{request.get_host()}":
        _log.warning(
            "a form was sent over HTTPS, but the node sees HTTP: "
            "list the proxy in ORBIT_TRUSTED_PROXIES, and make it set X-Forwarded-Proto",
            peer=request.META.get("REMOTE_ADDR"),
        )
    return django_csrf_failure(request, reason)
