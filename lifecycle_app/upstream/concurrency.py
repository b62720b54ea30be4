"""Limits concurrent calls to the upstream, so that a slow upstream cannot occupy every API thread.

When all slots are taken, a caller waits for one only if the upstream is responding quickly. A thread that waits for a
slot is as unavailable to other requests as one that waits for the upstream.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from django.conf import settings

from lifecycle_app.limits import UPSTREAM_CALLS_MAX
from tasks_app.errors import Unavailable


class UpstreamLimiter:
    """The upstream counts as slow while any call has been open for longer than `slow_seconds`."""

    def __init__(self, slots: int, *, slow_seconds: float = 1.0, wait_seconds_max: float = 2.0) -> None:
        self._slots = slots
        self._slow_seconds = slow_seconds
        self._wait_seconds_max = wait_seconds_max
        self._freed = threading.Condition()
        self._started_at: dict[object, float] = {}

    @contextmanager
    def slot(self) -> Iterator[None]:
        """Holds one slot for the duration of the block. Raises Unavailable if none will be free soon."""
        call = object()
        with self._freed:
            self._wait_for_slot()
            self._started_at[call] = time.monotonic()
        try:
            yield
        finally:
            with self._freed:
                del self._started_at[call]
                self._freed.notify()

    def _wait_for_slot(self) -> None:
        deadline = time.monotonic() + self._wait_seconds_max
        while len(self._started_at) >= self._slots:
            slow_at = min(self._started_at.values()) + self._slow_seconds
            timeout = min(deadline, slow_at) - time.monotonic()
            if timeout <= 0:
                raise Unavailable("too many operations are waiting for the upstream; nothing was submitted")
            self._freed.wait(timeout)


@cache
def upstream_limiter() -> UpstreamLimiter:
    return UpstreamLimiter(min(UPSTREAM_CALLS_MAX, max(1, settings.ORBIT.api_pool // 2)))
