"""Limits how many requests for tasks are waiting or running (`ORBIT_CLAIM_PENDING`).

At the limit, a new request displaces one that cannot be served now. The request that has no place is *unqueued*. It
waits at least until the next cycle, and then goes before all newer requests, so that none starves.
"""

from collections import OrderedDict

from workers_app.claiming.pacing import Pacer
from workers_app.claiming.rounds import Connection, RequestState
from workers_app.claiming.waitlists import Waitlists


class PendingRequests:
    """A connection has at most one request, so it stands for its request here."""

    def __init__(self, waitlists: Waitlists, pacer: Pacer, *, pending_max: int) -> None:
        self._waitlists = waitlists
        self._pacer = pacer
        self._pending_max = pending_max
        self.pending: dict[Connection, None] = {}  # oldest first
        self.unqueued: OrderedDict[Connection, int] = OrderedDict()  # with the cycle in which it was unqueued

    def add(self, connection: Connection) -> None:
        if not self._is_unqueued_request_due() and self._make_room():
            self._admit(connection)
        else:
            self._turn_away(connection)

    def admit_unqueued(self) -> None:
        while self._is_unqueued_request_due() and self._make_room():
            connection, _cycle = self.unqueued.popitem(last=False)
            self._admit(connection)

    def withdraw(self, connection: Connection) -> None:
        if connection.state is RequestState.RUNNING:
            return
        self._waitlists.leave(connection)
        self.pending.pop(connection, None)
        self.unqueued.pop(connection, None)
        connection.state = RequestState.IDLE

    def complete(self, connection: Connection) -> None:
        self.pending.pop(connection, None)
        connection.state = RequestState.IDLE

    def _is_unqueued_request_due(self) -> bool:
        if not self.unqueued:
            return False
        oldest_cycle = next(iter(self.unqueued.values()))
        return oldest_cycle < self._pacer.cycle

    def _make_room(self) -> bool:
        if len(self.pending) < self._pending_max:
            return True
        blocked = next((connection for connection in self.pending if _is_blocked(connection)), None)
        if blocked is None:
            return False
        self.withdraw(blocked)
        self._turn_away(blocked)
        return True

    def _admit(self, connection: Connection) -> None:
        self.pending[connection] = None
        self._waitlists.join(connection)

    def _turn_away(self, connection: Connection) -> None:
        connection.state = RequestState.UNQUEUED
        self.unqueued[connection] = self._pacer.cycle


def _is_blocked(connection: Connection) -> bool:
    if connection.state is RequestState.RUNNING:
        return False
    is_paced = connection.state is RequestState.PACED
    can_be_served = any(waitlist.serves(paced=is_paced) for waitlist in connection.waitlists)
    return connection.application.is_throttled or not can_be_served
