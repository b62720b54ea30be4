"""Middleware that only pages need: sessions, languages, users and messages.

An API request carries its credential in a header and needs none of them. Skipping them saves much of Django's overhead
per request. The admin's system checks require Django's own middleware classes, and accept these subclasses instead.
"""

from collections.abc import Awaitable
from typing import Final

from django.contrib.auth.middleware import AuthenticationMiddleware
from django.contrib.messages.middleware import MessageMiddleware
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpRequest, HttpResponseBase
from django.middleware.locale import LocaleMiddleware
from django.utils.deprecation import MiddlewareMixin

API_PREFIX: Final = "/v1/"


class _PagesOnly(MiddlewareMixin):
    def __call__(self, request: HttpRequest) -> HttpResponseBase | Awaitable[HttpResponseBase]:
        if request.path_info.startswith(API_PREFIX):
            return self.get_response(request)
        return super().__call__(request)


class PageSessionMiddleware(_PagesOnly, SessionMiddleware):
    """`request.session` on pages."""


class PageLocaleMiddleware(_PagesOnly, LocaleMiddleware):
    """Selects the user's language on pages. The API is not translated."""


class PageAuthenticationMiddleware(_PagesOnly, AuthenticationMiddleware):
    """Sets `request.user` on pages. API callers are identified by credentials."""


class PageMessageMiddleware(_PagesOnly, MessageMiddleware):
    """One-time messages on pages."""
