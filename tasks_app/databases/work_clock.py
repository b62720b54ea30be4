"""Measures how long database work takes, less one round trip for each statement that runs inside `counting`.

Retention uses it to time its batches, so that the latency of a distant database does not count as work.
"""

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from tasks_app.databases.transactions import Tx

PROBES: Final = 3


class WorkClock:
    def __init__(self) -> None:
        self._round_trip_seconds = 0.0
        self._statements = 0
        self._began = time.monotonic()

    def seconds(self) -> float:
        """The time since the clock was made. It is an estimate, so a later reading can be slightly lower."""
        return time.monotonic() - self._began - self._statements * self._round_trip_seconds

    def calibrate(self, tx: Tx) -> None:
        """Measures a round trip. The result also applies to the statements that were counted earlier."""
        samples = []
        for _ in range(PROBES):
            began = time.monotonic()
            tx.rows("SELECT 1")
            samples.append(time.monotonic() - began)
        self._round_trip_seconds = statistics.median(samples)

    @contextmanager
    def counting(self, tx: Tx) -> Iterator[None]:
        def count(execute: Callable[..., Any], *arguments: Any) -> Any:
            self._statements += 1
            return execute(*arguments)

        with tx.connection.execute_wrapper(count):
            yield
