"""Decides what the worker reports for a Celery task whose child process has reported nothing.

The child may have failed to start, died, or been killed by a shutdown. The task's `Delivery` shows how far it had come.

Those three cases are the `Loss` values NOT_STARTED, DIED and INTERRUPTED. The cancel reason LEASE_LOST is about
something else: the worker has lost the attempt's lease. WORKER_LOST is the error code of a task whose child has died.
"""

from celery import Celery
from django.db import Error as DatabaseError

from orbit_sdk.contrib.celery import deliveries, stages
from orbit_sdk.contrib.celery.isolation import read_committed
from orbit_sdk.contrib.celery.messages import reference_in
from orbit_sdk.contrib.celery.models import Delivery, State
from orbit_sdk.contrib.celery.options import submission_options
from orbit_sdk.contrib.celery.worker.late_endings import is_plain
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.pooling import release_connections
from orbit_sdk.states import RetryMode
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.handling.atomic import postponed
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Report, failure, report_of_exception
from orbit_sdk.worker.running.pool import Loss, report_of_loss


def report(app: Celery, ctx: Context, loss: Loss, message: str, *, fails_plain_tasks: bool) -> Report | None:
    """Return the report for an attempt whose child is lost, or None to let its lease expire.

    The task is postponed if it was not running, or if a shutdown interrupted it and it is safe to repeat. A *plain*
    task has no safe retry policy, no `atomic` and no `reconcile`. With `fails_plain_tasks`, it fails when its child
    dies, as it does in Celery. Any other loss is reported as for a task of Orbit's own.
    """
    try:
        was_running = loss is not Loss.NOT_STARTED and _was_running(ctx)
    except DatabaseError as error:
        ctx.log.warning("cannot read how far the task had come: %s", error)
        return report_of_loss(ctx, loss, message)
    options = submission_options(app.tasks[ctx.task.handler])
    is_safe = options.retry is not None and options.retry.mode == RetryMode.SAFE
    may_repeat = is_safe or (options.atomic and options.retry is None)
    repeats_after_shutdown = loss is Loss.INTERRUPTED and may_repeat and options.reconcile is None
    if not was_running or repeats_after_shutdown:
        if was_running:
            _requeue(ctx)
        # This report makes the task wait and run again.
        return report_of_exception(postponed(ctx, message), asked_to_stop=False, with_traceback=False)
    fails_on_death = fails_plain_tasks and is_plain(app.tasks[ctx.task.handler])
    if loss is Loss.DIED and fails_on_death and ctx.cancel_reason != "LEASE_LOST":
        return failure("WORKER_LOST", f"{message}. The task may have taken effect", retryable=True)
    return report_of_loss(ctx, loss, message)


def _requeue(ctx: Context) -> None:
    """Mark the delivery as waiting again.

    Its queue's length then counts it, from which an autoscaler learns that it needs a worker.
    """
    attempt = {"task_id": ctx.task.task_id, "fencing_token": int(ctx.fencing_token)}
    # This unsaved object describes the row as it should be. `end` changes the row only if it matches.
    running = Delivery(reference=reference_in(ctx.task.payload), state=State.RUNNING, **attempt)
    try:
        with own_statements():
            deliveries.end(running, deliveries.Ending(State.WAITING, stages.REQUEUED_OUTCOME))
    except DatabaseError as error:
        ctx.log.warning("cannot record that the task waits again: %s", error)
    finally:
        release_connections()


def _was_running(ctx: Context) -> bool:
    """Return whether the delivery is RUNNING under this attempt.

    If not, the task has either not begun, or has already stored its outcome in the delivery. In the second case, the
    next attempt reports that outcome without running the task.
    """
    row = Delivery.objects.filter(reference=reference_in(ctx.task.payload))
    try:
        with own_statements(), read_committed():
            # This takes SQLite's write lock, and `select_for_update` locks the row elsewhere. Either waits for a commit
            # that the child sent before it died.
            entries.begin_writing(row.db)
            found = row.select_for_update().values_list("state", "task_id", "fencing_token").first()
    finally:
        release_connections()
    return found == (State.RUNNING, ctx.task.task_id, int(ctx.fencing_token))
