"""Corrects the counts of a queue with count parts, after a release before 1.8.0 may have made them wrong.

Such a release runs during an upgrade or after a rollback, and ignores parts. Suppose that a queue's row has 0 tasks and
a part has 1. If the older release ends that task, it cannot lower the row below zero, and the count stays at 1.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.transactions import Tx
from tasks_app.domain.limits.count_rows import Counts
from tasks_app.models import Queue
from tasks_app.models.counts import count_sql
from tasks_app.observability import telemetry
from tasks_app.states import LEASED, UNFINISHED


def correction_of(tx: Tx, queue_id: str) -> Counts:
    """Counts a queue's tasks, and returns what must be added to its stored counts to make them right.

    The stored counts are the queue's row plus its parts. One statement reads them together with the tasks, so that a
    concurrent commit cannot fall between the two.
    """
    tasks = f"SELECT COUNT(*) FROM orbit_task{tx.dialect.force_index('task_to_claim')} WHERE queue_id = %s"
    differences, params = [], []
    for column, states in zip(Counts._fields, (UNFINISHED, LEASED), strict=True):
        stored = count_sql(tx.connection, "q", "queue_id", column)
        differences.append(f"({tasks} AND state IN ({placeholders(states)})) - {stored}")
        params += [queue_id, *sorted(state.value for state in states)]
    (row,) = tx.rows(f"SELECT {', '.join(differences)} FROM orbit_queue q WHERE q.queue_id = %s", [*params, queue_id])
    return Counts(*row)


def corrected(totals: Mapping[str, Counts], corrections: Mapping[str, Counts]) -> dict[str, Counts]:
    """Returns each queue's total plus its correction, if it has one. No count goes below zero."""
    new_totals = {}
    for queue_id, total in totals.items():
        unfinished, running = total.plus(*corrections.get(queue_id, Counts()))
        new_totals[queue_id] = Counts(max(0, unfinished), max(0, running))
    return new_totals


def report_after_commit(tx: Tx, corrections: Mapping[str, Counts]) -> None:
    """Reports the queues whose counts were in fact wrong."""
    for queue_id, correction in corrections.items():
        if any(correction):
            tx.after_commit(partial(telemetry.counters_corrected, queue_id, **correction._asdict()))


def undelete_queues(queue_ids: Sequence[str]) -> None:
    """Undoes the deletion of queues that still have tasks.

    An older release takes a queue for empty, and lets it be deleted, if only the parts count its tasks.
    """
    # A deleted queue has a `max_unfinished` that refuses new tasks, so that limit is removed too.
    Queue.objects.filter(pk__in=queue_ids).exclude(deleted_at=None).update(deleted_at=None, max_unfinished=None)


def sum_queues_statement(application_id: str) -> Query:
    """Returns the statement that sets an application's counts to the sums of its queues' counts.

    No concurrent change is lost: a transaction that has yet to commit a queue's row waits for the application's row,
    and then adds its change.
    """
    sums = (
        f"{name} = (SELECT SUM(q.{name}) FROM orbit_queue q WHERE q.application_id = %s)" for name in Counts._fields
    )
    return f"UPDATE orbit_application SET {', '.join(sums)} WHERE application_id = %s", [application_id] * 3
