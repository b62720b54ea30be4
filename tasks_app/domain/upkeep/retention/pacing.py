"""Decides how large retention's batches are, and how long it pauses."""

from typing import Final

ROWS_MAX: Final = 500  # of one statement
READ_ROWS_MIN: Final = 20  # of one batch
FIRST_READ_ROWS: Final = 100
CHUNK_ROWS_MIN: Final = 5  # while the speed of the statements is not known
LATEST_CHUNK_START_SECONDS: Final = (
    0.025  # no statement of a batch starts after this time; a batch may hold its locks for 0.1 s
)
BATCH_SECONDS_TARGET: Final = 0.04
PAUSE_RATIO: Final = 4  # ratio of pause time to working time
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.01, 2.0


def rows_of_next_chunk(rows: int, *, took: float, left: float) -> int:
    """How many rows fit into half of the seconds left, at the last statement's speed; at most twice as many."""
    fitting = int(rows * left / 2 / took) if took > 0 else ROWS_MAX
    return max(CHUNK_ROWS_MIN, min(ROWS_MAX, 2 * rows, fitting))


def rows_of_next_read(rows: int, *, took: float) -> int:
    """How many rows to read next, if deleting the expired ones among `rows` takes that long."""
    return _rows_within_target(rows, took=took, at_least=READ_ROWS_MIN)


def _rows_within_target(rows: int, *, took: float, at_least: int) -> int:
    """How many rows fit into `BATCH_SECONDS_TARGET` at this speed; at most twice as many."""
    fitting = round(rows * BATCH_SECONDS_TARGET / took) if took > 0 else ROWS_MAX
    return max(at_least, min(ROWS_MAX, 2 * rows, fitting))


def pause_seconds(worked_seconds: float) -> float:
    """How long to pause after a batch. Unless batches are very slow, retention works for a fifth of the time."""
    return min(PAUSE_SECONDS_MAX, max(PAUSE_SECONDS_MIN, worked_seconds * PAUSE_RATIO))
