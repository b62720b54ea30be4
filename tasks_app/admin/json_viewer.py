"""Indents stored JSON for display without changing a digit, an escape or a blank inside a string.

The text is cut into tokens and only white space between them is chosen anew; nothing is parsed into numbers, so that
12345678901234567890.10 is shown as 12345678901234567890.10.
"""

import json
import re
from itertools import pairwise
from typing import Final

from django.utils.html import format_html
from django.utils.safestring import SafeString, mark_safe

SHOWN_CHARACTERS_MAX: Final = 20_000
HIDDEN: Final = "***"
_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]|[^\s{}\[\],:"]+')
_INDENT: Final = "  "


def laid_out(text: str) -> str:
    """The same tokens, one member a line."""
    parts: list[str] = []
    depth = 0
    for previous, piece in pairwise(["", *_TOKEN.findall(text), ""]):
        has_opened, closes = previous in ("{", "["), piece in ("}", "]")
        depth += has_opened - closes
        if previous == "," or has_opened != closes:  # an empty object or array stays on its line
            parts.append("\n" + _INDENT * depth)
        parts.append(": " if piece == ":" else piece)
    return "".join(parts)


def highlighted(text: str) -> SafeString:
    """The laid-out text as HTML, each token in the colour of its kind."""
    return mark_safe(_TOKEN.sub(_coloured, laid_out(text)))  # noqa: S308 - all but white space is escaped


def with_member_hidden(text: str | None, member: str) -> str | None:
    """A JSON object that Orbit wrote, with `HIDDEN` in place of the value of `member`."""
    members = json.loads(text) if text else {}
    if members.get(member) is None:
        return text
    return json.dumps({**members, member: HIDDEN}, ensure_ascii=False, separators=(",", ":"))


def _coloured(match: re.Match[str]) -> str:
    piece = match.group()
    if piece in "{}[],:":
        return piece
    kind = "key" if match.string.startswith(": ", match.end()) else "string" if piece.startswith('"') else "word"
    return format_html('<span class="orbit-json-{}">{}</span>', kind, piece)
