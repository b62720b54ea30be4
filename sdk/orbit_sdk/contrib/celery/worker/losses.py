"""Decides what the worker reports for a Celery task whose child process has reported nothing.

If the delivery shows that the function was not running, the task can simply run again. Otherwise, its options decide.
"""

from datetime import UTC, datetime, timedelta

from celery import Celery
from django.db import Error as DatabaseError

from orbit_sdk.contrib.celery import deliveries, stages
from orbit_sdk.contrib.celery.isolation import read_committed
from orbit_sdk.contrib.celery.messages import reference_in
from orbit_sdk.contrib.celery.models import Delivery, State
from orbit_sdk.contrib.celery.options import submission_options
from orbit_sdk.contrib.celery.worker.late_endings import is_plain
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.encoding.instants import format_instant
from orbit_sdk.states import RetryMode
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.handling.atomic import postponed
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Report, Suspended, failure, report_of_exception
from orbit_sdk.worker.running.pool import Loss, report_of_loss
from orbit_sdk.worker.session.attempts import Attempt


def report(
    app: Celery, attempt: Attempt, ctx: Context, loss: Loss, message: str, *, fails_plain_tasks: bool
) -> Report | None:
    """Return the report for an attempt whose child is lost, or None to let its lease expire.

    With `fails_plain_tasks`, a plain task whose child has died fails, as it does in Celery.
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
    # A statement or a request of the killed child may still be running elsewhere, so it gets as long as a lost lease
    # would give it. A wait would free the key of an `exclusive` task meanwhile.
    if was_running and repeats_after_shutdown and not ctx.task.exclusive:
        _requeue(ctx)
        ctx.log.warning("%s; trying again in %d s", message, attempt.lease_seconds)
        until = datetime.now(UTC) + timedelta(seconds=attempt.lease_seconds)
        wait = Suspended({"until": format_instant(until)}, is_postponed=True)
        return report_of_exception(wait, asked_to_stop=False, with_traceback=False)
    if not was_running:
        short_wait = postponed(ctx, message)
        return report_of_exception(short_wait, asked_to_stop=False, with_traceback=False)
    fails_on_death = fails_plain_tasks and is_plain(app.tasks[ctx.task.handler])
    # If the lease is already lost, the child's death is taken to be a consequence of that.
    if loss is Loss.DIED and fails_on_death and ctx.cancel_reason != "LEASE_LOST":
        return failure("WORKER_LOST", f"{message}. The task may have taken effect", retryable=True)
    return report_of_loss(ctx, loss, message)


def _requeue(ctx: Context) -> None:
    """Make the task count in its queue's length again, so that an autoscaler sees that a worker is needed."""
    attempt = {"task_id": ctx.task.task_id, "fencing_token": int(ctx.fencing_token)}
    running = Delivery(reference=reference_in(ctx.task.payload), state=State.RUNNING, **attempt)
    try:
        with own_statements():
            deliveries.end(running, deliveries.Ending(State.WAITING, stages.REQUEUED_OUTCOME))
    except DatabaseError as error:
        ctx.log.warning("cannot record that the task waits again: %s", error)
    finally:
        release_connections()


def _was_running(ctx: Context) -> bool:
    """If not, the task has not begun, or has stored an outcome that the next attempt reports without running it."""
    row = Delivery.objects.filter(reference=reference_in(ctx.task.payload))
    try:
        with own_statements(), read_committed():
            # The lock waits for a commit that the child sent before it died.
            entries.begin_writing(row.db)
            columns = row.select_for_update().values_list("state", "task_id", "fencing_token").first()
    finally:
        release_connections()
    return columns == (State.RUNNING, ctx.task.task_id, int(ctx.fencing_token))
