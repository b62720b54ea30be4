"""Wakes a node's outbox loop when a Django process on the same machine has committed an entry.

The process sends a datagram to a local socket whose name is derived from the project's database.
"""

import os
import threading
import time

from orbit_project.config.database_urls import DatabaseUrl
from tasks_app.contract.outbox.wakeups import BATCHING_SECONDS, Listener, socket_address


def address_of(database: DatabaseUrl, *, base: os.PathLike[str]) -> bytes:
    """Return the socket's name for the project's main `TASKS` alias. A relative SQLite path starts at `base`."""
    name = os.path.join(base, database.name) if database.engine == "sqlite" else database.name
    port = str(database.port or "")
    return socket_address(engine=database.engine, name=name, host=database.host, port=port, destination="")


class WakeUp(threading.Event):
    """The event for which the outbox's `Loop` waits between rounds. A datagram also ends `wait()`.

    The event itself is set only to stop the loop. When `wait()` finds it set, it therefore closes the socket.
    """

    def __init__(self, address: bytes) -> None:
        super().__init__()
        self._listener = Listener(address)
        self._woken_at = 0.0
        self.was_woken = False  # whether a datagram ended the last wait
        self.follows_single = False  # whether the last round had exactly one row

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for a datagram, the event or the timeout. Return False after a timeout.

        Wake-ups are at least `BATCHING_SECONDS` apart, so that a stream of entries forms batches. After a round with a
        single row, a batch is unlikely, so there is no pause.
        """
        self.was_woken = False
        if not self._listener.listen():  # The socket's name is not available, as when another relay has it.
            return super().wait(timeout)
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        if not self.follows_single:
            super().wait(self._woken_at + BATCHING_SECONDS - time.monotonic())
        if self._listener.wait(deadline - time.monotonic(), self):
            self._listener.clear()  # Discards further datagrams, because one round serves them all.
            self._woken_at = time.monotonic()
            self.was_woken = True
            return True
        if self.is_set():
            self._listener.close()
        return self.is_set()
