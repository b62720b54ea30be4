"""Rechecks the sequences that could not advance, and the resource keys whose free permit could not be passed on.

Each task of a sequence has a *place*, a row that gives its order. A sequence cannot advance if its next task was locked
when its head ended, or if the head's code was still running, so that it kept its place.
"""

from functools import partial

from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import rows
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.sequences.sequences import KEEPS_PLACE_SQL, recheck_expected
from tasks_app.models import ResourceKey, TaskSequence
from tasks_app.runtime.failure_backoff import FailureBackoff, short_lock_timeout

_PLACES_CHECKED = 500
_failing: FailureBackoff[str] = FailureBackoff("sequence")

RECHECK_BATCH = 50

_failing_keys: FailureBackoff[int] = FailureBackoff("resource_key")


def recheck_sequences() -> int:
    recheck_expected.clear()
    with reading() as tx:
        if not tx.has_due("orbit_sequence", "recheck_at"):
            return 0
        due = TaskSequence.objects.filter(recheck_at__lte=tx.now_us).exclude(pk__in=_failing.skipped())
    sequence_ids = list(due.order_by("recheck_at").values_list("pk", flat=True)[:RECHECK_BATCH])
    for sequence_id in sequence_ids:
        try:
            with short_lock_timeout():
                run_transaction(partial(_recheck, sequence_id=sequence_id))
        except Exception as error:
            _failing.failed(sequence_id, error, sequence_id=sequence_id)
        else:
            _failing.succeeded(sequence_id)
    return len(sequence_ids)


def _recheck(tx: Tx, sequence_id: str) -> None:
    """Removes the places that their tasks no longer need. The ledger's flush then wakes the sequence's head."""
    abandoned = tx.rows(
        "SELECT p.task_id FROM (SELECT task_id FROM orbit_sequence_place WHERE sequence_id = %s ORDER BY position"
        f" LIMIT {_PLACES_CHECKED}) p LEFT JOIN orbit_task t ON t.task_id = p.task_id WHERE NOT {KEEPS_PLACE_SQL}",
        [sequence_id],
    )
    ledger = Ledger(tx)
    ledger.sequences.sequence_ids.add(sequence_id)
    ledger.sequences.rechecked.add(sequence_id)
    ledger.sequences.leaving.update(task_id for (task_id,) in abandoned)
    ledger.sequences.tasks.update(rows.lock(tx, ledger.sequences.leaving))
    ledger.flush()


def recheck_resource_keys() -> int:
    skipped = _failing_keys.skipped()
    with reading() as tx:
        if not tx.has_due("orbit_resource_key", "recheck_at"):
            return 0
        due = ResourceKey.objects.filter(recheck_at__lte=tx.now_us).order_by("recheck_at")
    due_refs = due.values_list("pk", flat=True)[: RECHECK_BATCH + len(skipped)]
    refs = [ref for ref in due_refs if ref not in skipped]
    for ref in refs:
        try:
            with short_lock_timeout():
                run_transaction(partial(backlogs.recheck_resource_waiters, resource_ref=ref))
        except Exception as error:
            _failing_keys.failed(ref, error, resource_ref=ref)
        else:
            _failing_keys.succeeded(ref)
    return len(refs)
