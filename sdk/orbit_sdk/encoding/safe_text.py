"""Makes text safe to send or print: acceptable to Orbit, and harmless to a terminal.

The escapes for a terminal are those of JSON, so a compact JSON document keeps its value.
"""

import json
import re

_UNSAFE = (
    r"\x00-\x08\x0b-\x1f\x7f-\x9f"  # C0 and C1 controls, except tab and line feed
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # Unicode's Bidi_Control characters
    r"\u2028\u2029"  # line and paragraph separators
    r"\ud800-\udfff"  # undecodable bytes in arguments and file names
)
_UNSAFE_IN_TEXT = re.compile(f"[{_UNSAFE}]")
_UNSAFE_IN_LINE = re.compile(rf"[\n{_UNSAFE}]")
_NOT_PRINTABLE_ASCII = re.compile(r"[^ -~]")


def printable(text: str) -> str:
    """Replace what Orbit rejects: U+0000 and lone surrogates."""
    return text.replace("\0", "\ufffd").encode("utf-8", "replace").decode("utf-8")


def text_of(value: object) -> str:
    """Return `str(value)`, or a placeholder if that raises."""
    try:
        return str(value)
    except BaseException as error:
        return f"<str() of {type(value).__name__} raised {type(error).__name__}>"


def escape_text(text: str) -> str:
    return _UNSAFE_IN_TEXT.sub(_json_escape, text)


def escape_line(text: str) -> str:
    """Also escape line feeds, so that the text cannot pass for several lines of output."""
    return _UNSAFE_IN_LINE.sub(_json_escape, text)


def escape_to_ascii(text: str) -> str:
    return _NOT_PRINTABLE_ASCII.sub(_json_escape, text)


def _json_escape(match: re.Match[str]) -> str:
    return json.dumps(match[0])[1:-1]
