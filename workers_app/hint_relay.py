"""Relays hints from threads to the event loop, in batches with one wake-up each."""

import asyncio
from collections import deque
from collections.abc import Callable, Collection

from tasks_app.runtime import hints
from tasks_app.runtime.hints import Hint
from workers_app.poll_pace import PollPace

PENDING_MAX = 100_000  # beyond this the oldest are dropped; a lost hint delays work by at most one scan cycle


class HintRelay:
    def __init__(self) -> None:
        # The hub, which serves the workers, shares these two with the long polls. `polled_ids("task")` returns the
        # tasks that long polls wait for, and `polled_ids("events")` the namespaces. `pace` lets an idle server poll
        # less often.
        self.polled_ids: Callable[[str], Collection[str]] = lambda kind: ()
        self.pace = PollPace()
        self._pending: deque[Hint] = deque(maxlen=PENDING_MAX)
        self._subscribers: list[Callable[[Hint], None]] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._unsubscribe: Callable[[], None] = lambda: None
        self._is_waking = False

    def subscribe(self, subscriber: Callable[[Hint], None]) -> None:
        """Adds a subscriber. It is called in the event loop, and must not block."""
        self._subscribers.append(subscriber)

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._unsubscribe = hints.subscribe(self._take)

    def stop(self) -> None:
        self._unsubscribe()
        self._unsubscribe = lambda: None
        self._loop = None

    def dispatch(self, hint: Hint, *, exclude: Callable[[Hint], None] | None = None) -> None:
        for subscriber in self._subscribers:
            if subscriber != exclude:
                subscriber(hint)

    def _take(self, hint: Hint) -> None:
        """Runs in the publishing thread."""
        loop = self._loop
        self._pending.append(hint)
        if loop is not None and not self._is_waking and not loop.is_closed():
            # Two threads may both see False here: then the loop is woken twice, which is harmless.
            self._is_waking = True
            loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        self._is_waking = False
        while self._pending:
            self.dispatch(self._pending.popleft())
