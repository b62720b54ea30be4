"""Retries a request with backoff while its outcome is unknown, and repeats a long poll until the task ends."""

import math
import random
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace
from typing import Any, TypeVar

from orbit_sdk.client import slot_waits
from orbit_sdk.contract.limits import WAIT_MS_MAX
from orbit_sdk.encoding.wire import Call
from orbit_sdk.errors import OrbitError, WaitTimeout, _Refusal
from orbit_sdk.models.tasks import Task, Waiting, describe_wait
from orbit_sdk.states import TaskState

T = TypeVar("T")
Script = Generator[Call[Any] | float, Any, T]

FIRST_DELAY_SECONDS = 0.1
LONGEST_DELAY_SECONDS = 5.0
SHORTEST_TIMEOUT_SECONDS = 0.5  # A request gets at least this long, even just before the deadline.
OUTAGE_SECONDS_MAX = 60.0  # how long a wait without a time limit tolerates a server that does not answer
OVERRUN_SECONDS_MAX = 5.0  # how long the last request of a wait may take after the wait's time limit
SHORTEST_PAUSE_SECONDS = 0.02  # between the first polls of a wait that cannot use a long poll
POLL_SECONDS_MIN = 0.1  # between two polls of an unchanged task, if the server answers at once

_AWAITED = {
    "WAITS": "a time, a signal or its child tasks",
    "SEQUENCE": "an earlier task of its sequence",
    "SNOOZED": "its snooze to end",
    "NOT_DUE": "its scheduled time",
    "YIELD_DELAY": "another task to go first",
    "QUEUE_PAUSED": "its queue to be resumed",
    "HANDLER_PAUSED": "its task function to be resumed",
    "KEY_PAUSED": "its fairness key to be resumed",
    "QUEUE_HELD": "the hold on its queue to end",
    "KEY_HELD": "the hold on its fairness key to end",
    "NO_COMPATIBLE_WORKER": "a worker that can run it",
    "KEY_LIMIT": "a running task with its fairness key to end",
    "KEY_START_RATE": "its fairness key's start rate to allow it",
    "APPLICATION_LIMIT": "a running task of its application to end",
    "QUEUE_LIMIT": "a running task in its queue to end",
    "RESOURCE_KEY": "its resource key to be released",
    "START_RATE": "the start rate to allow it",
    "NO_FREE_WORKER": "a free worker",
    "BEHIND_OTHERS": "its turn in the queue",
}


def jittered(failures: int, *, first: float, longest: float) -> float:
    """The jitter keeps clients from retrying together."""
    # The exponent is capped so that the power cannot overflow.
    ceiling = min(longest, first * 2.0 ** min(failures - 1, 32))
    return ceiling * random.uniform(0.5, 1)  # noqa: S311 (not a secret)


def poll_pauses(longest: float) -> Iterator[float]:
    """Yield the pauses between polls: a tenth of the wait so far, so a result is noticed soon, with few polls."""
    began_at = time.monotonic()
    while True:
        yield min(longest, max(SHORTEST_PAUSE_SECONDS, (time.monotonic() - began_at) / 10))


class RetryBackoff:
    def __init__(self, seconds: float) -> None:
        self._deadline = time.monotonic() + seconds
        self._failures = 0

    @property
    def seconds_left(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def delay_after(self, error: OrbitError) -> float:
        """Return the seconds to wait before a retry. Raises `error` if its outcome is known or the time is up."""
        if not error.outcome_unknown or not self.seconds_left:
            raise error
        self._failures += 1
        delay = jittered(self._failures, first=FIRST_DELAY_SECONDS, longest=LONGEST_DELAY_SECONDS)
        if isinstance(error, _Refusal) and error.retry_after is not None:
            delay = max(delay, error.retry_after)
        return min(delay, self.seconds_left)


def until_known[T](call: Call[T], seconds: float) -> Script[T]:
    backoff = RetryBackoff(seconds)
    while True:
        try:
            value: T = yield replace(call, seconds_max=max(SHORTEST_TIMEOUT_SECONDS, backoff.seconds_left))
            return value
        except OrbitError as error:
            yield backoff.delay_after(error)


def until_answered[T](call: Call[T], was_closed: Callable[[], bool]) -> Script[T]:
    """Retry a read for up to OUTAGE_SECONDS_MAX, or until `was_closed` says that the client has been closed.

    The time counts from the first failure, because a long poll may fail late.
    """
    outage: RetryBackoff | None = None
    while True:
        try:
            value: T = yield call
            return value
        except OrbitError as error:
            if was_closed():
                raise
            outage = outage or RetryBackoff(OUTAGE_SECONDS_MAX)
            yield outage.delay_after(error)
            if was_closed():
                raise


def until_ended(task_id: str, poll: Callable[..., Call[Task]], timeout: float | None) -> Script[Task]:
    """Long-poll a task until it has ended or is UNKNOWN, and return it. Raises WaitTimeout after `timeout` seconds.

    `poll` builds the call that waits for a newer revision of the task.
    """
    slot_waits.warn_if_in_task(timeout)
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    revision: str | None = None
    backoff: RetryBackoff | None = None
    while True:
        requested_at = time.monotonic()
        if revision is None:
            wait_ms = None  # The first request does not wait: the task may have ended long ago.
        else:
            seconds_left = max(0.0, deadline - requested_at)
            wait_ms = int(min(WAIT_MS_MAX, seconds_left * 1000))
        call = poll(task_id, wait_ms=wait_ms, revision=revision)
        # Keep a server that hangs from holding the request far beyond the deadline. A timeout of 0 asks for one
        # ordinary request, which gets the client's usual time limit.
        if timeout is not None and timeout != 0:
            # `seconds_max` limits the time after a long poll's wait, because the transport adds the wait to it.
            seconds_after_wait = deadline - requested_at - call.request.wait_seconds
            call = replace(call, seconds_max=max(OVERRUN_SECONDS_MAX, seconds_after_wait))
        try:
            task: Task = yield call
        except OrbitError as error:
            retry_seconds = OUTAGE_SECONDS_MAX if timeout is None else deadline - time.monotonic()
            backoff = backoff or RetryBackoff(retry_seconds)
            yield backoff.delay_after(error)
            continue
        backoff = None
        if task.ended or task.state is TaskState.UNKNOWN:
            return task
        now = time.monotonic()
        if now >= deadline:
            raise wait_timeout(task_id, task, timeout or 0.0)
        pause = 0.0
        if task.revision == revision:  # A server that answers without waiting must not be polled in a tight loop.
            pause = max(0.0, POLL_SECONDS_MIN - (now - requested_at))
        yield pause
        revision = task.revision


def wait_timeout(task_id: str, task: Task, seconds: float) -> WaitTimeout:
    held_back_by = None if task.waiting is None else task.waiting.reason
    waits_for = None if task.waiting is None else awaited(task.waiting)
    return WaitTimeout(task_id, str(task.state), seconds, held_back_by=held_back_by, waits_for=waits_for)


def awaited(waiting: Waiting) -> str | None:
    """Return the words that follow "waiting for", or None if the SDK does not know the reason."""
    detail = waiting.detail
    if waiting.reason == "WAITS" and isinstance(detail, dict):
        signals = detail.get("signals", ())
        conditions = describe_wait(signals, children="children_left" in detail, until=detail.get("until"))
        if conditions:
            return conditions
    return _AWAITED.get(waiting.reason)
