"""Replaces the marks in JSON tokens with the values themselves. The result is for display, and need not be JSON."""

import re
from typing import Final
from uuid import UUID

# The SDK marks a decimal with an exponent that no float has: `19.99E-0` for 19.99, and `1E+0003` for 1E+3. Joining the
# groups gives the number without the mark.
_MARKED_DECIMAL: Final = re.compile(r"(-?[\d.]+)(?:E-0|(E[+-])000(\d+))")
_UUID_DIGITS: Final = re.compile(r'"[0-9a-f]{32}"')
_TEXT_TYPES: Final = frozenset({"uuid", "datetime", "date", "time", "decimal"})


def unmarked(tokens: list[str]) -> list[str]:
    """Returns the tokens without marks. Each object is rewritten when it ends, so those inside it are done first."""
    output: list[str] = []
    starts: list[int] = []  # where in `output` each open object begins
    for piece in tokens:
        if piece == "{":
            starts.append(len(output))
        if piece == "}" and starts:
            start = starts.pop()
            output[start:] = _value_in(output[start:]) or [*output[start:], piece]
        else:
            decimal = _MARKED_DECIMAL.fullmatch(piece)
            output.append("".join(decimal.groups("")) if decimal else piece)
    for start in reversed(starts):  # The document was cut off inside these objects.
        output[start:] = _value_in(output[start:]) or output[start:]
    return output


def _value_in(tokens: list[str]) -> list[str] | None:
    """Returns the value that a mark wraps, or None if the object is not a mark. `tokens` lack the closing brace."""
    match tokens:
        case ["{", '"$orbit.typed"', ":", *value] if _is_one_value(value):
            return value
        case ["{", '"__type__"', ":", kind, ",", '"__value__"', ":", *value] if kind[0] == '"' and _is_one_value(value):
            return _celery_value(kind[1:-1], value)
    return None


def _celery_value(kind: str, value: list[str]) -> list[str]:
    match value:
        case ["{", '"hex"', ":", digits, "}"] if kind == "uuid" and _UUID_DIGITS.fullmatch(digits):
            return [f'"{UUID(digits[1:-1])}"']
        case [_] if kind in _TEXT_TYPES:
            return value
        case [text] if kind == "bytes":
            return [f"b{text}"]
    return [kind if kind.isidentifier() else f'"{kind}"', "(", *value, ")"]


def _is_one_value(tokens: list[str]) -> bool:
    depth = 0
    for piece in tokens:
        depth += (piece in ("[", "{")) - (piece in ("]", "}"))
        if piece == "," and depth == 0:
            return False
    return True
