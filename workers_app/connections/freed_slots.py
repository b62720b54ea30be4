"""Decides when a connection requests more tasks: as soon as a slot is free, or after a short batching delay.

Very short tasks that were offered together finish within milliseconds of each other. One claim for all their slots
costs as much as a claim for one slot, and the tasks of that claim finish together again.

A worker with a reserve needs no delay: its slots take tasks from the reserve, which is refilled when it is half empty.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

# If a task finishes this soon after its offer, the tasks offered with it probably will too.
BRIEF_SECONDS: Final = 0.02
MOMENT_SECONDS: Final = 0.005


class FreedSlots:
    """Calls `request` when the connection should ask the dispatcher for tasks. Use it only from the event loop."""

    def __init__(self, request: Callable[[], None]) -> None:
        self._request = request
        self._brief_until = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def taken(self) -> None:
        """Records that tasks were offered."""
        self._brief_until = time.monotonic() + BRIEF_SECONDS
        self._request_now()

    @property
    def more_will_finish(self) -> bool:
        """Whether the last offers are so recent that, if one has finished, the others probably will soon."""
        return time.monotonic() < self._brief_until

    def changed(self, *, after_finish: bool, holds_others: bool) -> None:
        """Handles a change in the slots. After a finish, it waits briefly if other held attempts may finish too."""
        if not (after_finish and holds_others and self.more_will_finish):
            self._request_now()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MOMENT_SECONDS, self._request_now)

    def _request_now(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._request()
