"""Computes when a submitted task becomes available, and its deadline. Times are in microseconds since the epoch.

`enqueued_at` is when a call was written to an outbox, if its delay and deadline count from then.
"""

from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from . import limits
from .declarations import Fault
from .task_fields import Debounce

LATE_WAIT_MS: Final = 10_000  # the longest that a call still waits in Orbit after spending its whole wait in an outbox
FOLLOWED_WAIT_MS: Final = 10_000  # how long a call waits for its successor, which may be canceled or refused
_US_PER_MS: Final = 1000


class Timing(Protocol):
    @property
    def available_at(self) -> int | None: ...
    @property
    def delay_ms(self) -> int | None: ...
    @property
    def expires_in_ms(self) -> int | None: ...
    @property
    def debounce(self) -> Debounce | None: ...


class OpenGroup(NamedTuple):
    """A debounce group whose newest task has never started, so that the next submit replaces it."""

    task_id: str
    began_at: int
    due_at: int


def time_faults(request: Timing, called_at: int, group: OpenGroup | None) -> list[Fault]:
    faults = []
    if request.available_at is not None and request.available_at > called_at + limits.HORIZON_MS_MAX * _US_PER_MS:
        faults.append(Fault("available_at", f"must be at most {limits.HORIZON_DAYS_MAX:,} days ahead"))
    available_at, deadline_at = resolve_times(request, called_at, group)
    if deadline_at is not None and deadline_at <= available_at:
        faults.append(Fault("expires_in_ms", "must end after the task is available"))
    return faults


def resolve_times(
    request: Timing, now_us: int, group: OpenGroup | None = None, *, enqueued_at: int | None = None
) -> tuple[int, int | None]:
    """Returns `available_at` and `deadline_at` of the task, if it is accepted at `now_us`.

    A start in the past means now. With `enqueued_at`, the deadline may already have passed. The age of the debounce
    `group` can shorten the debounce wait.
    """
    called_at = time_of_call(now_us, enqueued_at)
    deadline_at = None if request.expires_in_ms is None else called_at + request.expires_in_ms * _US_PER_MS
    if request.debounce is not None:
        wait_ms = _remaining_wait_ms(request.debounce, (now_us - called_at) // _US_PER_MS, request.expires_in_ms)
        return due_at(replace(request.debounce, wait_ms=wait_ms), now_us, group), deadline_at
    if request.available_at is not None:
        return max(request.available_at, now_us), deadline_at
    return max(called_at + (request.delay_ms or 0) * _US_PER_MS, now_us), deadline_at


def time_of_call(now_us: int, enqueued_at: int | None) -> int:
    """Returns when the call was made, but no later than now, because the sender's clock may be ahead."""
    return now_us if enqueued_at is None else min(enqueued_at, now_us)


def due_at(debounce: Debounce, now_us: int, group: OpenGroup | None) -> int:
    """Each debounced call restarts the wait, until `max_wait_ms` after the first of its group."""
    after_wait = now_us + debounce.wait_ms * _US_PER_MS
    if group is None or debounce.max_wait_ms is None:
        return after_wait
    latest = group.began_at + debounce.max_wait_ms * _US_PER_MS
    # An overdue group keeps its past due time. If each call made it due now, it would go to the back of the queue every
    # time, and never run. `earliest` keeps a call with a shorter `max_wait_ms` from making it due earlier.
    earliest = min(now_us, group.due_at)
    return max(earliest, min(after_wait, latest))


def start_of_group(request: Timing, now_us: int, group: OpenGroup | None, *, enqueued_at: int | None) -> int:
    """Returns the time from which `max_wait_ms` counts. A new group begins when its first call began to wait."""
    if group is not None:
        return group.began_at
    if request.debounce is None:
        return now_us
    available_at, _ = resolve_times(request, now_us, enqueued_at=enqueued_at)
    return available_at - request.debounce.wait_ms * _US_PER_MS


def held_until(request: Timing, now_us: int, group: OpenGroup | None, called_at: int, deadline_at: int | None) -> int:
    """Returns until when a debounced task waits for a newer call that is in its outbox, or 0 if it does not."""
    if request.debounce is None:
        return 0
    group_ms = 0 if group is None else (called_at - group.began_at) // _US_PER_MS
    max_wait_ms = request.debounce.max_wait_ms
    if max_wait_ms is not None and group_ms >= max_wait_ms:  # Otherwise a stream of calls would never run.
        return 0
    left_ms = None if deadline_at is None else (deadline_at - now_us) // _US_PER_MS
    return now_us + _before_deadline(FOLLOWED_WAIT_MS, left_ms) * _US_PER_MS


def _remaining_wait_ms(debounce: Debounce, outbox_ms: int, expires_in_ms: int | None) -> int:
    """Returns how much of its wait a debounced call has left after `outbox_ms` in an outbox.

    It always waits briefly, because a newer call that should replace it may be about to commit.
    """
    left_ms = None if expires_in_ms is None else expires_in_ms - outbox_ms
    return max(debounce.wait_ms - outbox_ms, _before_deadline(min(debounce.wait_ms, LATE_WAIT_MS), left_ms))


def _before_deadline(wait_ms: int, left_ms: int | None) -> int:
    """Limits an added wait to half of the time until the call's deadline, so that the call can still start."""
    return wait_ms if left_ms is None else min(wait_ms, max(0, left_ms) // 2)
