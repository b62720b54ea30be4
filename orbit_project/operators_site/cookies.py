"""Keeps Orbit's cookies apart from those of another site on its host.

Only distinct names can separate them, because a browser ignores the port and sends the other site's `sessionid` to
every path. A direct visitor uses the names in the settings (`orbit_node_sessionid`), a visitor behind a proxy's prefix
uses `orbit_sessionid`, and a project that forwards requests uses Django's own (`sessionid`).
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

from tasks_app.contract import logins

# A browser sends the cookies of a direct visit to paths under a proxy's prefix too, so those paths need other names.
_PROXIED_NAME_PREFIX: Final = "orbit_"


def with_own_cookies(request: HttpRequest, respond: Callable[[HttpRequest], HttpResponse], prefix: str) -> HttpResponse:
    is_forwarded = request.path_info.startswith("/admin/") and logins.HEADER in request.headers
    if not (is_forwarded or prefix):
        return respond(request)
    own_name_prefix = settings.COOKIE_PREFIX
    client_name_prefix = "" if is_forwarded else _PROXIED_NAME_PREFIX
    request.COOKIES = {
        own_name_prefix + name.removeprefix(client_name_prefix): value
        for name, value in request.COOKIES.items()
        if name.startswith(client_name_prefix)
    }
    response = respond(request)
    cookies, response.cookies = response.cookies, SimpleCookie()
    for name, cookie in cookies.items():
        cookie.set(client_name_prefix + name.removeprefix(own_name_prefix), cookie.value, cookie.coded_value)
        cookie["path"] = quote(prefix) + cookie["path"]
        response.cookies[cookie.key] = cookie
    return response


class _MessageCookie(CookieStorage):
    cookie_name = f"{settings.COOKIE_PREFIX}messages"


class MessageStorage(FallbackStorage):
    """Django's message storage with Orbit's cookie name, for which Django has no setting."""

    storage_classes = (_MessageCookie, SessionStorage)
