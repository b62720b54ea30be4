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
    """Calls `respond`, and translates between the cookie names in the settings and those that this client uses.

    `prefix` is the site's path prefix, which is added to the path of each cookie in the response.
    """
    is_forwarded = request.path_info.startswith("/admin/") and logins.HEADER in request.headers
    if not (is_forwarded or prefix):
        return respond(request)
    # A project that forwards requests uses Django's names, and renames the cookies for the browser itself.
    own_prefix = settings.COOKIE_PREFIX
    client_prefix = "" if is_forwarded else _PROXIED_NAMES
    request.COOKIES = {
        own_prefix + name.removeprefix(client_prefix): value
        for name, value in request.COOKIES.items()
        if name.startswith(client_prefix)
    }
    response = respond(request)
    cookies, response.cookies = response.cookies, SimpleCookie()
    for name, cookie in cookies.items():
        cookie.set(client_prefix + name.removeprefix(own_prefix), cookie.value, cookie.coded_value)
        cookie["path"] = quote(prefix) + cookie["path"]
        response.cookies[cookie.key] = cookie
    return response


class _MessageCookie(CookieStorage):
    cookie_name = f"{settings.COOKIE_PREFIX}messages"


class MessageStorage(FallbackStorage):
    """Django's message storage with Orbit's cookie name, for which Django has no setting."""

    storage_classes = (_MessageCookie, SessionStorage)
