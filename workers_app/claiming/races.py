"""Lets a busy server poll for new tasks less often while other servers claim them first.

After lost races it skips ticks, until about half its claims succeed. Each connection has its own interval, and the
server polls at the shortest, because it may be the only server for that worker's queues.
"""

from typing import Final

from tasks_app.domain.core.claims.values import ClaimOutcome, EmptyReason

TICKS_PER_POLL_MAX: Final = 5


class Races:
    def __init__(self) -> None:
        self._ticks_per_poll: dict[str, int] = {}
        self._skipped_ticks = 0

    def register(self, connection_id: str) -> None:
        self._ticks_per_poll[connection_id] = 1

    def unregister(self, connection_id: str) -> None:
        del self._ticks_per_poll[connection_id]

    def note(self, connection_id: str, outcome: ClaimOutcome, *, expected_work: bool) -> None:
        ticks = self._ticks_per_poll.get(connection_id)
        if ticks is None:  # The connection has closed meanwhile.
            return
        if outcome.offers:
            self._ticks_per_poll[connection_id] = max(1, ticks - 1)
        elif expected_work and outcome.reason is EmptyReason.NO_WORK:
            self._ticks_per_poll[connection_id] = min(TICKS_PER_POLL_MAX, ticks + 1)

    @property
    def is_winning(self) -> bool:
        return 1 in self._ticks_per_poll.values()

    def take_poll(self) -> bool:
        ticks_per_poll = min(self._ticks_per_poll.values(), default=1)
        is_due = self._skipped_ticks + 1 >= ticks_per_poll
        self._skipped_ticks = 0 if is_due else self._skipped_ticks + 1
        return is_due
