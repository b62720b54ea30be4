"""Applies a server's limits to the records that clients add to a task: signals, and decisions about open steps.

A task's own records are checked by its journal, as in a worker.
"""

from typing import Any

from orbit_sdk.contract import limits
from orbit_sdk.contract.declarations import printable_fault
from orbit_sdk.contract.signal_limits import reached_limit
from orbit_sdk.encoding.jsoncodec import encode
from orbit_sdk.testing.simulation.rows import TaskRow
from orbit_sdk.testing.simulation.submissions import Refused, invalid


def check_size(field: str, value: object, bytes_max: int) -> None:
    if len(encode(value)) > bytes_max:
        reason = f"must be at most {bytes_max} bytes"
        raise Refused("PAYLOAD_TOO_LARGE", f"{field}: {reason}", field=field, reason=reason)


def check_signal(name: str, payload: object) -> None:
    if reason := printable_fault(name, length_max=limits.SIGNAL_NAME_LENGTH_MAX):
        raise invalid("name", reason)
    check_size("payload", payload, limits.SIGNAL_PAYLOAD_BYTES_MAX)


def require_room_for_signal(task: TaskRow, name: str, payload: object) -> None:
    signals = [step for step in task.steps if step.startswith(limits.SIGNAL_PREFIX)]
    used_bytes = sum(_entry_bytes(step, task.steps[step]) for step in signals)
    added_bytes = _entry_bytes(limits.SIGNAL_PREFIX + name, payload)
    is_awaited = task.wait is not None and name in task.wait.get("signals", ())
    if limit := reached_limit(len(signals), used_bytes, added_bytes, is_awaited=is_awaited):
        detail = {"field": limit.name, "reason": "is reached", "maximum": limit.maximum, "current": limit.current}
        raise Refused("FAILED_PRECONDITION", limit.message, **detail)


def check_decision(document: dict[str, Any]) -> None:
    check_size("result", document.get("result"), limits.RESULT_BYTES_MAX)
    check_size("step.result", document.get("step", {}).get("result"), limits.RESULT_BYTES_MAX)
    check_size("error.details", document.get("error", {}).get("details"), limits.ERROR_DETAILS_BYTES_MAX)


def _entry_bytes(name: str, value: object) -> int:
    return limits.step_entry_bytes(name, 0 if value is None else len(encode(value)))
