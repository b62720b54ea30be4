"""Authenticates the admin requests that a trusted Django project forwards for its users.

The project signs each request with a key from `ORBIT.login_keys`. The signed *login* has the user, and the project's
origin, prefix and time zone. See docs/internals/decisions/server.md.
"""

from collections.abc import Callable
from datetime import UTC, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import structlog
from django.conf import settings
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseForbidden
from django.shortcuts import redirect
from django.utils import timezone

from orbit_project.operators_site.prefix import apply_prefix
from tasks_app.admin.access import ProjectUser
from tasks_app.contract import logins
from tasks_app.domain.operators import rights

_ACCOUNT_VIEWS: Final = ("logout", "password_change", "password_change_done", "one-time-login")

_log = structlog.get_logger("orbit.admin")


class ProjectLoginMiddleware:
    """It must be listed after the authentication middleware, whose user it replaces."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        if not request.path_info.startswith("/admin/") or logins.HEADER not in request.headers:
            return self._get_response(request)
        try:
            login = _authenticate(request)
        except logins.LoginRefused as error:
            return _refuse(request, error.refusal)
        with timezone.override(_time_zone(login)):
            response = self._get_response(request)
        response[logins.RESULT_HEADER] = logins.ACCEPTED
        return response

    def process_view(self, request: HttpRequest, *view: object) -> HttpResponse | None:
        """Keeps a project's users from the pages for the server's own accounts, such as login and logout."""
        name = request.resolver_match.url_name if request.resolver_match else None
        if name not in ("login", *_ACCOUNT_VIEWS) or logins.HEADER not in request.headers:
            return None
        if name == "login":
            return redirect("admin:index")
        raise Http404


def _authenticate(request: HttpRequest) -> logins.Login:
    application_by_key = {login_key.key: login_key.application for login_key in settings.ORBIT.login_keys}
    query = request.META.get("QUERY_STRING", "")
    received = logins.Request(request.method or "", request.path_info, query, request.body)
    login, key = logins.verify(request.headers[logins.HEADER], received, application_by_key)
    operator = rights.admit_project_user(application_by_key[key], login)
    vars(request)["user"] = ProjectUser(operator)  # The type stubs allow only Django's own users as `request.user`.
    apply_prefix(request, login.prefix)
    # Django's CSRF check compares the Origin header with the server's origin, but the browser sees only the project's.
    # So a request from the project's origin gets the server's, and any other gets "null", which fails the check.
    own_origin = f"{request.scheme}://{request.get_host()}"
    request.META["HTTP_ORIGIN"] = own_origin if _comes_from(request, login.origin) else "null"
    # Django redirects back to the referring page only if its URL has the server's host or no host, so the project's
    # origin is removed.
    referer = request.headers.get("Referer", "")
    if referer.startswith(f"{login.origin}/"):
        request.META["HTTP_REFERER"] = referer.removeprefix(login.origin)
    return login


def _time_zone(login: logins.Login) -> tzinfo:
    try:
        return ZoneInfo(login.time_zone)
    except ZoneInfoNotFoundError, ValueError, OSError:
        return UTC


def _comes_from(request: HttpRequest, origin: str) -> bool:
    """As in Django's CSRF check, the Origin header decides. Without one, HTTPS requires a matching Referer."""
    if "Origin" in request.headers:
        return request.headers["Origin"] == origin
    return origin.startswith("http://") or request.headers.get("Referer", "").startswith(f"{origin}/")


def _refuse(request: HttpRequest, refusal: logins.Refusal) -> HttpResponse:
    _log.warning("a project's login was refused", reason=refusal.value, peer=request.META.get("REMOTE_ADDR"))
    headers = {logins.RESULT_HEADER: refusal.value, "Cache-Control": "no-store"}
    return HttpResponseForbidden(f"The login was refused: {refusal}.\n", content_type="text/plain", headers=headers)
