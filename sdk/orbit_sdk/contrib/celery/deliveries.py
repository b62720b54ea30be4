"""Changes the state of a `Delivery`. Its row lets one attempt, or one decision, tell Celery the outcome."""

import json
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.db import connections, transaction

from orbit_sdk.contrib.celery import statements
from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.contrib.celery.messages import Message, as_text, has_message, reference_in
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, State
from orbit_sdk.contrib.django.atomic.databases import has_table
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.states import TaskState
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Fail

REQUEUED = "requeued"  # the outcome of `Reject(requeue=True)`


@dataclass(frozen=True)
class Ending:
    """How a run ended. `outcome` is a result, the arguments of a `Fail`, or the reason for a cancel.

    In the state WAITING, the task runs again at `due_at`, with the message `retry` if there is one.
    """

    state: State
    outcome: Any = None
    retry: Message | None = None
    due_at: float | None = None


def begin(ctx: Context, reference: str, on_reopen: Callable[[Delivery], None]) -> Delivery:
    """Give the delivery to this attempt, unless an earlier one has ended it. Raises Fail if a later one has begun."""
    task_id, token = ctx.task.task_id, int(ctx.fencing_token)
    running = {
        "state": State.RUNNING,
        "task_id": task_id,
        "attempt": ctx.attempt,
        "fencing_token": token,
        "worker": this_worker().name,
        "pid": os.getpid(),
        "starts_at": time.time(),
    }
    delivery = statements.find(Delivery, reference)
    if delivery is None:
        _recreate(ctx, reference)
    elif not delivery.task_id and not delivery.has_ended and change(delivery, **running):
        return delivery  # The first attempt needs no transaction.
    row = Delivery.objects.filter(reference=reference)
    with transaction.atomic(using=row.db):
        entries.begin_writing(row.db)
        delivery = row.select_for_update().get()
        if delivery.task_id != task_id and (delivery.task_id or delivery.has_ended):
            reopen(delivery, task_id, on_reopen)
        if token < delivery.fencing_token:
            raise _superseded()
        if delivery.state in UNFINISHED:
            delivery.is_repeated = delivery.state == State.RUNNING or ending_of(delivery).outcome == REQUEUED
            change(delivery, **running)
    return delivery


def _recreate(ctx: Context, reference: str) -> None:
    """For a task that another project or an operator has submitted, or that a restore has brought back."""
    client = AttemptState(ctx).publisher.client
    task = client.get_task(ctx.task.task_id)
    if task.state is not TaskState.RUNNING or task.attempts != ctx.attempt:  # The row was deleted after a success.
        raise _superseded()
    has_succeeded = entries.find(reference) is not None  # This project sent it, so it had a row.
    delivery = Delivery(
        reference=reference,
        queue=client.get_queue(task.queue_id).name,
        task_id=task.task_id,
        has_ended=has_succeeded or task.replayed_from is not None,
        has_succeeded=has_succeeded,
        starts_at=time.time(),
        check_at=time.time(),
    )
    delivery.id_digest = reference_of(message_of(delivery, ctx.task.payload).id)
    Delivery.objects.bulk_create([delivery], ignore_conflicts=True)


def _superseded() -> Fail:
    return Fail("ATTEMPT_FENCED", "a later attempt or a decision has replaced this attempt", retryable=True)


def reopen(delivery: Delivery, task_id: str, on_reopen: Callable[[Delivery], None]) -> None:
    """Give the delivery to a replay, which starts with the original message."""
    fresh = {"state": State.WAITING, "attempt": 0, "fencing_token": 0, "retry": None, "outcome": None}
    with transaction.atomic(using=entries.database()):
        if change(delivery, task_id=task_id, is_urgent=True, check_at=0.0, **fresh):
            on_reopen(delivery)


def end(delivery: Delivery, ending: Ending, tell_celery: Callable[[], object] = lambda: None) -> bool:
    """Commit `ending` together with the writes of `tell_celery`. Do neither if the delivery has changed."""
    fields: dict[str, object] = {"state": ending.state, "outcome": as_text(ending.outcome)}
    if ending.state is State.WAITING:
        fields["starts_at"] = ending.due_at or time.time()
    else:
        fields.update(has_ended=True, has_succeeded=delivery.has_succeeded or ending.state is State.SUCCESS)
    if ending.retry is not None:
        fields["retry"] = json.dumps(ending.retry.as_payload(delivery.reference))
    alias = entries.database()
    with transaction.atomic(using=alias):
        if not _update_unchanged(delivery, fields):
            return False
        tell_celery()
        connections[alias].validate_no_broken_transaction()  # Celery catches some errors.
    return True


def has_ended_as(delivery: Delivery, ending: Ending) -> bool:
    """After a commit that raised an error, whether it took effect."""
    same_attempt = {"task_id": delivery.task_id, "fencing_token": delivery.fencing_token}
    return Delivery.objects.filter(reference=delivery.reference, state=ending.state, **same_attempt).exists()


def change(delivery: Delivery, **fields: object) -> bool:
    """Update the row and the object, unless someone else has changed the row."""
    if not _update_unchanged(delivery, fields):
        return False
    vars(delivery).update(fields)
    return True


def _update_unchanged(delivery: Delivery, fields: dict[str, object]) -> bool:
    same = {name: getattr(delivery, name) for name in ("reference", "task_id", "fencing_token", "state")}
    return statements.update(Delivery, fields, where=same)


def ending_of(delivery: Delivery) -> Ending:
    return Ending(State(delivery.state), json.loads(delivery.outcome or "null"))


def message_of(delivery: Delivery, payload: Any) -> Message:
    """The message to run next. `payload` is that of the task. Raises Fail."""
    # A call that has joined a unique task is not in that task's payload.
    is_in_payload = reference_in(payload) == delivery.reference and has_message(payload)
    stored = delivery.retry or (None if is_in_payload else delivery.message)
    if stored is None and not is_in_payload:
        raise Fail("INVALID_PAYLOAD", "the message is neither in the payload nor in this project's database")
    try:
        return Message.of_payload(payload if stored is None else json.loads(stored))
    except (KeyError, TypeError, ValueError) as error:
        raise Fail("INVALID_PAYLOAD", f"the payload is not a Celery message: {error!r}") from error


def queue_length(queue: str) -> int:
    """The number of tasks that are due and have not started, including those in the outbox."""
    if not has_table(entries.database(), Delivery._meta.db_table):
        return 0  # A project's system check may ask before the first `migrate`.
    return Delivery.objects.filter(state=State.WAITING, queue=queue, starts_at__lte=time.time()).count()
