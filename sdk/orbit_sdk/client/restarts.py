"""Decides whether a client repeats a request that a server's restart has interrupted."""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import httpx2

from orbit_sdk.client import slot_waits
from orbit_sdk.client.repeating import RetryBackoff
from orbit_sdk.encoding.wire import Call, Request
from orbit_sdk.errors import OrbitError, Unavailable, UnverifiableResponse

RETRY_SECONDS = 5.0  # enough for a load balancer to notice that a server is stopping
TASK_RETRY_SECONDS = 30.0  # enough for the only server to start again

_SAFE_ACTIONS = (":cancel", ":cancel-tree", ":signal", ":dismiss", ":pause", ":resume", ":sync", ":set", ":delete")
_BULK_ACTIONS = "/v1/tasks:"  # A repeat would not count the tasks that the first request changed.
_is_enabled: ContextVar[bool] = ContextVar("orbit_restart_retries", default=True)


class RestartRetries:
    """The retries of one call. A call with `seconds_max` has none, because its caller keeps a deadline."""

    def __init__(self, call: Call[Any], timeout: float, was_closed: Callable[[], bool]) -> None:
        self._call = call
        self._timeout = timeout
        self.was_closed = was_closed
        self._began_at = time.monotonic()
        self._backoff: RetryBackoff | None = None

    def delay_after(self, error: OrbitError) -> float:
        """Return the seconds to wait before a retry, or raise `error`."""
        request = self._call.request
        is_wanted = _is_enabled.get() and self._call.seconds_max == math.inf and not self.was_closed()
        if not (is_wanted and _is_safe(request) and _suggests_restart(error)):
            raise error
        if self._backoff is None:
            seconds = min(self._timeout, TASK_RETRY_SECONDS if slot_waits.is_in_task() else RETRY_SECONDS)
            spent = max(0.0, time.monotonic() - self._began_at - request.wait_seconds)
            self._backoff = RetryBackoff(seconds - spent)
        return self._backoff.delay_after(error)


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
        return slot_waits.is_in_task()  # A web request or a command must not hang while Orbit is down.
    return isinstance(error.__cause__, httpx2.NetworkError | httpx2.RemoteProtocolError)
