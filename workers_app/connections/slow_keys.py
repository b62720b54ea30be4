"""Remembers the fairness keys whose latest task on one connection was slow.

If one key's slow tasks filled a worker's reserve, they would take every slot in turn, and other keys would wait.
"""

from typing import Final

from tasks_app.instants import US_PER_MS

# A task that takes this long gains little from a reserve. If the claim started it, its wait for a slot counts too.
SLOW_US: Final = 500 * US_PER_MS
BUSY_US: Final = 500 * US_PER_MS  # A queue counts as busy for this long after one of its short tasks has finished.
KEYS_MAX: Final = 256

QueueAndKey = tuple[str, str | None]


class SlowKeys:
    def __init__(self) -> None:
        self._keys: dict[QueueAndKey, None] = {}  # in the order of their latest finishes
        self._busy_until: dict[str, int] = {}  # by queue

    def current(self, now_us: int) -> frozenset[QueueAndKey]:
        """Returns the slow keys, but none of a queue while a different queue is busy.

        A slow key's task needs a free slot. The busy queue would keep the reserve full, so the key would never get one.
        """
        self._busy_until = {queue_id: until for queue_id, until in self._busy_until.items() if until > now_us}
        busy_queues = self._busy_until.keys()
        return frozenset((queue_id, key) for queue_id, key in self._keys if busy_queues <= {queue_id})

    def task_finished(self, queue_id: str, key: str | None, *, started_at: int, now_us: int) -> None:
        self._keys.pop((queue_id, key), None)
        if now_us - started_at < SLOW_US:
            self._busy_until[queue_id] = now_us + BUSY_US
            return
        self._keys[queue_id, key] = None
        if len(self._keys) > KEYS_MAX:
            del self._keys[next(iter(self._keys))]
