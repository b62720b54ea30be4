"""Writes the changes to the order of fairness keys that this server keeps in memory (`fairness/deferred.py`).

A queue's keys are ordered by their shares of its running tasks, and then take turns. If several servers serve the
queue, each writes those changes in batches, so that its claims need not wait for the queue's lock.
"""

import time
from functools import partial
from typing import Final

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.fairness import backlogs, deferred
from tasks_app.domain.fairness.changes import KeyChanges
from tasks_app.runtime.failure_backoff import FailureBackoff, short_lock_timeout

# The pause grows with the wait for the lock, so that more nodes write less often and leave the lock to submissions.
PAUSE_RATIO: Final = 4
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.02, 2.0


class RankWriter:
    """The periodic job that writes the batches. A queue that keeps failing is skipped for a while."""

    def __init__(self) -> None:
        self._failing_queues: FailureBackoff[str] = FailureBackoff("queue")

    def step(self) -> None:
        """Writes the batches, and lets the next ones gather."""
        began = time.monotonic()
        self.write()
        time.sleep(min(max(PAUSE_RATIO * (time.monotonic() - began), PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX))
        if deferred.unwritten.queue_ids():
            deferred.unwritten.wakeup.set()

    def write(self) -> None:
        """Writes the batch of each queue, in a transaction of its own."""
        for queue_id in deferred.unwritten.queue_ids() - self._failing_queues.skipped():
            try:
                with short_lock_timeout():
                    _write_batch(queue_id)
            except Exception as error:
                self._failing_queues.failed(queue_id, error, queue_id=queue_id)
            else:
                self._failing_queues.succeeded(queue_id)


def _write_batch(queue_id: str) -> None:
    """Stores the queue's unwritten turns and shares, and then forgets them.

    The keys' slots are counted again, because another node's count may include the batch already.
    """
    batch = deferred.unwritten.of(queue_id)
    changes = KeyChanges()
    changes.queues[queue_id].turns.extend(batch.turns)
    for key in batch.keys:
        changes.of(queue_id, key)
    run_transaction(partial(backlogs.apply, changes=changes))
    deferred.unwritten.remove(queue_id, batch)
