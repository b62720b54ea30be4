"""Waits for the next events of a quiet feed in a thread, while the job renews its lease and remains able to stop."""

import threading
import time
from concurrent.futures import Future, wait

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.models.events import EventPage
from orbit_sdk.tasks.settled import read_feed

WAIT_SECONDS = 5.0  # also for how long a frozen server can go unnoticed


class FeedWait:
    """One request for the events after `cursor`. It changes nothing, so it can be abandoned."""

    def __init__(self, client: OrbitClient, cursor: str) -> None:
        self.cursor = cursor
        self._answer: Future[tuple[EventPage, bool]] = Future()
        self._due_at = time.monotonic() + WAIT_SECONDS
        threading.Thread(target=self._read, args=(client,), name="orbit-feed", daemon=True).start()

    def is_pending_after(self, seconds: float) -> bool:
        """False if the answer is due by then. If the server is silent, the job blocks and loses its lease."""
        return time.monotonic() + seconds < self._due_at and not wait([self._answer], seconds).done

    def answer(self) -> tuple[EventPage, bool]:
        """Wait for what `read_feed` returns or raises."""
        return self._answer.result()

    def _read(self, client: OrbitClient) -> None:
        try:
            self._answer.set_result(read_feed(client, self.cursor or None, wait_ms=round(WAIT_SECONDS * 1000)))
        except BaseException as error:  # `answer` raises it.
            self._answer.set_exception(error)
