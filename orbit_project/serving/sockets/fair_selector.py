"""Shares the event loop fairly: when many sockets are ready at once, their callers take turns.

Thousands of one caller's sockets can be ready at once, as after another node fails, and others would wait seconds for
them. An iteration is *contended* if more sockets are ready than it may read.
"""

import selectors
from collections import deque

from orbit_project.serving.server_limits import OVERLOAD_SOCKETS_PER_TURN, SOCKETS_PER_TURN
from tasks_app.runtime.overload import UNLOADED

Ready = tuple[selectors.SelectorKey, int]
_READY_PER_EXTRA_SOCKET = 64


class FairSelector(selectors.DefaultSelector):
    """Reports a few of the sockets that are ready; the system reports the others again in the next loop iteration."""

    def __init__(self) -> None:
        super().__init__()
        self.load = UNLOADED  # the node sets its own: the event loop exists before the node does
        self.callers: dict[int, str] = {}  # by descriptor; any other socket, such as the listener, is its own caller
        self._iteration = 0
        self._served_in: dict[int, int] = {}  # descriptor -> the last contended iteration that selected it
        self._waiting: list[str | int] = []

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
