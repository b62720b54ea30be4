"""Records the ending of a task that outlives its lease.

Orbit accepts only a late success. Any other ending must reach the delivery, from which the follower resolves the task.
"""

import json
import time

from celery import Task
from celery.exceptions import TimeLimitExceeded
from django.db import Error as DatabaseError
from django.db import connections

from orbit_sdk.contrib.celery import deliveries, revocations
from orbit_sdk.contrib.celery.messages import reference_in
from orbit_sdk.contrib.celery.models import Delivery, State
from orbit_sdk.contrib.celery.options import submission_options
from orbit_sdk.contrib.celery.worker import requests
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.pooling import release_connections
from orbit_sdk.states import RetryMode
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Report

OUTAGE_SECONDS_MAX = 900.0  # for which an ending waits for the database
PROBE_SECONDS = 1.0


def is_plain(task: Task) -> bool:
    """Whether nothing would repeat or reconcile the task, so that stopping it would only destroy its work."""
    options = submission_options(task)
    is_safe = options.retry is not None and options.retry.mode == RetryMode.SAFE
    return not (is_safe or options.atomic or options.reconcile)


def outlives_lease(task: Task, ctx: Context) -> bool:
    """Orbit repeats a call by the options that it was sent with, which a deploy may have changed since."""
    return is_plain(task) and not (ctx.task.repeatable or ctx.task.exclusive)


def should_stop(task: Task, ctx: Context) -> bool:
    return ctx.cancelled and not (ctx.cancel_reason == "LEASE_LOST" and outlives_lease(task, ctx))


def wait_out_outage(ended_at: float) -> bool:
    """Return whether the database was unavailable. `ended_at` is the monotonic time at which the task ended."""
    was_unavailable = False
    while time.monotonic() < ended_at + OUTAGE_SECONDS_MAX:
        try:
            with own_statements(), connections[entries.database()].cursor() as cursor:
                cursor.execute("SELECT 1")
            break
        except DatabaseError:
            was_unavailable = True
            release_connections()
            time.sleep(PROBE_SECONDS)
    return was_unavailable


def alert_follower(ctx: Context) -> None:
    """The follower may already have found the task UNKNOWN, and no further event would bring it back."""
    if ctx.cancel_reason != "LEASE_LOST":
        return
    try:
        with own_statements():
            Delivery.objects.filter(pk=reference_in(ctx.task.payload)).update(is_urgent=True, check_at=0.0)
    except DatabaseError as error:
        ctx.log.warning("the task may stay UNKNOWN until its next routine check: %s", error)


def record_kill(task: Task, ctx: Context, report: Report) -> None:
    """After a hard time limit or `terminate`, store the ending if its report may come too late."""
    try:
        if wait_out_outage(time.monotonic()) or ctx.cancel_reason == "LEASE_LOST":
            with own_statements():
                _store_kill(task, ctx, report)
            alert_follower(ctx)
    except Exception:  # Each result backend has its own errors, and Orbit must still get the report.
        ctx.log.exception("cannot record why the task was stopped")
    finally:
        release_connections()


def _store_kill(task: Task, ctx: Context, report: Report) -> None:
    attempt = {"task_id": ctx.task.task_id, "fencing_token": int(ctx.fencing_token)}
    delivery = Delivery.objects.filter(pk=reference_in(ctx.task.payload), state=State.RUNNING, **attempt).first()
    if delivery is None:  # An operator has decided meanwhile.
        return
    request = requests.request_for(task, delivery, deliveries.message_of(delivery, ctx.task.payload))
    if report.details is not None:
        requests.fail(request, delivery, TimeLimitExceeded(json.loads(report.details)["seconds"]))
    elif (revocation := revocations.find(request.id)) is not None:
        requests.revoke(request, delivery, "terminated", revocation.signal)
