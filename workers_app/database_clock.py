"""Estimates the database's clock, only to time notices to workers.

A reading is already old when it arrives, so a worker is never notified of a deadline before it has passed.
"""

import time

from tasks_app.instants import process_now_us

READING_MAX_AGE_SECONDS = 60.0


class DatabaseClock:
    def __init__(self) -> None:
        self._offset_us = process_now_us() - time.monotonic_ns() // 1000
        self._noted_at = float("-inf")

    def sync(self, now_us: int) -> None:
        offset = now_us - time.monotonic_ns() // 1000
        now = time.monotonic()
        # A delay makes the offset smaller, so the largest is the best. It is replaced when old, as clocks drift.
        if offset > self._offset_us or now - self._noted_at > READING_MAX_AGE_SECONDS:
            self._offset_us = offset
            self._noted_at = now

    def now_us(self) -> int:
        return self._offset_us + time.monotonic_ns() // 1000
