"""Decides when a connection requests more tasks: as soon as a slot is free, or after a short batching delay.

Very short tasks that were offered together finish within milliseconds of each other. One claim for all their slots
costs as much as a claim for one slot, and the tasks of that claim finish together again. So a slot waits only if its
task finished soon after its offer, and another recent offer has not finished yet.

A worker with a reserve needs no delay: its slots take tasks from the reserve, which is refilled when it is half empty.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final

from workers_app.connections.held_attempts import HeldAttempts

RECENT_SECONDS: Final = 0.02
DELAY_SECONDS: Final = 0.005


class FreedSlots:
    """Calls `request` when the connection should ask the dispatcher for tasks. Use it only from the event loop."""

    def __init__(self, held: HeldAttempts, request: Callable[[], None]) -> None:
        self._held = held
        self._request = request
        self._last_finish_was_quick = False
        self._timer: asyncio.TimerHandle | None = None

    def finish_received(self, attempt_ids: Iterable[str]) -> None:
        """Records a `finish` message before it is committed."""
        since = time.monotonic() - RECENT_SECONDS
        attempts = map(self._held.get, attempt_ids)
        self._last_finish_was_quick = all(one is not None and one.offered_at > since for one in attempts)

    def more_will_finish(self, *, besides: int = 0) -> bool:
        """Whether more than `besides` of the held attempts will probably finish within milliseconds."""
        if not self._last_finish_was_quick:
            return False
        return self._held.count_offered_since(time.monotonic() - RECENT_SECONDS) > besides

    def finish_committed(self) -> None:
        """Requests tasks for the freed slots, after a delay if more slots are about to become free."""
        if not self.more_will_finish():
            self.request_now()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(DELAY_SECONDS, self.request_now)

    def request_now(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._request()
