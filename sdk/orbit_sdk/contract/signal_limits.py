"""Decides whether a task has room for another signal, for the server and the in-memory Orbit."""

from typing import NamedTuple

from . import limits


class ReachedLimit(NamedTuple):
    name: str
    message: str
    maximum: int
    current: int


def reached_limit(count: int, used_bytes: int, added_bytes: int, *, is_awaited: bool) -> ReachedLimit | None:
    """`count` and `used_bytes` describe the task's earlier signals. The sizes are those of `step_entry_bytes`."""
    rules = [(limits.AWAITED_SIGNALS_MAX, limits.AWAITED_SIGNALS_BYTES_MAX, "")]
    if not is_awaited:
        rules.append(
            (limits.SIGNALS_MAX, limits.SIGNALS_BYTES_MAX, "; send this signal again when the task waits for it")
        )
    for count_max, bytes_max, advice in rules:
        if count >= count_max:
            message = f"the task has {count} signals and the limit is {count_max}{advice}"
            return ReachedLimit("signals", message, count_max, count)
        if used_bytes + added_bytes > bytes_max:
            message = f"the task's signals would exceed the limit of {bytes_max} bytes{advice}"
            return ReachedLimit("signal_bytes", message, bytes_max, used_bytes)
    return None
