"""Checks the form of names, ids, revisions and integer settings."""

import re
from functools import partial
from typing import Annotated

from orbit_sdk.encoding.typed_json import Misfit, ReadBy
from orbit_sdk.errors import ConfigError
from orbit_sdk.limits import NAME_LENGTH_MAX

_ID = re.compile(r"[0-9a-f]{32}", re.ASCII)
_REVISION = re.compile(r"[1-9]\d{0,19}", re.ASCII)


def is_id(text: object) -> bool:
    """Whether `text` has the form of an Orbit id: 32 lower-case hex digits."""
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def _matching(pattern: re.Pattern[str], description: str, value: object) -> str:
    if not isinstance(value, str) or pattern.fullmatch(value) is None:
        raise Misfit(f"must be {description}")
    return value


Id = Annotated[str, ReadBy(partial(_matching, _ID, "32 lower-case hex digits"))]
Revision = Annotated[str, ReadBy(partial(_matching, _REVISION, "a decimal string"))]


def checked_name(text: object, what: str, *, length_max: int = NAME_LENGTH_MAX) -> str:
    """Return `text` if it is a valid name: printable, with no whitespace except inner spaces (U+0020).

    Raises ConfigError, which says `what` is wrong.
    """
    if isinstance(text, str) and 1 <= len(text) <= length_max and text.isprintable() and text == text.strip(" "):
        return text
    rule = f"1 to {length_max} printable characters without leading or trailing spaces"
    raise ConfigError(f"{what} must be {rule}, not {text!r}")


def checked_integer(value: object, what: str, lowest: int, highest: int) -> int:
    if type(value) is not int or not lowest <= value <= highest:
        raise ConfigError(f"{what} must be an integer from {lowest} to {highest}, not {value!r}")
    return value
