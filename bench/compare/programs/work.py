"""The task that every system runs: it appends a record to a file, and then sleeps if the workload says so."""

import functools
import os
import struct
import time

RECORD = struct.Struct("<qd")  # the task's number, and its start on the monotonic clock
DUE = struct.Struct("<d")  # when a producer was to enqueue a task, on the same clock
ACCOUNTS = 1000
CREDIT_SECONDS = 0.02
MEAN_SECONDS = float(os.environ.get("COMPARE_TASK_MS", "0")) / 1000
GOLDEN_RATIO = (5**0.5 - 1) / 2


def perform(number: int) -> None:
    if seconds := record_start(number, MEAN_SECONDS):
        time.sleep(seconds)


def record_start(number: int, mean_seconds: float, spread: float = 0.8) -> float:
    """Record that the task has started, and return how long it must sleep."""
    os.write(_records(), RECORD.pack(number, time.monotonic()))
    return mean_seconds * relative_length(number, spread)


def credit_of(number: int) -> tuple[int, int]:
    """Return the account that a task of the sustained workload updates, and the amount that it adds."""
    return number % ACCOUNTS + 1, number + 1


def relative_length(number: int, spread: float) -> float:
    """Return a factor of 1 ± `spread`. Consecutive tasks cover that range evenly, and every system gets the same."""
    return 1 - spread + 2 * spread * (number * GOLDEN_RATIO % 1)


@functools.cache
def _records() -> int:
    return os.open(os.environ["COMPARE_RECORDS"], os.O_WRONLY | os.O_APPEND)
