"""Converts the return value of a Django task to the JSON value that Orbit stores."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from orbit_sdk.encoding.jsoncodec import DEPTH_MAX
from orbit_sdk.encoding.typed_marks import is_wrapped
from orbit_sdk.encoding.values import marked
from orbit_sdk.tasks.call_types import CallTypes
from orbit_sdk.worker.outcomes import Fail, report_of_result


def storable(types: CallTypes, value: Any) -> Any:
    """Raises Fail, not retryable, if Orbit cannot store the value."""
    converted = normalized(types.stored_result(value))
    # Readers convert a wrapped value back to its declared type. A Decimal is valid JSON and is not wrapped, so it needs
    # a mark, or they would get a plain number.
    if not is_wrapped(converted) and types.declares_decimals_of(value):
        converted = marked(converted)
    # The report is built only to find out whether the value can be sent.
    report = report_of_result(converted)
    if report.code is not None:
        raise Fail(report.code, report.message)
    return converted


def normalized(value: Any) -> Any:
    """Apply Django's conversions, and turn keys into strings as `json.dumps` does."""
    return _convert(value, depth=1)


def _convert(value: Any, depth: int) -> Any:
    if isinstance(value, bytes):
        return _text(value)
    if isinstance(value, str) or not isinstance(value, Mapping | Sequence):
        return value
    if depth > DEPTH_MAX:
        raise _invalid(f"it has more than {DEPTH_MAX} levels")
    if isinstance(value, Sequence):
        return [_convert(item, depth + 1) for item in value]
    converted = {}
    for key, item in value.items():
        name = _key(key)
        if name in converted:
            raise _invalid(f"two keys of one mapping both become {name!r}")
        converted[name] = _convert(item, depth + 1)
    return converted


def _key(key: Any) -> Any:
    if isinstance(key, bytes):
        return _text(key)
    return json.dumps(key) if key is None or isinstance(key, int | float) else key


def _text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise _invalid("it contains bytes that are not UTF-8") from None


def _invalid(reason: str) -> Fail:
    return Fail("INVALID_RESULT", f"the result cannot be sent: {reason}")
