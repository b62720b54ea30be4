"""Writes a worker's events in a thread, so that a full pipe or a slow log handler cannot stop its event loop."""

import asyncio
import contextvars
import queue
import threading
import time
from typing import Any

from orbit_sdk.worker.events import EventLog

EVENTS_MAX = 10_000
FLUSH_SECONDS = 5.0
_POLL_SECONDS = 0.005


class EventQueue:
    """Drops events while EVENTS_MAX are waiting, and later says how many."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._events: queue.SimpleQueue[tuple[str, dict[str, Any]] | None] = queue.SimpleQueue()
        self._dropped = 0
        variables = contextvars.copy_context()  # Log filters may read them.
        self._thread = threading.Thread(target=variables.run, args=(self._write,), name="orbit-events", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def emit(self, event: str, **fields: Any) -> None:
        if self._log.ignores(event):
            return
        if self._events.qsize() >= EVENTS_MAX:
            self._dropped += 1
            return
        if self._dropped:
            self._events.put(("events_dropped", {"count": self._dropped}))
            self._dropped = 0
        self._events.put((event, fields))

    async def close(self) -> None:
        """Wait up to FLUSH_SECONDS for the remaining events to be written."""
        self._events.put(None)
        deadline = time.monotonic() + FLUSH_SECONDS
        while self._thread.is_alive() and time.monotonic() < deadline:  # noqa: ASYNC110 (it waits for a thread)
            await asyncio.sleep(_POLL_SECONDS)

    def _write(self) -> None:
        for event, fields in iter(self._events.get, None):
            self._log.emit(event, **fields)
