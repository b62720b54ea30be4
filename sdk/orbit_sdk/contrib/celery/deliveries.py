"""Changes the state of a `Delivery`. Its row lets one attempt, or one decision, tell Celery the outcome."""

import enum
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from django.db.models import QuerySet

from orbit_sdk.contrib.celery import bulk, statements
from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.contrib.celery.isolation import read_committed
from orbit_sdk.contrib.celery.messages import Message, as_text, has_message, reference_in
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, State
from orbit_sdk.contrib.django.atomic.databases import has_table
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.states import TaskState
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.outcomes import Fail

REQUEUED = "requeued"  # the outcome of `Reject(requeue=True)`
_SENT_BY = "attempt"  # the key, in a stored retry, of the attempt that sent it
_PURGED_AT = "purged_at"  # the only key in the outcome of a waiting delivery that must not start
_PURGED = f'{{"{_PURGED_AT}"'  # how that outcome begins


class Step(enum.Enum):
    START = enum.auto()  # An attempt begins, perhaps after one that was lost.
    END = enum.auto()  # The task ends, or waits for its next run.
    OVERRULE = enum.auto()  # Orbit's final state differs from what Celery was told.
    REOPEN = enum.auto()  # The task is replayed.
    LINK = enum.auto()  # The follower learns the task's ID before any attempt does.
    PURGE = enum.auto()  # The task leaves its queue before Orbit has the cancel.
    ABANDON = enum.auto()  # The attempt was lost, and the task waits for a decision.


_RESULTS = (State.SUCCESS, State.FAILURE, State.REVOKED)
# For each step, the states in which it may happen, and those to which it may lead.
TRANSITIONS: dict[Step, tuple[tuple[State, ...], tuple[State, ...]]] = {
    Step.START: (UNFINISHED, (State.RUNNING,)),
    Step.END: (UNFINISHED, (*_RESULTS, State.IGNORED, State.MOVED, State.WAITING)),
    Step.OVERRULE: (_RESULTS, (*_RESULTS, State.IGNORED)),
    Step.REOPEN: (tuple(State), (State.WAITING,)),
    Step.LINK: ((State.WAITING,), (State.WAITING,)),
    Step.PURGE: ((State.WAITING,), (State.WAITING,)),
    Step.ABANDON: ((State.RUNNING,), (State.RUNNING,)),
}


@dataclass(frozen=True)
class Ending:
    """How a run ended. `outcome` is a result, the arguments of a `Fail`, or the reason for a cancel.

    In the state WAITING, the task runs again at `due_at`, with the message `retry` if there is one.
    """

    state: State
    outcome: Any = None
    retry: Message | None = None
    due_at: float | None = None


def start_first(ctx: Context, reference: str) -> Delivery | None:
    """START for a delivery that is still as it was sent, which needs no lock. Return None for any other."""
    as_sent = {"reference": reference, "state": State.WAITING, "task_id": "", "has_ended": False}
    return statements.claim(_running(ctx), where=as_sent)


def start(ctx: Context, delivery: Delivery) -> None:
    """Give a locked delivery to this attempt, unless it has ended. Raises Fail if a later attempt has begun."""
    if int(ctx.fencing_token) < delivery.fencing_token:
        raise _superseded()
    if delivery.state in UNFINISHED:
        delivery.is_repeated = delivery.state == State.RUNNING or ending_of(delivery).outcome == REQUEUED
        _take(Step.START, delivery, _running(ctx))


def _running(ctx: Context) -> dict[str, object]:
    return {
        "state": State.RUNNING,
        "task_id": ctx.task.task_id,
        "attempt": ctx.attempt,
        "fencing_token": int(ctx.fencing_token),
        "worker": this_worker().name,
        "pid": os.getpid(),
        "starts_at": time.time(),
    }


def end(delivery: Delivery, ending: Ending) -> bool:
    """The object keeps its state, so that the caller can try again if its transaction fails."""
    fields: dict[str, object] = {"state": ending.state, "outcome": as_text(ending.outcome)}
    if ending.state is State.WAITING:
        fields["starts_at"] = ending.due_at or time.time()
    else:
        fields.update(has_ended=True, has_succeeded=delivery.has_succeeded or ending.state is State.SUCCESS)
    if ending.retry is not None:
        fields["retry"] = json.dumps({**ending.retry.as_payload(delivery.reference), _SENT_BY: delivery.attempt})
    return _update_row(Step.END if delivery.state in UNFINISHED else Step.OVERRULE, delivery, fields)


def reopen(delivery: Delivery, task_id: str) -> bool:
    """A replay starts with the original message."""
    fresh = {"state": State.WAITING, "attempt": 0, "fencing_token": 0, "retry": None, "outcome": None}
    return _take(Step.REOPEN, delivery, {**fresh, "task_id": task_id, "is_urgent": True, "check_at": 0.0})


def link(delivery: Delivery, task_id: str) -> bool:
    return _take(Step.LINK, delivery, {"state": State.WAITING, "task_id": task_id})


def purge(locked: list[Delivery]) -> list[Delivery]:
    """PURGE for those that are still in their queues, which it returns."""
    return bulk.update(_in_queue(locked), outcome=as_text({_PURGED_AT: time.time()}))


def leave_queue(locked: list[Delivery]) -> None:
    """PURGE for tasks that Orbit has canceled. It records no time, because no attempt has to be prevented."""
    bulk.update(_in_queue(locked), outcome=as_text({_PURGED_AT: None}))


def _in_queue(found: list[Delivery]) -> list[Delivery]:
    return [one for one in found if one.state == State.WAITING and not (one.outcome or "").startswith(_PURGED)]


def end_canceled(locked: list[Delivery], task_ids: dict[str, str]) -> None:
    """LINK and END for waiting deliveries. `task_ids` is by reference."""
    bulk.update(locked, state=State.REVOKED.value, outcome=as_text("revoked"), has_ended=True, task_id=task_ids)


def purged_at(delivery: Delivery) -> float | None:
    outcome = ending_of(delivery).outcome
    return outcome.get(_PURGED_AT) if isinstance(outcome, dict) else None


def abandon(delivery: Delivery) -> bool:
    return _take(Step.ABANDON, delivery, {"state": State.RUNNING, "worker": ""})


def _take(step: Step, delivery: Delivery, fields: dict[str, object]) -> bool:
    if is_taken := _update_row(step, delivery, fields):
        vars(delivery).update(fields)
    return is_taken


def _update_row(step: Step, delivery: Delivery, fields: dict[str, object]) -> bool:
    """Return False if someone else has taken a step since the row was read."""
    sources, targets = TRANSITIONS[step]
    if delivery.state not in sources or fields["state"] not in targets:
        raise RuntimeError(f"{step.name} cannot take a delivery from {delivery.state} to {fields['state']}")
    same = {name: getattr(delivery, name) for name in ("reference", "task_id", "fencing_token", "state")}
    if step is Step.ABANDON:  # It changes none of those, and only one follower may report the loss.
        same["worker"] = delivery.worker
    return statements.update(Delivery, fields, where=same)


@contextmanager
def locked(ctx: Context, reference: str) -> Iterator[Delivery]:
    """Hold the attempt's delivery in a transaction. Raises Fail."""
    if statements.find(Delivery, reference) is None:
        _recreate(ctx, reference)
    row = Delivery.objects.filter(reference=reference)
    with read_committed():
        entries.begin_writing(row.db)
        yield row.select_for_update().get()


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


def has_ended_as(delivery: Delivery, ending: Ending) -> bool:
    """After a commit that raised an error, whether it took effect."""
    same_attempt = {"task_id": delivery.task_id, "fencing_token": delivery.fencing_token}
    return Delivery.objects.filter(reference=delivery.reference, state=ending.state, **same_attempt).exists()


def ending_of(delivery: Delivery) -> Ending:
    return Ending(State(delivery.state), json.loads(delivery.outcome or "null"))


def attempt_that_retried(delivery: Delivery) -> int | None:
    """None if there is no retry, or a worker before 1.8.0 has sent it."""
    number: int | None = json.loads(delivery.retry or "{}").get(_SENT_BY)
    return number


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


def waiting() -> QuerySet[Delivery]:
    return Delivery.objects.filter(state=State.WAITING).exclude(outcome__startswith=_PURGED)


def queue_length(queue: str) -> int:
    """The number of tasks that are due and have not started, including those in the outbox."""
    if not has_table(entries.database(), Delivery._meta.db_table):
        return 0  # A project's system check may ask before the first `migrate`.
    return waiting().filter(queue=queue, starts_at__lte=time.time()).count()
