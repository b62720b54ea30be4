"""Counts in memory what happens to tasks, by minute, queue and handler, after their commits.

`drain` takes the counts for storing, and `restore` puts them back if that fails. Unsaved counts are lost when the
process exits, which is acceptable for charts.
"""

import threading
from bisect import bisect_left
from typing import Final

from tasks_app.instants import US_PER_MS, US_PER_SECOND, process_now_us
from tasks_app.states import EventType

MINUTE_US: Final = 60 * US_PER_SECOND
KEYS_MAX: Final = 50_000  # reached only if the counts are not being stored; new keys are then dropped
COUNTED: Final = (
    EventType.ACCEPTED, EventType.STARTED, EventType.SUCCEEDED, EventType.FAILED, EventType.RETRY_SCHEDULED,
)  # fmt: skip
WAIT_BUCKETS_MS: Final = (30, 100, 300, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000, 1_000_000, 10_000_000)
RUN_BUCKETS_MS: Final = (
    5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000,
    60_000, 150_000, 300_000, 600_000, 1_500_000, 3_600_000, 10_800_000,
)  # fmt: skip
# The counters of one minute, queue and handler are a flat list with four parts:
#   [one for each event in COUNTED] [the histogram of waits] [one for UNKNOWN] [the histogram of run times]
# Each histogram has an extra bucket for longer times. The first two parts are stored in the table `Throughput`, and the
# others in `RunTally`. `THROUGHPUT_COUNTERS` is the length of the first two, and so also the index of UNKNOWN.
THROUGHPUT_COUNTERS: Final = len(COUNTED) + len(WAIT_BUCKETS_MS) + 1
_FIRST_RUN_BUCKET: Final = THROUGHPUT_COUNTERS + 1
COUNTERS_PER_KEY: Final = _FIRST_RUN_BUCKET + len(RUN_BUCKETS_MS) + 1

Key = tuple[int, str, int]  # the beginning of a minute, queue_id, handler_ref
Tallies = dict[Key, list[int]]

_EVENT_INDEXES: Final = {event: index for index, event in enumerate(COUNTED)} | {EventType.UNKNOWN: THROUGHPUT_COUNTERS}
_lock = threading.Lock()
_tallies: Tallies = {}


def count(
    event: EventType, queue_id: str, handler_ref: int, ran_us: int | None = None, *, waited_us: int | None = None
) -> None:
    with _lock:
        count_in(_tallies, process_now_us(), event, queue_id, handler_ref, ran_us, waited_us=waited_us)


def count_in(
    tallies: Tallies,
    at_us: int,
    event: EventType,
    queue_id: str,
    handler_ref: int,
    ran_us: int | None = None,
    *,
    waited_us: int | None = None,
) -> None:
    index = _EVENT_INDEXES.get(event)
    if index is None and ran_us is None:
        return
    key = (at_us - at_us % MINUTE_US, queue_id, handler_ref)
    counters = tallies.get(key)
    if counters is None:
        if len(tallies) >= KEYS_MAX:
            return
        counters = tallies[key] = [0] * COUNTERS_PER_KEY
    if index is not None:
        counters[index] += 1
    if ran_us is not None:
        counters[_FIRST_RUN_BUCKET + bisect_left(RUN_BUCKETS_MS, ran_us / US_PER_MS)] += 1
    if waited_us is not None:
        counters[len(COUNTED) + bisect_left(WAIT_BUCKETS_MS, waited_us / US_PER_MS)] += 1


def drain() -> Tallies:
    global _tallies
    with _lock:
        tallies, _tallies = _tallies, {}
    return tallies


def restore(tallies: Tallies) -> None:
    with _lock:
        for key, counters in tallies.items():
            current = _tallies.get(key)
            _tallies[key] = counters if current is None else [a + b for a, b in zip(current, counters, strict=True)]
