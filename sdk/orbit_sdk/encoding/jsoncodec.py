"""Reads and writes JSON without changing a digit of any number.

Python's own `json` loses digits, accepts what Orbit refuses (`NaN`, duplicate keys, lone surrogates) and turns other
keys into strings.

`decode` reads what programs send. `parse_document` reads what people saved or typed, in any Unicode encoding, and
explains their mistakes. It never quotes the text, because a credentials file contains a token.
"""

import enum
import json
import math
import re
from collections.abc import Callable, Coroutine
from contextlib import suppress
from decimal import Decimal
from functools import cache
from typing import Any, NoReturn, Self

from orbit_sdk.contract.json_rules import NotStrict, lone_surrogate_at, strict_decoder
from orbit_sdk.contract.limits import JSON_DEPTH_MAX

_DIGITS_MAX = 4000  # Python refuses to convert more than 4300 digits at once.
_INTEGER_BITS_MAX = 8192  # such an integer has fewer than _DIGITS_MAX digits
_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?", re.ASCII)
_DECIMAL_MARK = re.compile(r"E(?:-0|[+-]000\d+)$")  # the exponents that `MarkedDecimal` writes

_LONE_SURROGATE = "has a lone surrogate in a string"
_NOT_AWAITED = (
    ". It was never awaited, so its code has not run. Add `await`, or, if a decorator wraps an `async def`, make its "
    "wrapper `async def` too"
)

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


class InvalidJson(ValueError):
    """The text is not strict JSON, or the value cannot be written as JSON."""


class JsonSyntaxError(InvalidJson):
    def __init__(self, cause: json.JSONDecodeError) -> None:
        super().__init__(cause)
        self.cause = cause


class Numbers(enum.Enum):
    """How `decode` reads numbers. One whose exponent no `Decimal` holds is always a `Literal`.

    - EXACT reads a number with a fraction or an exponent as `float` if the shortest text of that float is the same
      number, and otherwise as `Decimal`.
    - DECIMAL reads all of those as `Decimal`, which also keeps trailing zeros (`1.10`).
    - LITERAL keeps every number as its text, for programs that pass documents on unchanged.
    """

    EXACT = "exact"
    DECIMAL = "decimal"
    LITERAL = "literal"


class Literal(str):
    """A number as the text that was sent, which is written back unchanged."""

    __slots__ = ()

    def __new__(cls, text: str) -> Self:
        if _NUMBER.fullmatch(text) is None:
            raise ValueError(f"{text!r} is not a JSON number")
        return super().__new__(cls, text)


class MarkedDecimal(Decimal):
    __slots__ = ()

    def as_json_text(self) -> str:
        digits, _, exponent = Decimal.__str__(self).upper().partition("E")
        return f"{digits}E{exponent[0]}000{exponent[1:]}" if exponent else f"{digits}E-0"


def decode(data: bytes | str, *, numbers: Numbers = Numbers.EXACT) -> Any:
    try:
        text = data if isinstance(data, str) else data.decode("utf-8")
    except UnicodeDecodeError as error:
        raise InvalidJson(f"is not UTF-8: {error.reason} at byte {error.start}") from None
    if text.startswith("\ufeff"):
        raise InvalidJson("begins with a byte order mark")
    value = _decode(text, numbers, int)
    if lone_surrogate_at(text) is not None:
        raise InvalidJson(_LONE_SURROGATE)
    return value


def _decode(text: str, numbers: Numbers, parse_int: Callable[[str], int]) -> Any:
    """Parse the text. If an integer is too long for `int`, parse it again with the slower `_long_integer`."""
    try:
        return _decoder(numbers, parse_int).decode(text)
    except RecursionError:
        raise InvalidJson("is nested too deeply") from None
    except json.JSONDecodeError as error:
        raise JsonSyntaxError(error) from None
    except NotStrict as error:
        raise InvalidJson(f"is not strict JSON: {error}") from None
    except ValueError:  # the scanner's only other error: an integer with more digits than int() accepts
        return _decode(text, numbers, _long_integer)


@cache
def _decoder(numbers: Numbers, parse_int: Callable[[str], int]) -> json.JSONDecoder:
    fraction = {Numbers.EXACT: _exact_number, Numbers.DECIMAL: _decimal_number, Numbers.LITERAL: Literal}[numbers]
    integer = Literal if numbers is Numbers.LITERAL else parse_int
    return strict_decoder(parse_int=integer, parse_float=fraction)


def _long_integer(text: str) -> int:
    if text.startswith("-"):
        return -_long_integer(text[1:])
    if len(text) <= _DIGITS_MAX:
        return int(text)
    low_digits = len(text) // 2
    power: int = 10**low_digits
    return _long_integer(text[:-low_digits]) * power + _long_integer(text[-low_digits:])


def _decimal_number(text: str) -> Decimal | Literal:
    try:
        return Decimal(text)
    except ArithmeticError:
        return Literal(text)


def _exact_number(text: str) -> float | Decimal | Literal:
    number = float(text)
    if repr(number) == text:
        return number
    exact = _decimal_number(text)
    if isinstance(exact, Literal) or _DECIMAL_MARK.search(text):
        return exact
    float_is_exact = not math.isinf(number) and Decimal(repr(number)) == exact
    return number if float_is_exact else exact


def _refuse(constant: object) -> NoReturn:
    raise InvalidJson(f"{constant} is not JSON")


def _check_utf8(text: str) -> None:
    try:
        text.encode("utf-8")
    except UnicodeEncodeError:
        raise InvalidJson(_LONE_SURROGATE) from None


_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, allow_nan=False, separators=(",", ":"))


def encode(value: Any, *, envelope_levels: int = 0) -> bytes:
    """Return compact JSON, or raise InvalidJson. The outermost `envelope_levels` do not count toward JSON_DEPTH_MAX."""
    return encode_text(value, level=1 - envelope_levels).encode("utf-8")


def encode_text(value: Any, *, level: int = 1) -> str:
    """Like `encode`, but return text. `level` is the value's depth in its document, where 1 is the root."""
    text = _ENCODER.encode(value) if is_plain(value, level) else _write(value, level)
    if not text.isascii():
        _check_utf8(text)
    return text


def canonical(value: Any) -> bytes:
    """Encode with sorted members, the form in which Orbit compares content."""
    return encode(_sorted(value))


def _sorted(value: Any) -> Any:
    if isinstance(value, dict | frozendict):
        return {name: _sorted(value[name]) for name in sorted(value)}
    return [_sorted(item) for item in value] if isinstance(value, list | tuple) else value


def is_plain(value: Any, level: int = 1) -> bool:
    """Whether `value` is valid and the C encoder writes it exactly."""
    kind = type(value)
    if kind is str or kind is bool or value is None:
        return True
    if kind is int:
        return bool(value.bit_length() < _INTEGER_BITS_MAX)
    if kind is float:
        return math.isfinite(value)
    if kind is dict and level <= JSON_DEPTH_MAX:
        for key, item in value.items():
            if type(key) is not str or not is_plain(item, level + 1):
                return False
        return True
    if (kind is list or kind is tuple) and level <= JSON_DEPTH_MAX:
        for item in value:
            if not is_plain(item, level + 1):
                return False
        return True
    return False


def _write(value: Any, level: int) -> str:
    """The slow path, for subclasses, frozendict, Decimal, Literal and huge integers. It refuses what is not JSON."""
    if isinstance(value, Literal):
        return str.__str__(value)
    if value is None or isinstance(value, str | bool):
        return _ENCODER.encode(value)
    if isinstance(value, int):
        return format(Decimal(int(value)), "f")  # unlike `str`, this has no limit on digits
    if isinstance(value, float):
        return float.__repr__(value) if math.isfinite(value) else _refuse(value)
    if isinstance(value, MarkedDecimal) and value.is_finite():
        return value.as_json_text()
    if isinstance(value, Decimal):
        return Decimal.__str__(value) if value.is_finite() else _refuse(value)
    if not isinstance(value, dict | frozendict | list | tuple):
        cause = _NOT_AWAITED if isinstance(value, Coroutine) else ""
        raise InvalidJson(f"a value of type {type(value).__name__} cannot be written as JSON{cause}")
    if level > JSON_DEPTH_MAX:
        raise InvalidJson(f"has more than {JSON_DEPTH_MAX} levels")
    if isinstance(value, dict | frozendict):
        return "{" + ",".join(f"{_key(key)}:{_write(item, level + 1)}" for key, item in value.items()) + "}"
    return "[" + ",".join(_write(item, level + 1) for item in value) + "]"


def _key(key: object) -> str:
    if not isinstance(key, str):
        raise InvalidJson(f"the key {key!r} is not a string")
    return _ENCODER.encode(key)


def invalid_value_path(value: Any) -> str:
    """Return the path of the first value that `encode` rejects, or "" for the root."""
    place = ""
    for _ in range(JSON_DEPTH_MAX):
        if isinstance(value, dict | frozendict):
            members = [(f".{key}" if place else str(key), item) for key, item in value.items()]
        elif isinstance(value, list | tuple):
            members = [(f"[{index}]", item) for index, item in enumerate(value)]
        else:
            return place
        for name, item in members:
            try:
                encode_text(item)
            except InvalidJson:
                place, value = place + name, item
                break
        else:
            return place
    return ""  # it contains itself, or is too deep: no path would help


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
            return error.doc.encode().splitlines()  # `doc` is the whole text, decoded from the file's encoding.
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
