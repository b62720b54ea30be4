"""Checks the form of names, ids, revisions, integer settings and durations, and derives a task's reference.

`result_id_field` gives log records the ID that a Django task's caller got from `enqueue()`.
"""

import hashlib
import inspect
import math
import re
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from functools import partial
from typing import Annotated, Any

from orbit_sdk.contract.limits import NAME_LENGTH_MAX
from orbit_sdk.encoding.typed_json import ReadBy, TypeMismatch
from orbit_sdk.errors import ConfigError

_ID = re.compile(r"[0-9a-f]{32}", re.ASCII)
_REVISION = re.compile(r"[1-9]\d{0,19}", re.ASCII)

# The members of the payload of a Django task that went through the outbox. It may also have `typed`.
_OUTBOX_CALL_MEMBERS = {"id", "args", "kwargs", "priority"}


def is_id(text: object) -> bool:
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def _matching(pattern: re.Pattern[str], description: str, value: object) -> str:
    if not isinstance(value, str) or pattern.fullmatch(value) is None:
        raise TypeMismatch(f"must be {description}")
    return value


Id = Annotated[str, ReadBy(partial(_matching, _ID, "32 lower-case hex digits"))]
Revision = Annotated[str, ReadBy(partial(_matching, _REVISION, "a decimal string"))]


def checked_name(text: object, what: str, *, length_max: int = NAME_LENGTH_MAX) -> str:
    if isinstance(text, str) and 1 <= len(text) <= length_max and text.isprintable() and text == text.strip(" "):
        return text
    rule = f"1 to {length_max} printable characters without leading or trailing spaces"
    kind = "" if isinstance(text, str) else "a string of "
    raise ConfigError(f"{what} must be {kind}{rule}, not {text!r}")


def checked_integer(value: object, what: str, lowest: int, highest: int) -> int:
    if type(value) is not int or not lowest <= value <= highest:
        raise ConfigError(f"{what} must be an integer from {lowest} to {highest}, not {value!r}")
    return value


def checked_duration(shortest: timedelta, longest: timedelta, value: object, name: str) -> timedelta:
    seconds = math.nan  # outside every range
    if isinstance(value, timedelta):
        seconds = value.total_seconds()
    elif isinstance(value, Decimal):
        seconds = float(value)
    elif isinstance(value, int | float) and not isinstance(value, bool):
        seconds = value
    if not shortest.total_seconds() <= seconds <= longest.total_seconds():
        days = "1 day" if longest.days == 1 else f"{longest.days:,} days"
        rule = f"a number of seconds or a timedelta, from {shortest.total_seconds():g} seconds to {days}"
        raise ConfigError(f"{name} must be {rule}, not {value!r}")
    return timedelta(seconds=seconds)


def string_or_function(check: Callable[[Any, str], str], value: Any, name: str) -> Any:
    """Check an option that is either a string, which must pass `check`, or a function that returns one."""
    if inspect.iscoroutinefunction(value):
        raise ConfigError(f"{name} cannot be an async function")
    return value if callable(value) else check(value, name)


def checked_database(value: object, name: str) -> bool | str:
    if not isinstance(value, bool | str) or value == "":
        raise ConfigError(f"{name} must be True, False or the alias of a database, not {value!r}")
    return value


def reference_of(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def result_id_field(payload: Any) -> dict[str, str]:
    if not isinstance(payload, dict) or payload.keys() - {"typed"} != _OUTBOX_CALL_MEMBERS:
        return {}
    result_id = payload["id"]
    return {"result_id": result_id} if is_id(result_id) else {}
