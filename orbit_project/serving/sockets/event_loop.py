"""Installs Twisted's reactor on the event loop of this process, and adapts its TCP connections to that loop.

Import it before anything else of Daphne or Twisted.
"""

import asyncio
from typing import Any

from twisted.internet import asyncioreactor, tcp

from orbit_project.serving.sockets.fair_selector import FairSelector

SOCKETS = FairSelector()
LOOP = asyncio.SelectorEventLoop(SOCKETS)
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
