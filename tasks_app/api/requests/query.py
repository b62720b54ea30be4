"""Reads query parameters; unknown, repeated and malformed ones are answered with 400."""

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import parse_qs

from tasks_app.contract.declarations import printable_fault
from tasks_app.errors import InvalidArgument
from tasks_app.ids import is_id
from tasks_app.instants import parse_rfc3339
from tasks_app.limits import NAME_LENGTH_MAX, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX, PAGE_LIMIT_MIN
from tasks_app.wire.strict_json import refusal

_INTEGER = re.compile(r"-?(0|[1-9][0-9]{0,18})", re.ASCII)
_PARAMETERS_MAX: Final = 64
_VALUE_LENGTH_MAX: Final = 2048


class Query:
    def __init__(self, values: dict[str, list[str]]) -> None:
        self._values = values

    def text(self, name: str) -> str | None:
        values = self._values.get(name)
        return values[0] if values else None

    def name(self, parameter: str) -> str | None:
        """Reads a name, such as a handler's."""
        text = self.text(parameter)
        return None if text is None else require_name(parameter, text)

    def identity(self, name: str) -> str | None:
        """Reads an ID."""
        text = self.text(name)
        return None if text is None else require_id(name, text)

    def names(self, name: str, *, count_max: int) -> list[str]:
        given = dict.fromkeys(self._values.get(name, ()))
        if len(given) > count_max:
            raise InvalidArgument.field(name, f"must have at most {count_max} values", maximum=count_max)
        return [require_name(name, text) for text in given]

    def instant(self, name: str) -> int | None:
        text = self.text(name)
        try:
            return None if text is None else parse_rfc3339(text)
        except ValueError as fault:
            raise InvalidArgument.field(name, str(fault)) from None

    def integer(self, name: str, *, minimum: int, maximum: int) -> int | None:
        text = self.text(name)
        if text is None:
            return None
        if _INTEGER.fullmatch(text) is None or not minimum <= int(text) <= maximum:
            reason = f"must be an integer from {minimum} to {maximum}"
            raise InvalidArgument.field(name, reason, minimum=minimum, maximum=maximum)
        return int(text)

    def flag(self, name: str) -> bool | None:
        text = self.text(name)
        if text not in (None, "true", "false"):
            raise InvalidArgument.field(name, "must be true or false")
        return None if text is None else text == "true"

    def choices(self, name: str, allowed: Sequence[str]) -> list[str]:
        chosen = set(self._values.get(name, ()))
        if not chosen.issubset(allowed):
            raise InvalidArgument.field(name, f"must be one of {', '.join(allowed)}", allowed=list(allowed))
        return [value for value in allowed if value in chosen]

    def page_limit(self) -> int:
        return self.integer("limit", minimum=PAGE_LIMIT_MIN, maximum=PAGE_LIMIT_MAX) or PAGE_LIMIT_DEFAULT


def parse_query(query_string: str, known: Mapping[str, bool]) -> Query:
    """Parses a query string as WSGI gives it (bytes as latin-1). `known` maps each name to whether it may repeat."""
    if not query_string:
        return Query({})
    try:
        text = query_string.encode("latin-1").decode("utf-8")
        values = parse_qs(text, keep_blank_values=True, errors="strict", max_num_fields=_PARAMETERS_MAX)
    except UnicodeError:
        raise InvalidArgument("the query must be valid UTF-8") from None
    except ValueError:
        raise InvalidArgument(f"the query must have at most {_PARAMETERS_MAX} parameters") from None
    # An unknown name is echoed in the response, so it is escaped and shortened.
    faults = [
        {"field": ascii(name)[1:-1][:64], "reason": "is not a known parameter"} for name in values if name not in known
    ]
    faults += [
        {"field": name, "reason": "must not be repeated"}
        for name, given in values.items()
        if name in known and len(given) > 1 and not known[name]
    ]
    faults += [
        {"field": name, "reason": f"must be at most {_VALUE_LENGTH_MAX} characters without U+0000"}
        for name, given in values.items()
        if name in known and any("\0" in value or len(value) > _VALUE_LENGTH_MAX for value in given)
    ]
    if faults:
        raise refusal(faults)
    return Query(values)


def require_name(name: str, text: str) -> str:
    if reason := printable_fault(text, length_max=NAME_LENGTH_MAX):
        raise InvalidArgument.field(name, reason)
    return text


def require_id(name: str, text: str) -> str:
    if not is_id(text):
        raise InvalidArgument.field(name, "must be an id: 32 lower-case hex digits")
    return text
