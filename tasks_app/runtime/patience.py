"""Decides how long requests wait for a running group commit before they start a transaction of their own.

They should stop waiting if it is blocked by a lock. But if the database is merely slow, a second transaction would only
compete with the first. To tell the cases apart, the wait is a few times the average duration of recent transactions.
"""

from typing import Final

from tasks_app.databases.transactions import BATCH_WAIT_SECONDS

SECONDS_MAX: Final = 0.5
_TIMES_THE_AVERAGE: Final = 4
_SMOOTHING: Final = 8  # The average follows about this many transactions.


class Patience:
    """Threads may share it, because a lost update does no harm."""

    def __init__(self, seconds_min: float = BATCH_WAIT_SECONDS) -> None:
        self._seconds_min = seconds_min
        self._average = 0.0

    @property
    def seconds(self) -> float:
        return max(self._seconds_min, min(_TIMES_THE_AVERAGE * self._average, SECONDS_MAX))

    def record(self, seconds: float) -> None:
        """Adds a transaction's duration to the average.

        It is capped, so that one long lock wait does not make the next blocked transaction look slow.
        """
        self._average += (min(seconds, self.seconds) - self._average) / _SMOOTHING
