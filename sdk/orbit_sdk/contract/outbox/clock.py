"""Reads the clock of the project's database, from which every time in an outbox comes.

The machines that write and send the rows may disagree by minutes. SQLite has no clock but that of its only machine.
A `database` is Django's connection.
"""

import math
import time
from datetime import UTC, datetime, timedelta
from typing import Any

# Neither depends on the session's time zone, nor on when the transaction began.
NOW_US_SQL = {
    "postgresql": "(EXTRACT(EPOCH FROM STATEMENT_TIMESTAMP()) * 1000000)::bigint",
    "mysql": "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))",
}
REFRESH_SECONDS = 10.0
_DRIFT_US = 2_000  # more than two clocks drift apart within REFRESH_SECONDS
_SLOW_READ_US = 100_000
_READS_MAX = 3
_EPOCH = datetime.fromtimestamp(0, UTC)


class Clock:
    """Estimates the database's time between occasional reads. It errs ahead, so that a new row is due at once."""

    def __init__(self) -> None:
        self._offset_us = 0  # from the monotonic clock
        self._refresh_at = -math.inf

    def now_us(self, database: Any) -> int:
        if database.vendor not in NOW_US_SQL:
            return process_now_us()
        if time.monotonic() >= self._refresh_at:
            self._offset_us = _read_offset_us(database) + _DRIFT_US
            self._refresh_at = time.monotonic() + REFRESH_SECONDS
        return monotonic_us() + self._offset_us


def _read_offset_us(database: Any) -> int:
    """Each read overestimates the offset by at most its own duration, so a slow one is repeated."""
    database.ensure_connection()
    offsets = []
    for _ in range(_READS_MAX):
        began_us = monotonic_us()
        offsets.append(read_now_us(database) - began_us)
        if monotonic_us() - began_us < _SLOW_READ_US:
            break
    return min(offsets)


def read_now_us(database: Any) -> int:
    if database.vendor not in NOW_US_SQL:
        return process_now_us()
    with database.cursor() as cursor:
        cursor.execute(f"SELECT {NOW_US_SQL[database.vendor]}")
        return int(cursor.fetchone()[0])


def as_stored(database: Any, at_us: int) -> datetime:
    """Return a time as the project stores it. Without USE_TZ, that is a naive time in the process's zone."""
    moment = _EPOCH + timedelta(microseconds=at_us)
    return moment if database.timezone else moment.astimezone().replace(tzinfo=None)


def process_now_us() -> int:
    return time.time_ns() // 1000


def monotonic_us() -> int:
    return time.monotonic_ns() // 1000
