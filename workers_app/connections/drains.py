"""Drains a session: stops the offers and lets the running attempts finish. There are three kinds of drain:

    Initiator  Attempts released   The server sends          Who closes, and when
    ---------  ------------------  ------------------------  ----------------------------------------------------
    worker     all unstarted       `draining`, `drained`     the connection, when it owns no attempts (NORMAL)
    shutdown   those not yet sent  `drain`                   the worker, or the server later in its shutdown
    operator   all unstarted       `drain`, then `revoke`    the connection, when it owns no attempts
                                   for each that was sent    (NODE_RESTARTS, unless the worker has drained too)

The worker and the server can each request a drain, both at the same time, so each side's drain has its own state. No
state ever moves backwards.
"""

from enum import Enum, auto
from typing import Protocol

from workers_app.background import Background
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.offers import Offers
from workers_app.protocol import server_messages
from workers_app.protocol.closing import CloseCode
from workers_app.protocol.server_messages import RevokeReason


class WorkerDrain(Enum):
    NONE = auto()
    REQUESTED = auto()
    ANSWERED = auto()
    COMPLETE = auto()


class ServerDrain(Enum):
    NONE = auto()
    REQUESTED = auto()
    CLOSE_WHEN_EMPTY = auto()


class Closable(Protocol):
    @property
    def has_started_closing(self) -> bool: ...

    async def send(self, text: str) -> None: ...

    def end(self, code: CloseCode, reason: str) -> None: ...


class Drains:
    def __init__(self, connection: Closable, attempts: AttemptMessages, offers: Offers) -> None:
        self._connection = connection
        self._attempts = attempts
        self._owned = attempts.owned
        self._offers = offers
        self._worker = WorkerDrain.NONE
        self._server = ServerDrain.NONE
        self._background = Background()

    @property
    def has_begun(self) -> bool:
        return self._worker is not WorkerDrain.NONE or self._server is not ServerDrain.NONE

    async def for_worker(self) -> None:
        if self._worker is WorkerDrain.NONE:
            self._worker = WorkerDrain.REQUESTED
        self._offers.stop()
        await self._attempts.release_unstarted(self._owned.unstarted_newest_first())

    def worker_was_answered(self) -> None:
        if self._worker is WorkerDrain.REQUESTED:
            self._worker = WorkerDrain.ANSWERED

    def for_shutdown(self) -> None:
        if self._begin_server_drain():
            unsent = [attempt for attempt in self._owned if not attempt.is_delivered]
            self._background.spawn(self._connection.send(server_messages.drain()))
            self._background.spawn(self._attempts.release_unstarted(unsent))

    def for_operator(self) -> None:
        if self._begin_server_drain():
            self._background.spawn(self._revoke_then_close_when_empty())

    def _begin_server_drain(self) -> bool:
        if self._server is not ServerDrain.NONE or self._connection.has_started_closing:
            return False
        self._server = ServerDrain.REQUESTED
        self._offers.stop()
        return True

    async def _revoke_then_close_when_empty(self) -> None:
        await self._connection.send(server_messages.drain())
        try:
            # The protocol has no revoke reason for a drain, so this uses CAPACITY.
            await self._offers.revoke(self._owned.unstarted_newest_first(), RevokeReason.CAPACITY)
        finally:  # If the database is unavailable, the reservations expire instead.
            self._server = ServerDrain.CLOSE_WHEN_EMPTY
            self.close_if_done()

    def close_if_done(self) -> None:
        if len(self._owned) or self._connection.has_started_closing:
            return
        if self._server is ServerDrain.CLOSE_WHEN_EMPTY and self._worker is WorkerDrain.NONE:
            self._connection.end(CloseCode.NODE_RESTARTS, "an operator requested a drain; reconnect")
        elif self._worker is WorkerDrain.ANSWERED:
            self._worker = WorkerDrain.COMPLETE
            self._background.spawn(self._send_drained())

    async def _send_drained(self) -> None:
        await self._connection.send(server_messages.drained())
        self._connection.end(CloseCode.NORMAL, "drained")
