"""Writes the changes to the order of fairness keys that this server keeps in memory (`fairness/deferred.py`)."""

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
    def __init__(self) -> None:
        self._failing_queues: FailureBackoff[str] = FailureBackoff("queue")

    def step(self) -> None:
        """Sleeps after a write, so that further changes gather."""
        began = time.monotonic()
        self.write()
        pause_seconds = PAUSE_RATIO * (time.monotonic() - began)
        time.sleep(min(max(pause_seconds, PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX))
        if deferred.unwritten.queue_ids():
            deferred.unwritten.wakeup.set()

    def write(self) -> None:
        for queue_id in deferred.unwritten.queue_ids() - self._failing_queues.skipped():
            try:
                with short_lock_timeout():  # One locked queue must not delay the others.
                    _write_batch(queue_id)
            except Exception as error:
                self._failing_queues.failed(queue_id, error, queue_id=queue_id)
            else:
                self._failing_queues.succeeded(queue_id)


def _write_batch(queue_id: str) -> None:
    """Writes the turns, and counts each key's slots anew.

    Adding this server's differences instead would count them twice if another server had recounted meanwhile.
    """
    batch = deferred.unwritten.of(queue_id)
    changes = KeyChanges()
    changes.queues[queue_id].turns.extend(batch.turns)
    for key in batch.keys:
        changes.of(queue_id, key)  # This marks the key as changed, so that `backlogs.apply` recounts its slots.
    run_transaction(partial(backlogs.apply, changes=changes))
    deferred.unwritten.remove(queue_id, batch)
