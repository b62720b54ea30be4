"""Reads JSON that people saved or typed: detects the encoding and explains common syntax errors.

Messages never quote the text, because a credentials file contains a token.
"""

import json
import re
from typing import Any

from orbit_sdk.encoding.jsoncodec import InvalidJson, JsonSyntaxError, Numbers, decode

BOM = "\ufeff"

# Each pattern is matched at the position where the parser stopped.
_HINTS = (
    (re.compile(r"//|/\*|#"), "JSON has no comments"),
    (re.compile(r"```"), "remove the Markdown code fence"),
    (re.compile(r"['\u2018\u2019\u201c\u201d]"), 'JSON strings need straight double quotes (")'),
    (re.compile(r"True|False|None|TRUE|FALSE|NULL"), "write true, false and null in lower case"),
    (re.compile(r"\t"), r"write a tab inside a string as \t"),
    (re.compile(r"\n"), r"close the string, or write a line break inside it as \n"),
    (re.compile(r"\\(?!\")"), r"write a backslash inside a string as \\"),
    (re.compile(r"[\u00a0\u202f\u3000\u200b\ufeff]"), "remove the invisible character or non-ASCII space there"),
    (re.compile(r"[\uff0c\uff1a]"), "use an ASCII comma or colon, not a full-width one"),
)


def decode_file(data: bytes) -> str:
    """Return the text of a UTF-8, UTF-16 or UTF-32 file, with `\\n` line ends. Raises InvalidJson.

    A legacy encoding is refused: guessing the wrong one would silently change the text.
    """
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise InvalidJson(f"is not valid {encoding.upper()}; save it as UTF-8") from None
        line = error.object.count(b"\n", 0, error.start) + 1
        raise InvalidJson(f"is not UTF-8 (line {line}); save it as UTF-8") from None
    return re.sub(r"\r\n?", "\n", text)


def parse_document(text: str, *, numbers: Numbers = Numbers.EXACT, first_line: int = 1) -> Any:
    """Parse one JSON document that starts at `first_line` of its file. Raises InvalidJson."""
    text = text.lstrip(BOM)
    if not text.strip():
        raise InvalidJson("is empty")
    try:
        return decode(text, numbers=numbers)
    except JsonSyntaxError as error:
        cause = error.cause
        place = f"line {first_line + cause.lineno - 1}, column {cause.colno}"
        raise InvalidJson(f"is not valid JSON ({place}): {_explain(cause)}") from None


def _explain(error: json.JSONDecodeError) -> str:
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :]
    if not rest:
        return "it ends too early"
    # For a trailing comma, the error's position is the comma from Python 3.13, and the bracket after it before that.
    if re.match(r",\s*[\]}]", rest) or (before.endswith(",") and rest[0] in "]}"):
        return "JSON allows no comma before a closing bracket"
    return next((hint for pattern, hint in _HINTS if pattern.match(rest)), error.msg.removesuffix(" at"))
