"""Serves the site under a path prefix, such as `/orbit`, with cookies apart from those of the site around it.

The prefix belongs to the request, because one node can serve direct visitors and several proxies at once. URLs must
therefore come from `reverse()` or `static()` during the request, and may be kept only in Django's cache, whose
keys include the prefix (`cache_key`).

Only distinct names can separate the cookies, because a browser ignores the port and sends the other site's `sessionid`
to every path. A direct visitor uses the names in the settings (`orbit_node_sessionid`), a visitor behind a proxy's
prefix uses `orbit_sessionid`, and a project that forwards requests uses Django's own (`sessionid`).
"""

from collections.abc import Callable
from http.cookies import SimpleCookie
from typing import Final
from urllib.parse import quote

from django.conf import settings
from django.contrib.messages.storage.cookie import CookieStorage
from django.contrib.messages.storage.fallback import FallbackStorage
from django.contrib.messages.storage.session import SessionStorage
from django.contrib.staticfiles.storage import StaticFilesStorage
from django.http import HttpRequest, HttpResponse
from django.urls import get_script_prefix, set_script_prefix
from django.utils.cache import patch_vary_headers
from django.views import i18n

from tasks_app.contract import logins

# A browser sends the cookies of a direct visit to paths under a proxy's prefix too, so those paths need other names.
_PROXIED_NAME_PREFIX: Final = "orbit_"


def apply_prefix(request: HttpRequest, prefix: str) -> None:
    """Puts this request's URLs under `prefix`, a decoded path from a trusted source. Cookies are not affected."""
    prefix = prefix.rstrip("/")
    request.META["SCRIPT_NAME"] = prefix
    request.path = prefix + request.path_info
    set_script_prefix(prefix)


class PrefixMiddleware:
    """Applies the proxy's prefix, which the server has put into SCRIPT_NAME."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        prefix = request.META.get("SCRIPT_NAME", "").rstrip("/")
        # `ProjectLoginMiddleware` may later replace the script prefix with the path of a Django project, which forwards
        # only the admin site. The proxy's prefix is therefore kept for the pages that show the API's address.
        request.META["orbit.api_root"] = f"{prefix}/"
        try:
            if prefix:
                return self._respond_under(prefix, request)
            return with_own_cookies(request, self._get_response, prefix="")
        finally:
            if request.META.get("SCRIPT_NAME"):
                # Django keeps the prefix per thread, and this thread will serve other requests.
                set_script_prefix("/")

    def _respond_under(self, prefix: str, request: HttpRequest) -> HttpResponse:
        apply_prefix(request, prefix)
        response = with_own_cookies(request, self._get_response, prefix)
        # If a proxy passes on a client's own header, a cache must not give the resulting links to anyone else.
        patch_vary_headers(response, ["X-Forwarded-Prefix"])
        return response


def set_language(request: HttpRequest) -> HttpResponse:
    """Wraps Django's view, which redirects to `/`, outside the prefix, if there is no `Referer`."""
    response = i18n.set_language(request)
    if response.get("Location") == "/":
        response["Location"] = quote(get_script_prefix())
    return response


def cache_key(key: str, key_prefix: str, version: int) -> str:
    """The cache's KEY_FUNCTION. It gives each prefix its own entries, because the theme's search caches links."""
    return f"{key_prefix}:{version}:{quote(get_script_prefix())}:{key}"


class PrefixedStaticStorage(StaticFilesStorage):
    """Adds the request's prefix. With a relative `STATIC_URL`, Django would keep the first prefix that it sees."""

    def url(self, name: str | None) -> str:
        return quote(get_script_prefix().rstrip("/")) + super().url(name)


def with_own_cookies(request: HttpRequest, respond: Callable[[HttpRequest], HttpResponse], prefix: str) -> HttpResponse:
    """Calls `respond`, translating cookie names between the client's and the settings'."""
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
