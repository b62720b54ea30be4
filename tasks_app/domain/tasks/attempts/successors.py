"""Finishes attempts and starts their successors in the same transaction, so that a slot waits for only one commit.

A *successor* is the reserved task that a worker names in its finish message, to take over the slot that becomes free.
"""

from collections.abc import Sequence
from dataclasses import replace

from tasks_app.domain.tasks.attempts import finishing, starting
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.rules.attempt_items import FREES_SLOT, FinishItem, Result


def finish_and_start(ledger: Ledger, items: Sequence[FinishItem], *, wait: bool) -> list[Result]:
    """Returns the result of each finish, with that of its successor's start in `next`.

    `next` is None if the attempt keeps its slot, or if the successor needs a separate `attempts.start`.
    """
    # One statement locks the finishing tasks and their successors.
    finishing_ids = {item.held.task_id for item in items}
    successors = [item.next_start for item in items if item.next_start is not None]
    batch = starting.lock_and_authorize(ledger.tx, successors, wait=wait, also_lock=finishing_ids)

    finishes = finishing.finish_all(ledger, batch.tasks, items)
    batch.free_finished_slots(ledger)  # The ended attempts no longer count towards the concurrency limits.

    results = []
    for item, finished in zip(items, finishes, strict=True):
        if item.next_start is not None and finished.answer in FREES_SLOT:
            started = starting.start_successor(ledger, batch, item.next_start)
            results.append(replace(finished, next=started))
        else:
            results.append(finished)
    return results
