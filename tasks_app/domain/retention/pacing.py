"""Decides how many rows a batch of retention reads and deletes, and how long to pause after it.

A batch reads the clock after each chunk, so that it can commit early. Each size follows from the last measured speed.
"""

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from tasks_app.databases.transactions import Tx

ROWS_MAX: Final = 500  # of a read, a chunk or any other statement
FIRST_READ_ROWS: Final = 100
READ_ROWS_MIN: Final = 20
CHUNK_ROWS_MIN: Final = 5
BATCH_SECONDS_TARGET: Final = 0.04
LATEST_CHUNK_START_SECONDS: Final = 0.025  # leaves room for a slow last chunk: a batch may hold its locks for 0.1 s
PAUSE_RATIO: Final = 4  # the pause after a batch, as a multiple of its working time
PAUSE_SECONDS_MIN: Final = 0.01
PAUSE_SECONDS_MAX: Final = 2.0

PROBES: Final = 3  # queries that `WorkClock.calibrate` times


def rows_of_next_read(rows: int, *, took: float) -> int:
    """Returns how many rows the next batch reads, if deleting the expired ones among `rows` took `took` seconds."""
    return _within_bounds(_rows_within_target(rows, took), previous=rows, minimum=READ_ROWS_MIN)


def rows_of_first_chunk(rows: int, *, took: float) -> int:
    """Returns the size of the next batch's first chunk, if this batch's `rows` took `took` seconds."""
    return _within_bounds(_rows_within_target(rows, took), previous=rows, minimum=CHUNK_ROWS_MIN)


def rows_of_next_chunk(rows: int, *, took: float, left: float) -> int:
    """Returns how many rows can be deleted in half of the seconds `left`, at the speed of the last chunk."""
    fitting = int(rows * left / 2 / took) if took > 0 else ROWS_MAX
    return _within_bounds(fitting, previous=rows, minimum=CHUNK_ROWS_MIN)


def _rows_within_target(rows: int, took: float) -> int:
    return round(rows * BATCH_SECONDS_TARGET / took) if took > 0 else ROWS_MAX


def _within_bounds(rows: int, *, previous: int, minimum: int) -> int:
    """A size at most doubles, because one fast measurement may have been luck."""
    return max(minimum, min(ROWS_MAX, 2 * previous, rows))


def pause_seconds(worked_seconds: float) -> float:
    return min(PAUSE_SECONDS_MAX, max(PAUSE_SECONDS_MIN, worked_seconds * PAUSE_RATIO))


class WorkClock:
    """Measures how long database work takes, less one round trip for each statement that runs inside `counting`."""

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
