"""Decides whether a client repeats a request that a server's restart has interrupted.

Only a *safe* request is repeated: one that does no harm if it is sent twice. A request that a running task makes is
retried for longer than others, because no user is waiting for it.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

lazy import httpx2

from orbit_sdk.client import slot_waits
from orbit_sdk.client.repeating import RetryBackoff
from orbit_sdk.encoding.wire import Call, Request
from orbit_sdk.errors import ApiError, OrbitError, Unavailable, UnverifiableResponse

RETRY_SECONDS = 5.0  # enough for a load balancer to notice that a server is stopping
TASK_RETRY_SECONDS = 30.0  # enough for the only server to start again
LONG_OUTAGE_SECONDS = 30.0  # An outage that has lasted this long is no restart.
FORGET_SECONDS = 10.0  # If no request has failed for this long, the next failure belongs to a new outage.

_SAFE_ACTIONS = (":cancel", ":cancel-tree", ":signal", ":dismiss", ":pause", ":resume", ":sync", ":set", ":delete")
# Bulk actions, such as `/v1/tasks:cancel`, are not safe: a repeat would not count the tasks that the first request
# changed.
_BULK_ACTIONS = "/v1/tasks:"
_is_enabled: ContextVar[bool] = ContextVar("orbit_restart_retries", default=True)


class _Outage(NamedTuple):
    """The monotonic times of the first and the latest failure since a server last answered."""

    began_at: float
    seen_at: float


# By the server's URL. A process's clients share this, because each thread or view can have a client of its own.
_outages: dict[str, _Outage] = {}


class RestartRetries:
    """Decides on the retries of one call.

    Outside a task, a call gets none once the outage has lasted for `LONG_OUTAGE_SECONDS`. Otherwise, every web request
    would hang for `RETRY_SECONDS`, and all of a web server's threads would be waiting.
    """

    def __init__(self, call: Call[Any], url: str, timeout: float, was_closed: Callable[[], bool]) -> None:
        self._call = call
        self._url = url
        self._timeout = timeout
        self.was_closed = was_closed  # whether the client has been closed
        self._began_at = time.monotonic()
        self._backoff: RetryBackoff | None = None

    def record_answer(self) -> None:
        _outages.pop(self._url, None)

    def delay_after(self, error: OrbitError) -> float:
        """Return the seconds to wait before a retry, or raise `error` if there must be none."""
        if not _suggests_restart(error):
            if isinstance(error, ApiError):
                self.record_answer()
            raise error
        if not self._may_retry():
            raise error
        outage = self._record_failure()
        if self._backoff is None:
            self._backoff = RetryBackoff(self._seconds_for_retries(outage))
        return self._backoff.delay_after(error)

    def _may_retry(self) -> bool:
        if not _is_enabled.get():
            return False
        caller_has_deadline = self._call.seconds_max != math.inf  # Retries here could overrun it.
        if caller_has_deadline or self.was_closed():
            return False
        return _is_safe(self._call.request)

    def _record_failure(self) -> _Outage:
        now = time.monotonic()
        last_outage = _outages.get(self._url)
        if last_outage is None or now - last_outage.seen_at >= FORGET_SECONDS:
            outage = _Outage(began_at=now - self._seconds_spent(), seen_at=now)
        else:
            outage = last_outage._replace(seen_at=now)
        _outages[self._url] = outage
        return outage

    def _seconds_for_retries(self, outage: _Outage) -> float:
        if slot_waits.is_in_task():
            return min(self._timeout, TASK_RETRY_SECONDS) - self._seconds_spent()
        if outage.seen_at - outage.began_at >= LONG_OUTAGE_SECONDS:
            return 0.0
        return min(self._timeout, RETRY_SECONDS) - self._seconds_spent()

    def _seconds_spent(self) -> float:
        """The call's duration so far, without the time for which a long poll has asked the server to wait."""
        return max(0.0, time.monotonic() - self._began_at - self._call.request.wait_seconds)


@contextmanager
def without_retries() -> Iterator[None]:
    """Raise each failure at once, for a caller that has something better to do than wait."""
    reset_token = _is_enabled.set(False)
    try:
        yield
    finally:
        _is_enabled.reset(reset_token)


def _is_safe(request: Request) -> bool:
    if request.method in ("GET", "DELETE"):
        return True
    return request.path.endswith(_SAFE_ACTIONS) and not request.path.startswith(_BULK_ACTIONS)


def _suggests_restart(error: OrbitError) -> bool:
    if isinstance(error, Unavailable | UnverifiableResponse):
        return error.status in (502, 503, 504)
    if isinstance(error.__cause__, httpx2.ConnectError):
        # Orbit may be down for a long time. A task can wait for it, but a web request or a command must not hang.
        return slot_waits.is_in_task()
    return isinstance(error.__cause__, httpx2.NetworkError | httpx2.RemoteProtocolError)
