"""Decides when a connection asks for more tasks: as soon as a slot is free, or a moment later if more are about to be.

Tasks that were offered together and take next to no time end one after the other within milliseconds. One claim for all
their slots costs as much as one for the first of them, and the tasks that it brings end together again.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

# A task that ended so soon after it was offered suggests that those offered with it will too.
BRIEF_SECONDS: Final = 0.02
MOMENT_SECONDS: Final = 0.005


class FreedSlots:
    """Calls `request` when the connection should ask the dispatcher. Belongs to the event loop."""

    def __init__(self, request: Callable[[], None]) -> None:
        self._request = request
        self._brief_until = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def taken(self) -> None:
        """Tasks were offered."""
        self._brief_until = time.monotonic() + BRIEF_SECONDS
        self._request_now()

    @property
    def more_will_end(self) -> bool:
        """Whether what is still held was offered a moment ago, together with something that has ended already."""
        return time.monotonic() < self._brief_until

    def changed(self, *, by_end: bool, is_any_left: bool) -> None:
        """Something happened to the slots: `by_end`, tasks ended; `is_any_left`, the connection holds others."""
        if not (by_end and is_any_left and self.more_will_end):
            self._request_now()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MOMENT_SECONDS, self._request_now)

    def _request_now(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._request()
