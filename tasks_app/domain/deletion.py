"""Deletes plans and queues. Their rows stay, because history refers to them (docs/internals/decisions/history.md).

Both deletions lock the namespace first. So does every change that sets which queue a plan submits to, and so no plan
can begin to use a queue while it is being deleted.
"""

from collections.abc import Callable, Iterator

from django.db.models import F

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.records import stopped
from tasks_app.domain.limits import count_parts
from tasks_app.domain.plans import plans, syncing
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.errors import FailedPrecondition
from tasks_app.models import Plan, PlanVersion, Queue, Task
from tasks_app.states import Action


def delete_plan(
    principal: Principal,
    plan_id: str,
    *,
    actor: Actor,
    reason: str | None = None,
    first: Callable[[Tx], None] = lambda tx: None,
) -> None:
    """Stops a plan permanently and frees its name. Idempotent.

    `first` runs in the transaction before any lock, and prevents the deletion if it raises.
    """

    def run(tx: Tx) -> None:
        caller = authorize(tx, principal, Action.PLANS_MANAGE)
        first(tx)
        plans.lock_namespace(caller.namespace_id)
        plan, _ = plans.find(caller, plan_id)
        if plan.deleted_at is not None:
            return
        # The first read took no lock, because a locking `find` raises NotFound for a deleted plan.
        plan, _ = plans.find(caller, plan_id, lock=True)
        if _is_declared_by_running_worker(tx, plan):
            message = (
                "a running worker declares the plan; remove it from the code, or stop the workers and wait a minute"
            )
            raise FailedPrecondition.about("plan_id", "is declared by a running worker", message, source=plan.source)
        plans.mark_deleted(tx, actor, plan, reason=reason)

    run_idempotent_transaction(run)


def _is_declared_by_running_worker(tx: Tx, plan: Plan) -> bool:
    return (
        plan.source is not None and not plan.removed and syncing.has_running_worker(tx, plan.namespace_id, plan.source)
    )


def delete_queue(principal: Principal, queue_id: str, *, actor: Actor, reason: str | None = None) -> Queue:
    # This check needs no lock: a worker that connects later only finds no tasks in the queue.
    has_worker = wait_reasons.has_worker(principal.namespace_id, queue_id)

    def run(tx: Tx) -> Queue:
        caller = authorize(tx, principal, Action.QUEUES_MANAGE)
        plans.lock_namespace(caller.namespace_id)
        queue = queues.get(caller, queue_id)
        if queue.deleted_at is not None:
            return queue
        objections = list(_plans_in_the_way(caller, queue))
        # Each server may count the queue's tasks in a row of its own, a *count part*. This locks the queue and adds
        # those to its row, so the next read has the exact counts.
        count_parts.close(tx, [queue_id])
        queue = queues.get(caller, queue_id, lock=True)
        objections += _tasks_in_the_way(queue)
        if has_worker:
            message = "a connected worker serves the queue; stop it, or restart it without the queue"
            objections.append(FailedPrecondition.about("queue_id", "has a connected worker", message))
        if objections:
            raise FailedPrecondition.combined(objections)
        return queues.mark_deleted(tx, queue, actor=actor, reason=reason)

    return run_idempotent_transaction(run)


def _plans_in_the_way(caller: Principal, queue: Queue) -> Iterator[FailedPrecondition]:
    """A paused plan counts, as it can be resumed. One that is `removed` from the code is checked if it returns."""
    in_use = Plan.objects.filter(namespace_id=queue.namespace_id, deleted_at=None, removed=False)
    active = PlanVersion.objects.filter(plan__in=in_use, version=F("plan__active_version"))
    submitting_plans = []
    for plan_id, name, raw in active.values_list("plan_id", "plan__name", "definition"):
        definition = plans.read_stored(raw)
        if definition is not None and definition.task.queue_id == queue.queue_id:
            submitting_plans.append((plan_id, name))
    if submitting_plans:
        plan_id, name = min(submitting_plans)
        label = name if caller.may(Action.PLANS_READ) else plan_id
        message = f"the plan {label} submits to the queue; delete the plan or change its queue"
        yield FailedPrecondition.about("queue_id", "is used by a plan", message, plan_id=plan_id)
    if len(submitting_plans) > 1:
        yield FailedPrecondition(f"other plans submit to the queue too ({len(submitting_plans) - 1})")


def _tasks_in_the_way(queue: Queue) -> Iterator[FailedPrecondition]:
    """The queue must be locked and its count parts closed, so that nothing can add or end a task."""
    if queue.unfinished:
        message = "the queue has unfinished tasks; wait for them, or cancel or resolve them"
        yield FailedPrecondition.about("queue_id", "has unfinished tasks", message, current=queue.unfinished)
    dead_letters = Task.objects.filter(namespace_id=queue.namespace_id, attention="DEAD", queue_id=queue.queue_id)
    if using_index(dead_letters, "task_needing_attention").exists():
        message = "the queue has dead letters; replay or dismiss them"
        yield FailedPrecondition.about("queue_id", "has dead letters", message)
    if stopped.of_namespace(queue.namespace_id).filter(queue_id=queue.queue_id).exists():
        message = "the queue has stopped workflows; replay or dismiss them"
        yield FailedPrecondition.about("queue_id", "has stopped workflows", message)
