"""Decides how long requests wait for a running group commit before they start a transaction of their own.

A *group commit* is one transaction that does the work of several requests.

The wait follows how long recent transactions took, which tells a blocked transaction from a slow one. A second
transaction beside a slow one only competes with it for the processor and the queue's row, and makes both batches
smaller. Beside a blocked one, it lets unrelated work go on.
"""

from typing import Final

from tasks_app.databases.transactions import BATCH_WAIT_SECONDS

SECONDS_MAX: Final = 0.5
_TIMES_THE_AVERAGE: Final = 4
_SMOOTHING: Final = 8  # The average follows about this many transactions.


class Patience:
    """How long to wait for a running transaction. Threads may share it, because a lost update does no harm."""

    def __init__(self, seconds_min: float = BATCH_WAIT_SECONDS) -> None:
        self._seconds_min = seconds_min
        self._average = 0.0

    @property
    def seconds(self) -> float:
        return max(self._seconds_min, min(_TIMES_THE_AVERAGE * self._average, SECONDS_MAX))

    def record(self, seconds: float) -> None:
        """Notes a transaction's duration, capped at the current wait.

        Without the cap, one long lock wait would raise the average, and the next blocked transaction would look slow.
        """
        self._average += (min(seconds, self.seconds) - self._average) / _SMOOTHING
