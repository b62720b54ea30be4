"""Installs Twisted's reactor on the event loop of this process, and shares that loop fairly among callers.

Import it before anything else of Daphne or Twisted.

Thousands of one caller's sockets can be ready at once, as after another node fails, and others would wait seconds for
them. An iteration is *contended* if more sockets are ready than it may read.
"""

import asyncio
import selectors
from collections import deque
from typing import Any

from twisted.internet import asyncioreactor, tcp

from orbit_project.serving.server_limits import OVERLOAD_SOCKETS_PER_TURN, SOCKETS_PER_TURN
from tasks_app.runtime.overload import UNLOADED


class FairSelector(selectors.DefaultSelector):
    """Reports a few of the sockets that are ready; the system reports the others again in the next loop iteration."""

    def __init__(self) -> None:
        super().__init__()
        self.load = UNLOADED  # the node sets its own: the event loop exists before the node does
        self.callers: dict[int, str] = {}  # by descriptor; any other socket, such as the listener, is its own caller
        self._iteration = 0
        self._served_in: dict[int, int] = {}  # descriptor -> the last contended iteration that selected it
        self._waiting: list[str | int] = []  # callers, in the order of their next turns

    def select(self, timeout: float | None = None) -> list[Ready]:
        ready = super().select(timeout)
        if self.load.is_heavy:
            # During an overload, small batches send responses sooner. But with hundreds of ready sockets, selecting
            # would take longer than reading, so the batch grows with their number.
            count = OVERLOAD_SOCKETS_PER_TURN + len(ready) // _READY_PER_EXTRA_SOCKET
        else:
            count = SOCKETS_PER_TURN
        if len(ready) > count:
            # A socket that is always ready must not starve its caller's other sockets.
            ready.sort(key=self._last_served)
            ready = self._round_robin(ready, count)
            self._iteration += 1
            self._served_in.update((key.fd, self._iteration) for key, _events in ready)
        return ready

    def _last_served(self, socket: Ready) -> int:
        key, _events = socket
        return self._served_in.get(key.fd, 0)

    def _round_robin(self, ready: list[Ready], count: int) -> list[Ready]:
        queues: dict[str | int, deque[Ready]] = {caller: deque() for caller in self._waiting}
        for key, events in ready:
            caller = self.callers.get(key.fd, key.fd)
            queues.setdefault(caller, deque()).append((key, events))
        turns = deque(caller for caller, queue in queues.items() if queue)
        chosen: list[Ready] = []
        while len(chosen) < count:
            if queue := queues[turns[0]]:
                chosen.append(queue.popleft())
            turns.rotate(-1)
        self._waiting = list(turns)
        return chosen


SOCKETS = FairSelector()
LOOP = asyncio.SelectorEventLoop(SOCKETS)

Ready = tuple[selectors.SelectorKey, int]
_READY_PER_EXTRA_SOCKET = 64
asyncioreactor.install(LOOP)


class PromptConnection(tcp.Server):
    """Sends the data written during a loop iteration at the end of that iteration, or with `flush()`.

    Twisted watches the socket for each write, sends in the next iteration and stops watching: three system calls, each
    of which releases the GIL to another thread. Here the socket is watched only if something remains unsent.
    """

    _flush_is_due = False
    _is_watched = False

    def __init__(self, sock: Any, protocol: Any, client: Any, *more: Any) -> None:
        super().__init__(sock, protocol, client, *more)
        self.set_caller(client[0])

    def set_caller(self, caller: str) -> None:
        if self.connected:
            SOCKETS.callers[self.fileno()] = caller

    def connectionLost(self, reason: Any) -> None:
        SOCKETS.callers.pop(self.fileno(), None)
        super().connectionLost(reason)

    def startWriting(self) -> None:
        if not (self._flush_is_due or self._is_watched):
            self._flush_is_due = True
            LOOP.call_soon(self.flush)

    def stopWriting(self) -> None:
        if self._is_watched:
            self._is_watched = False
            super().stopWriting()

    def flush(self) -> None:
        if not self._flush_is_due:
            return
        self._flush_is_due = False
        if not self.connected:
            return
        must_close = self.doWrite() is not None
        unsent = self.dataBuffer or self._tempDataBuffer  # Twisted's two write buffers
        if must_close or unsent:
            self._is_watched = True
            super().startWriting()
