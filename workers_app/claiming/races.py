"""Lets a busy node poll less often while other nodes take the new tasks first. No I/O.

Every node that sees a task before its claim has committed claims too, and all but one find nothing. The more nodes
there are and the slower the database is, the more work is wasted. A node therefore backs off until about half of its
claims succeed. It does so only as far as all its workers lose, because no other node may serve a worker's queues.
"""

from typing import Final

from tasks_app.domain.tasks.claims.values import ClaimOutcome, EmptyReason

TICKS_PER_POLL_MAX: Final = 5


class Races:
    """The recent results of one node's claims."""

    def __init__(self) -> None:
        self._ticks_per_poll: dict[str, int] = {}  # by connection
        self._skipped_ticks = 0

    def register(self, connection_id: str) -> None:
        self._ticks_per_poll[connection_id] = 1

    def unregister(self, connection_id: str) -> None:
        del self._ticks_per_poll[connection_id]

    def note(self, connection_id: str, outcome: ClaimOutcome, *, expected_work: bool) -> None:
        """Records a committed claim. Its connection may have closed meanwhile."""
        if (ticks := self._ticks_per_poll.get(connection_id)) is None:
            return
        if outcome.offers:
            self._ticks_per_poll[connection_id] = max(1, ticks - 1)
        elif expected_work and outcome.reason is EmptyReason.NO_WORK:
            self._ticks_per_poll[connection_id] = min(TICKS_PER_POLL_MAX, ticks + 1)

    def take_poll(self) -> bool:
        """Returns whether to read the event tail in this tick."""
        is_due = self._skipped_ticks + 1 >= min(self._ticks_per_poll.values(), default=1)
        self._skipped_ticks = 0 if is_due else self._skipped_ticks + 1
        return is_due
