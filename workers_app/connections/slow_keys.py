"""Remembers the fairness keys whose latest task on one connection was slow. It does no I/O.

A worker's reserve is sized for short tasks. If one key's slow tasks filled it, they would take every slot in turn, and
the other keys' next tasks would have to wait. Claims therefore keep such keys from filling the reserve.
"""

from typing import Final

from tasks_app.instants import US_PER_MS

# A task that takes this long gains little from a reserve. The time counts from the start that the server has recorded.
# A claim can record that start itself, and the time then includes the task's wait in the reserve.
SLOW_US: Final = 500 * US_PER_MS
BUSY_US: Final = 500 * US_PER_MS  # A queue counts as busy for this long after one of its short tasks has finished.
KEYS_MAX: Final = 256

QueueAndKey = tuple[str, str | None]


class SlowKeys:
    def __init__(self) -> None:
        self._keys: dict[QueueAndKey, None] = {}  # in the order of their latest finishes
        self._busy_until: dict[str, int] = {}  # by queue

    def current(self, now_us: int) -> frozenset[QueueAndKey]:
        """Returns the slow keys. A key is left out while a queue other than its own is busy.

        The busy queue would keep the reserve full, so a slow key that waits for a free slot would never get one.
        """
        self._busy_until = {queue_id: until for queue_id, until in self._busy_until.items() if until > now_us}
        busy_queues = self._busy_until.keys()
        # The subset test holds if no queue is busy, or only the key's own.
        return frozenset((queue_id, key) for queue_id, key in self._keys if busy_queues <= {queue_id})

    def task_finished(self, queue_id: str, key: str | None, *, started_at: int, now_us: int) -> None:
        self._keys.pop((queue_id, key), None)
        if now_us - started_at < SLOW_US:
            self._busy_until[queue_id] = now_us + BUSY_US
            return
        self._keys[queue_id, key] = None
        if len(self._keys) > KEYS_MAX:
            del self._keys[next(iter(self._keys))]
