"""Handles a task whose lease is lost while it runs, or whose child process has reported nothing.

A plain task keeps running after its lease is lost, because stopping it would only destroy its work. Orbit then makes
the task UNKNOWN, and accepts only a success as a late report. Any other conclusion must be stored in the delivery,
where the synchronizer reads it.

After the loss of a child process, the delivery is read. If it shows that the function was not running, the task can
simply run again. Otherwise, its options decide.
"""

import json
import time
from datetime import UTC, datetime, timedelta

from celery import Celery, Task
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request
from django.db import Error as DatabaseError

from orbit_sdk.contrib.celery.connections import ping
from orbit_sdk.contrib.celery.messages import reference_in
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
from orbit_sdk.contrib.celery.options import has_safe_policy, retries_after_loss, submission_options
from orbit_sdk.contrib.celery.storage import deliveries, revocations, stages
from orbit_sdk.contrib.celery.storage.statements import read_committed
from orbit_sdk.contrib.celery.worker import requests
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.handling.atomic import postponed
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Report, Suspended, failure, report_of_exception
from orbit_sdk.worker.running.pool import Loss, report_of_loss
from orbit_sdk.worker.session.attempts import Attempt

OUTAGE_SECONDS_MAX = 900.0  # for which a conclusion waits for the database
PROBE_SECONDS = 1.0


def is_plain(task: Task) -> bool:
    options = submission_options(task)
    return not (has_safe_policy(options) or options.atomic or options.reconcile)


def outlives_lease(task: Task, ctx: Context) -> bool:
    """Return whether this attempt may go on without its lease.

    The call's own flags count too, because a deploy may have changed the task's options since it was sent.
    """
    # After a lost lease, Orbit may run a `repeatable` call again, or give the key of an `exclusive` one, such as its
    # resource key, to another task.
    return is_plain(task) and not (ctx.task.repeatable or ctx.task.exclusive)


def should_stop(task: Task, ctx: Context) -> bool:
    return ctx.cancelled and not (ctx.cancel_reason == "LEASE_LOST" and outlives_lease(task, ctx))


def wait_out_outage(ended_at: float) -> bool:
    """Wait until the database answers, and return whether it was unavailable. `ended_at` is a monotonic time."""
    was_unavailable = False
    while time.monotonic() < ended_at + OUTAGE_SECONDS_MAX:
        try:
            with own_statements():
                ping()
            break
        except DatabaseError:
            was_unavailable = True
            release_connections()
            time.sleep(PROBE_SECONDS)
    return was_unavailable


def alert_synchronizer(ctx: Context) -> None:
    """Make the synchronizer check the delivery at once, if the attempt has lost its lease.

    The synchronizer may have seen the task become UNKNOWN before the conclusion was stored. Storing it changes nothing
    in Orbit, so the synchronizer would not look again until its next routine check.
    """
    if ctx.cancel_reason != "LEASE_LOST":
        return
    try:
        with own_statements():
            Delivery.objects.filter(pk=reference_in(ctx.task.payload)).update(is_urgent=True, check_at=0.0)
    except DatabaseError as error:
        ctx.log.warning("the task may stay UNKNOWN until its next routine check: %s", error)


def record_kill(task: Task, ctx: Context, report: Report) -> None:
    """Store the conclusion of a task that a hard time limit or `terminate` has killed, if its report may come too late.

    After a database outage or a lost lease, the task may already be UNKNOWN, and Orbit would refuse the report.
    """
    try:
        had_outage = wait_out_outage(ended_at=time.monotonic())
        if had_outage or ctx.cancel_reason == "LEASE_LOST":
            with own_statements():
                _store_kill(task, ctx, report)
            alert_synchronizer(ctx)
    except Exception:  # Each result backend has its own errors, and Orbit must still get the report.
        ctx.log.exception("cannot record why the task was stopped")
    finally:
        release_connections()


def _store_kill(task: Task, ctx: Context, report: Report) -> None:
    attempt = {"task_id": ctx.task.task_id, "fencing_token": int(ctx.fencing_token)}
    delivery = Delivery.objects.filter(
        pk=reference_in(ctx.task.payload), state=DeliveryState.RUNNING, **attempt
    ).first()
    if delivery is None:  # An operator has decided meanwhile.
        return
    request = requests.request_for(task, delivery, deliveries.message_of(delivery, ctx.task.payload))
    if report.details is not None:  # Only the report of a time limit has details.
        requests.fail(request, delivery, TimeLimitExceeded(json.loads(report.details)["seconds"]))
    elif (revocation := revocations.find(request.id, delivery.tenant)) is not None:
        requests.revoke(request, delivery, "terminated", revocation.signal)


def loss_report(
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
    task = app.tasks[ctx.task.handler]
    options = submission_options(task)
    # An atomic task is safe to repeat, unless its own `retry` policy says otherwise.
    may_repeat = has_safe_policy(options) or (options.atomic and options.retry is None)
    runs_once = retries_after_loss(task) == 0 and not task.acks_late
    repeats_after_shutdown = loss is Loss.INTERRUPTED and may_repeat and options.reconcile is None and not runs_once
    # The worker killed the child at the end of a drain, and the task can run again. The child's last statement may
    # still be running, so the task first waits for one lease period. An `exclusive` task cannot wait, because that
    # would free its key.
    if was_running and repeats_after_shutdown and not ctx.task.exclusive:
        _requeue(ctx)
        ctx.log.warning("%s; trying again in %d s", message, attempt.lease_seconds)
        until = datetime.now(UTC) + timedelta(seconds=attempt.lease_seconds)
        wait = Suspended({"until": format_instant(until)}, is_postponed=True)
        return report_of_exception(wait, asked_to_stop=False, with_traceback=False)
    if not was_running:
        short_wait = postponed(ctx, message)
        return report_of_exception(short_wait, asked_to_stop=False, with_traceback=False)
    fails_on_death = fails_plain_tasks and is_plain(task)
    # After a lost lease, the child's death is only a consequence.
    if loss is Loss.DIED and fails_on_death and ctx.cancel_reason != "LEASE_LOST":
        return failure("WORKER_LOST", f"{message}. The task may have taken effect", retryable=True)
    return report_of_loss(ctx, loss, message)


def fail_after_last_retry(ctx: Context, request: Request, delivery: Delivery) -> deliveries.Conclusion | None:
    """Fail a task that has lost its worker, if `retry_on_worker_lost` allows it no further run.

    Its retry policy cannot express that limit, because the task's own retries count towards it too.
    """
    retries_max = retries_after_loss(request.task) if delivery.is_repeated else None
    if retries_max is None:
        return None
    attempts = AttemptState(ctx).publisher.client.task_attempts(ctx.task.task_id)
    losses = [attempt for attempt in attempts if attempt.state == "LOST"]
    if request.task.acks_late:  # If the whole worker is lost, a broker delivers such a task again, which is no retry.
        losses = [loss for loss in losses if loss.error and (loss.error.cause or loss.error).code == "PROCESS_DIED"]
    if not losses or (request.request_dict.get("retries") or 0) + len(losses) <= retries_max:
        return None
    error = WorkerLostError("the task has lost its worker, and max_retries is used up. It may have taken effect")
    requests.fail(request, delivery, error)
    return requests.failure_of(error)


def _requeue(ctx: Context) -> None:
    """Make the task count in its queue's length again, so that an autoscaler sees that a worker is needed."""
    attempt = {"task_id": ctx.task.task_id, "fencing_token": int(ctx.fencing_token)}
    running = Delivery(reference=reference_in(ctx.task.payload), state=DeliveryState.RUNNING, **attempt)
    try:
        with own_statements():
            deliveries.end(running, deliveries.Conclusion(DeliveryState.WAITING, stages.REQUEUED_OUTCOME))
    except DatabaseError as error:
        ctx.log.warning("cannot record that the task waits again: %s", error)
    finally:
        release_connections()


def _was_running(ctx: Context) -> bool:
    """Return whether the function was running. If not, it has not begun, or has stored its outcome."""
    row = Delivery.objects.filter(reference=reference_in(ctx.task.payload))
    try:
        with own_statements(), read_committed():
            # The lock waits for a commit that the child sent before it died.
            entries.begin_writing(row.db)
            columns = row.select_for_update().values_list("state", "task_id", "fencing_token").first()
    finally:
        release_connections()
    return columns == (DeliveryState.RUNNING, ctx.task.task_id, int(ctx.fencing_token))
