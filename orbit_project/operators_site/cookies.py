"""Keeps Orbit's cookies apart from those of another site on its host.

Only names can do that. A browser ignores the port, and sends the other site's `sessionid` to every path.
"""

from collections.abc import Callable
from http.cookies import SimpleCookie
from typing import Final
from urllib.parse import quote

from django.conf import settings
from django.contrib.messages.storage.cookie import CookieStorage
from django.contrib.messages.storage.fallback import FallbackStorage
from django.contrib.messages.storage.session import SessionStorage
from django.http import HttpRequest, HttpResponse

from tasks_app.shared import logins

# Under a path prefix the names differ again, because a browser also sends the cookies of a direct visit there.
_PROXIED_NAMES: Final = "orbit_"


def with_own_cookies(request: HttpRequest, respond: Callable[[HttpRequest], HttpResponse], prefix: str) -> HttpResponse:
    """Translates between the names in the settings and those that this client uses."""
    is_forwarded = request.path_info.startswith("/admin/") and logins.HEADER in request.headers
    if not (is_forwarded or prefix):
        return respond(request)
    # A project that forwards requests uses Django's names, and renames the cookies for the browser itself.
    inner, outer = settings.COOKIE_PREFIX, "" if is_forwarded else _PROXIED_NAMES
    request.COOKIES = {
        inner + name.removeprefix(outer): value for name, value in request.COOKIES.items() if name.startswith(outer)
    }
    response = respond(request)
    cookies, response.cookies = response.cookies, SimpleCookie()
    for name, cookie in cookies.items():
        cookie.set(outer + name.removeprefix(inner), cookie.value, cookie.coded_value)
        cookie["path"] = quote(prefix) + cookie["path"]
        response.cookies[cookie.key] = cookie
    return response


class _MessageCookie(CookieStorage):
    cookie_name = f"{settings.COOKIE_PREFIX}messages"


class MessageStorage(FallbackStorage):
    """Django has no setting for the name of this cookie."""

    storage_classes = (_MessageCookie, SessionStorage)
