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
    if is_awaited:
        count_max, bytes_max = limits.AWAITED_SIGNALS_MAX, limits.AWAITED_SIGNALS_BYTES_MAX
    else:
        count_max, bytes_max = limits.SIGNALS_MAX, limits.SIGNALS_BYTES_MAX
    if count >= count_max:
        if is_awaited:
            message = f"the task has {count} signals and accepts no more"
        else:
            message = (
                f"the task has {count} signals and the limit is {count_max}; "
                "send this signal again when the task waits for it"
            )
        return ReachedLimit("signals", message, count_max, count)
    if used_bytes + added_bytes > bytes_max:
        if is_awaited:
            message = f"the task's signals must not exceed {bytes_max} bytes in total"
        else:
            message = (
                f"the task's signals would exceed the limit of {bytes_max} bytes; "
                "send this signal again when the task waits for it"
            )
        return ReachedLimit("signal_bytes", message, bytes_max, used_bytes)
    return None
