"""Indents and highlights stored JSON for display.

Only the whitespace between tokens changes. Numbers are never parsed, so 12345678901234567890.10 keeps every digit.
"""

import json
import re
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from django.utils.html import format_html
from django.utils.safestring import SafeString, mark_safe

SHOWN_CHARACTERS_MAX: Final = 20_000
HIDDEN: Final = "***"
# The last string of a cut document has no closing quote.
TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*(?:"|\\?\Z)|[{}\[\],:]|[^\s{}\[\],:"]+')
_INDENT: Final = "  "


@dataclass(frozen=True, slots=True)
class Excerpt:
    """The start of a document. `length` is that of the whole document, which is served at `address`."""

    text: str
    length: int
    address: str

    @property
    def is_cut(self) -> bool:
        return len(self.text) < self.length

    @property
    def html(self) -> SafeString:
        return highlighted(self.text)


def excerpt(text: str | None, characters: int, address: str) -> Excerpt | None:
    return None if text is None else Excerpt(text[:characters], len(text), address)


def pretty_print(text: str) -> str:
    parts: list[str] = []
    depth = 0
    for previous, piece in pairwise(["", *TOKEN.findall(text), ""]):
        has_opened, closes = previous in ("{", "["), piece in ("}", "]")
        depth += has_opened - closes
        if previous == "," or has_opened != closes:
            parts.append("\n" + _INDENT * depth)
        parts.append(": " if piece == ":" else piece)
    return "".join(parts)


def compact(text: str) -> str:
    return "".join(TOKEN.findall(text))


def highlighted(text: str) -> SafeString:
    return mark_safe(TOKEN.sub(_colored, pretty_print(text)))  # noqa: S308 - everything but whitespace is escaped


def with_member_hidden(text: str | None, member: str) -> str | None:
    members = json.loads(text) if text else {}
    if members.get(member) is None:
        return text
    return json.dumps({**members, member: HIDDEN}, ensure_ascii=False, separators=(",", ":"))


def _colored(match: re.Match[str]) -> str:
    piece = match.group()
    if piece in "{}[],:":
        return piece
    if match.string.startswith(": ", match.end()):  # `pretty_print` has put ": " after each key.
        kind = "key"
    elif piece.startswith('"'):
        kind = "string"
    else:
        kind = "word"
    return format_html('<span class="orbit-json-{}">{}</span>', kind, piece)
