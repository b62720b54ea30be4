"""Limits concurrent calls to the upstream, so that a slow one cannot occupy every API thread.

When all places are taken a caller waits for one, but only as long as the upstream is quick: a thread that waits for a
slow upstream is as lost to other requests as one that talks to it.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from django.conf import settings

from lifecycle_app.limits import UPSTREAM_CALLS_MAX
from tasks_app.errors import Unavailable


class UpstreamTurns:
    """`slow_seconds`: an open call that is older tells that the upstream is slow."""

    def __init__(self, places: int, *, slow_seconds: float = 1.0, wait_seconds_max: float = 2.0) -> None:
        self._places = places
        self._slow_seconds = slow_seconds
        self._wait_seconds_max = wait_seconds_max
        self._freed = threading.Condition()
        self._begun: dict[object, float] = {}  # open calls, and when they began

    @contextmanager
    def turn(self) -> Iterator[None]:
        """One place for as long as the block lasts. Raises Unavailable when none will be free soon."""
        call = object()
        with self._freed:
            self._wait_for_a_place()
            self._begun[call] = time.monotonic()
        try:
            yield
        finally:
            with self._freed:
                del self._begun[call]
                self._freed.notify()

    def _wait_for_a_place(self) -> None:
        last = time.monotonic() + self._wait_seconds_max
        while len(self._begun) >= self._places:
            patience = min(last, min(self._begun.values()) + self._slow_seconds) - time.monotonic()
            if patience <= 0:
                raise Unavailable("too many operations are waiting for the upstream; nothing was submitted")
            self._freed.wait(patience)


@cache
def upstream_turns() -> UpstreamTurns:
    """Of this process: never more than half of the API's threads."""
    return UpstreamTurns(min(UPSTREAM_CALLS_MAX, max(1, settings.ORBIT.api_pool // 2)))
