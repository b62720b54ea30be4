"""Reads deliveries, and moves them between their stages.

A *stage* is a finer form of the row's `state`. Stages that share a state are told apart by a *mark*, which is a special
value in the column `outcome` or `worker`. `stages.py` lists the stages, their marks and the allowed transitions.

Several attempts and the synchronizer may compete for one delivery. So each change either locks the row, or returns
False if the row has changed since it was read.
"""

import json
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from django.db.models import QuerySet

from orbit_sdk.contrib.celery.messages import Message, as_text, has_message, reference_in
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
from orbit_sdk.contrib.celery.project import this_worker
from orbit_sdk.contrib.celery.storage import stages, statements
from orbit_sdk.contrib.celery.storage.stages import Stage, Transition, stage_of
from orbit_sdk.contrib.celery.storage.statements import read_committed
from orbit_sdk.contrib.django.outbox import clock, entries
from orbit_sdk.contrib.django.worker.atomic.databases import has_table
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.states import TaskState
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Fail

_SENT_BY = "attempt"  # the key, in a stored retry, of the attempt that sent it


@dataclass(frozen=True)
class Conclusion:
    """How a run ended. `outcome` is a result, the arguments of a `Fail`, or the reason for a cancel.

    In the state WAITING, the task runs again at `due_at`, with the message `retry` if there is one.
    """

    state: DeliveryState
    outcome: Any = None
    retry: Message | None = None
    due_at: float | None = None


def start_first(ctx: Context, reference: str) -> Delivery | None:
    """Start and return a delivery that has never run, which needs no lock. Return None for any other."""
    running = _running(ctx)
    # The row is not read first, so assert that START is allowed from every stage whose state is WAITING.
    for source in stages.WAITING:
        stages.check(Transition.START, source, stages.stage_in(running))
    as_sent = {"reference": reference, "state": DeliveryState.WAITING, "task_id": "", "has_ended": False}
    return statements.start(running, where=as_sent)


def start(ctx: Context, delivery: Delivery) -> None:
    """Give a locked delivery to this attempt, unless it has ended. Raises Fail if a later attempt has begun."""
    if int(ctx.fencing_token) < delivery.fencing_token:
        raise _superseded()
    if stages.allows(Transition.START, delivery):
        # If an earlier run has had the message, Celery must see it as redelivered.
        delivery.is_repeated = stage_of(delivery) in (*stages.STARTED, Stage.REQUEUED)
        _make_transition(Transition.START, delivery, _running(ctx))


def _running(ctx: Context) -> dict[str, object]:
    return {
        "state": DeliveryState.RUNNING,
        "task_id": ctx.task.task_id,
        "attempt": ctx.attempt,
        "fencing_token": int(ctx.fencing_token),
        "worker": this_worker().name,
        "pid": os.getpid(),
        "starts_at": time.time(),
    }


def end(delivery: Delivery, conclusion: Conclusion) -> bool:
    """Store the conclusion in the row. The object keeps its old state, so that a failed transaction can be repeated."""
    fields: dict[str, object] = {"state": conclusion.state, "outcome": as_text(conclusion.outcome)}
    if conclusion.state is DeliveryState.WAITING:
        fields["starts_at"] = conclusion.due_at or time.time()
    else:
        # Both flags outlast a replay, so that a chord counts the task once and its chain is sent once.
        fields.update(has_ended=True, has_succeeded=delivery.has_succeeded or conclusion.state is DeliveryState.SUCCESS)
    if conclusion.retry is not None:
        fields["retry"] = json.dumps({**conclusion.retry.as_payload(delivery.reference), _SENT_BY: delivery.attempt})
    # A delivery that already has a result is overruled when the synchronizer finds another final state in Orbit.
    transition = Transition.END if stages.allows(Transition.END, delivery) else Transition.OVERRULE
    return _update_row(transition, delivery, fields)


def reopen(delivery: Delivery, task_id: str) -> bool:
    """Queue the delivery for the replay `task_id`, with its original message.

    `is_urgent` and `check_at` make the synchronizer compare it with the replay at once, before its routine checks.
    """
    fresh = {"state": DeliveryState.WAITING, "attempt": 0, "fencing_token": 0, "retry": None, "outcome": None}
    return _make_transition(
        Transition.REOPEN, delivery, {**fresh, "task_id": task_id, "is_urgent": True, "check_at": 0.0}
    )


def link(delivery: Delivery, task_id: str) -> bool:
    return _make_transition(Transition.LINK, delivery, {"task_id": task_id})


def purge(locked: list[Delivery], purged_at: float | None = None) -> list[Delivery]:
    return _update_allowed(Transition.PURGE, locked, stages.purged_mark(purged_at or time.time()))


def leave_queue(locked: list[Delivery]) -> None:
    """Take canceled deliveries out of their queues' lengths at once. `end_canceled` ends them later, in batches."""
    _update_allowed(Transition.CANCEL, locked, stages.CANCELED_MARK)


def end_canceled(locked: list[Delivery], task_ids: dict[str, str]) -> None:
    """Link the deliveries of canceled tasks, and end them as REVOKED. `task_ids` is by reference."""
    revoked = {"state": DeliveryState.REVOKED.value, "outcome": as_text("revoked"), "has_ended": True}
    for delivery in locked:
        _check(Transition.LINK, delivery, {"task_id": task_ids[delivery.reference]})
        _check(Transition.END, delivery, revoked)
    statements.update_many(locked, **revoked, task_id=task_ids)


def abandon(delivery: Delivery) -> bool:
    """Record that its attempt was lost. Only one synchronizer gets True."""
    return _make_transition(Transition.ABANDON, delivery, stages.ABANDONED_MARK)


def _make_transition(transition: Transition, delivery: Delivery, fields: Mapping[str, object]) -> bool:
    is_updated = _update_row(transition, delivery, fields)
    if is_updated:
        vars(delivery).update(fields)
    return is_updated


def _update_row(transition: Transition, delivery: Delivery, fields: Mapping[str, object]) -> bool:
    _check(transition, delivery, fields)
    as_read = {name: getattr(delivery, name) for name in ("reference", "task_id", "fencing_token", "state")}
    # ABANDON changes only `worker`. Unless that is compared too, every synchronizer would succeed and report the loss.
    if transition is Transition.ABANDON:
        as_read["worker"] = delivery.worker
    return statements.update(fields, where=as_read)


def _update_allowed(transition: Transition, locked: list[Delivery], fields: Mapping[str, object]) -> list[Delivery]:
    allowed = [delivery for delivery in locked if stages.allows(transition, delivery)]
    for delivery in allowed:
        _check(transition, delivery, fields)
    return statements.update_many(allowed, **fields)


def _check(transition: Transition, delivery: Delivery, fields: Mapping[str, object]) -> None:
    stages.check(transition, stage_of(delivery), stages.stage_in({**vars(delivery), **fields}))


@contextmanager
def locked(ctx: Context, reference: str) -> Iterator[Delivery]:
    """Yield the attempt's delivery, locked in a transaction. Create a missing row. Raises Fail."""
    if not statements.exists(reference):
        _recreate(ctx, reference)
    row = Delivery.objects.filter(reference=reference)
    with read_committed():
        entries.begin_writing(row.db)  # SQLite has no row locks, so this takes its write lock.
        yield row.select_for_update().get()


def _recreate(ctx: Context, reference: str) -> None:
    """Create the missing delivery of a running task. Raises Fail if this attempt is no longer the current one.

    A task has no row if another project or an operator has submitted it, or if a restore has brought it back.
    """
    client = AttemptState(ctx).publisher.client
    task = client.get_task(ctx.task.task_id)
    # A stalled attempt can arrive here after another one has succeeded, and the synchronizer has deleted the row.
    if task.state is not TaskState.RUNNING or task.attempts != ctx.attempt:
        raise _superseded()
    # An outbox entry means that this project wrote a delivery, which is gone because the task has succeeded once. The
    # rest of its chain was sent then, and must not be sent again.
    has_succeeded = entries.find(reference) is not None
    delivery = Delivery(
        reference=reference,
        queue=client.get_queue(task.queue_id).name,
        task_id=task.task_id,
        has_ended=has_succeeded or task.replayed_from is not None,
        has_succeeded=has_succeeded,
        starts_at=time.time(),
        check_at=time.time(),
    )
    message = message_of(delivery, ctx.task.payload)
    delivery.id_digest = reference_of(message.id)
    delivery.tenant = message.tenant
    Delivery.objects.bulk_create([delivery], ignore_conflicts=True)


def _superseded() -> Fail:
    return Fail("ATTEMPT_FENCED", "a later attempt or a decision has replaced this attempt", retryable=True)


def has_ended_as(delivery: Delivery, conclusion: Conclusion) -> bool:
    """Whether this attempt's conclusion is stored. A commit can raise an error and still take effect."""
    same_attempt = {"task_id": delivery.task_id, "fencing_token": delivery.fencing_token}
    return Delivery.objects.filter(reference=delivery.reference, state=conclusion.state, **same_attempt).exists()


def conclusion_of(delivery: Delivery) -> Conclusion:
    return Conclusion(DeliveryState(delivery.state), json.loads(delivery.outcome or "null"))


def attempt_that_retried(delivery: Delivery) -> int | None:
    """Return the attempt that sent the stored retry. Workers before 1.8.0 omit it."""
    number: int | None = json.loads(delivery.retry or "{}").get(_SENT_BY)
    return number


def message_of(delivery: Delivery, payload: Any) -> Message:
    """Return the message to run next, given the payload of Orbit's task. Raises Fail if there is no valid one."""
    # The payload lacks this message if the call has joined another's task, or if it was erased or too large.
    is_in_payload = reference_in(payload) == delivery.reference and has_message(payload)
    stored: str | None
    if delivery.retry:
        stored = delivery.retry
    elif is_in_payload:
        stored = None
    elif delivery.message is not None:
        stored = delivery.message
    else:
        raise Fail("INVALID_PAYLOAD", "the message is neither in the payload nor in this project's database")
    try:
        return Message.of_payload(payload if stored is None else json.loads(stored))
    except (KeyError, TypeError, ValueError) as error:
        raise Fail("INVALID_PAYLOAD", f"the payload is not a Celery message: {error!r}") from error


def waiting() -> QuerySet[Delivery]:
    return Delivery.objects.filter(stages.IS_IN_QUEUE)


def queue_length(queue: str) -> int:
    """Count the due tasks that have not started, including those in the outbox."""
    if not has_table(entries.database(), Delivery._meta.db_table):
        return 0  # A project's system check may ask before the first `migrate`.
    return waiting().filter(queue=queue, starts_at__lte=clock.now_seconds(entries.database())).count()
