"""Shows control characters and direction overrides as escapes, so that they cannot disguise text on admin pages.

The whole page is filtered, not single fields, because Django and the theme render most columns and messages themselves.
"""

import re
from collections.abc import Callable
from typing import Final

from django.http import HttpRequest, HttpResponse, HttpResponseBase

# Tabs and line ends are left alone, and so are the joiners (U+200C, U+200D) that Persian text and emoji need.
_CONTROLS: Final = r"\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028\u2029"
_DIRECTION_MARKS: Final = r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"
_INVISIBLE: Final = r"\u00ad\u180e\u200b\u2060-\u2064\u206a-\u206f\ufeff\ufff9-\ufffb"
_CHARACTER: Final = re.compile(f"[{_CONTROLS}{_DIRECTION_MARKS}{_INVISIBLE}]")
# Users' text cannot imitate these tags, because its angle brackets are escaped.
_FORM_FIELD: Final = re.compile(r"(<textarea\b.*?</textarea>|<input\b[^>]*>)", re.DOTALL)


def escape_controls(text: str) -> str:
    return _CHARACTER.sub(lambda match: f"\\u{ord(match.group()):04x}", text)


def escape_page(html: str) -> str:
    """Escapes everything but form fields, whose values must be submitted unchanged."""
    parts = _FORM_FIELD.split(html)
    parts[::2] = [escape_controls(between_fields) for between_fields in parts[::2]]
    return "".join(parts)


class EscapeControlsMiddleware:
    """It must be listed after `CommonMiddleware`, which sets `Content-Length`."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        response = self._get_response(request)
        is_admin_page = request.path_info.startswith("/admin/") and "text/html" in response.get("Content-Type", "")
        if is_admin_page and isinstance(response, HttpResponse) and _CHARACTER.search(response.text):
            response.content = escape_page(response.text)
        return response
