"""Reads JSON that people saved or typed, and explains common syntax errors.

Messages never quote the text, because a credentials file contains a token.
"""

import json
import re
from contextlib import suppress
from typing import Any

from orbit_sdk.encoding.jsoncodec import InvalidJson, JsonSyntaxError, Numbers, decode

# Each pattern is matched at the position where the parser stopped.
_HINTS = (
    (re.compile(r"//|/\*|#"), "JSON has no comments"),
    (re.compile(r"```"), "remove the Markdown code fence"),
    (re.compile(r"['\u2018\u2019\u201c\u201d]"), 'JSON strings need straight double quotes (")'),
    (re.compile(r"True|False|None|TRUE|FALSE|NULL"), "write true, false and null in lower case"),
    (re.compile(r"\t"), r"write a tab inside a string as \t"),
    (re.compile(r"[\r\n]"), r"close the string, or write a line break inside it as \n"),
    (re.compile(r"\\(?!\")"), r"write a backslash inside a string as \\"),
    (re.compile(r"[\u00a0\u202f\u3000\u200b\ufeff]"), "remove the invisible character or non-ASCII space there"),
    (re.compile(r"[\uff0c\uff1a]"), "use an ASCII comma or colon, not a full-width one"),
)


def parse_document(data: bytes | str, *, numbers: Numbers = Numbers.EXACT, first_line: int = 1) -> Any:
    try:
        return json.loads(data, cls=_StrictDecoder, numbers=numbers)
    except UnicodeError as error:
        raise InvalidJson(f"is not Unicode text ({error}); save it as UTF-8") from None
    except JsonSyntaxError as error:
        cause = error.cause
    except json.JSONDecodeError as error:
        cause = error
    if not cause.doc.strip():
        raise InvalidJson("is empty")
    place = f"line {first_line + cause.lineno - 1}, column {cause.colno}"
    raise InvalidJson(f"is not valid JSON ({place}): {_explain(cause)}")


def split_lines(data: bytes) -> list[bytes]:
    """Return the lines of a JSON Lines file in UTF-8, or no lines if it is one document or is not text."""
    with suppress(UnicodeError, RecursionError):  # `parse_document` explains these.
        try:
            json.loads(data, parse_int=str)
        except json.JSONDecodeError as error:
            return error.doc.encode().splitlines()
    return []


class _StrictDecoder(json.JSONDecoder):
    """Applies Orbit's rules for numbers and keys, after `json.loads` has detected the encoding."""

    def __init__(self, *, numbers: Numbers) -> None:
        self._numbers = numbers

    def decode(self, s: str, _w: Any = None) -> Any:
        return decode(s.encode(), numbers=self._numbers)  # Encoding refuses the surrogates that `json.loads` allows.


def _explain(error: json.JSONDecodeError) -> str:
    rest = error.doc[error.pos :]
    if not rest:
        return "it ends too early"
    if re.match(r",\s*[\]}]", rest):
        return "JSON allows no comma before a closing bracket"
    return next((hint for pattern, hint in _HINTS if pattern.match(rest)), error.msg.removesuffix(" at"))
