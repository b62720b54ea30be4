"""Changes a namespace's priority policy, and reorders its unfinished tasks, in one transaction."""

from itertools import batched
from typing import Final

from django.db.models import F
from django.db.models.functions import Greatest

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.plans.definitions import stored_definition
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS, seconds_ago
from tasks_app.errors import FailedPrecondition
from tasks_app.models import KeyBacklog, Namespace, PlanVersion, Queue, Task
from tasks_app.models.nodes import Node, NodeState
from tasks_app.states import UNFINISHED, Policy, RetryPriority

ROWS_PER_STATEMENT: Final = 200


def change_policy(namespace_id: str, policy: Policy, *, actor: Actor) -> None:
    """Under AGED, negative priorities and the namespace's default become 0. Raises FailedPrecondition."""

    def change(tx: Tx) -> None:
        namespace = Namespace.objects.filter(pk=namespace_id)
        before = namespace.select_for_update().values("policy", "default_priority").get()
        if before["policy"] == policy:
            return
        if policy is Policy.AGED:
            _require_no_strict_settings(namespace_id)
        _require_stopped_nodes()
        after = {"policy": policy.value, "default_priority": 0}
        namespace.update(**after)
        for queue_id in Queue.objects.filter(namespace_id=namespace_id).order_by("pk").values_list("pk", flat=True):
            _reorder(tx, queue_id, policy)
        # Another task may now be first in line for a resource key.
        resource_keys.mark_waiting_keys(tx, namespace_id)
        data = {"before": before, "after": after}
        audit.write(tx, actor, "namespace.set", "namespace", namespace_id, namespace_id=namespace_id, data=data)
        _require_stopped_nodes()  # A server may have started since the first check.

    run_transaction(change)


def _require_stopped_nodes() -> None:
    """A node keeps the policy in its workers' sessions, and reads it without a lock when it accepts a task."""
    alive = Node.objects.filter(heartbeat_at__gte=seconds_ago(SILENT_NODE_SECONDS)).exclude(state=NodeState.STOPPED)
    if names := sorted(alive.values_list("pk", flat=True)):
        raise FailedPrecondition(
            f"the policy cannot change while servers are running: {', '.join(names)}. Stop them first (with NODE, "
            f"every `manage.py orbit` and `celery worker`). A killed server counts for {SILENT_NODE_SECONDS} seconds"
        )


def _require_no_strict_settings(namespace_id: str) -> None:
    queues = Queue.objects.filter(namespace_id=namespace_id, deleted_at=None)
    obstacles = [
        f"the queue {queue.name} has a weight, default_priority or retry_priority"
        for queue in queues.exclude(weight=1, default_priority=None, retry_priority=RetryPriority.KEEP)
    ]
    versions = PlanVersion.objects.filter(
        plan__namespace_id=namespace_id, plan__deleted_at=None, plan__removed=False, version=F("plan__active_version")
    )
    obstacles += [
        f"the schedule {name} has a negative priority"
        for name, definition in versions.values_list("plan__name", "definition")
        if (stored_definition(definition).task.priority or 0) < 0
    ]
    if obstacles:
        raise FailedPrecondition(f"change these first, because only STRICT allows them: {'; '.join(sorted(obstacles))}")


def _reorder(tx: Tx, queue_id: str, policy: Policy) -> None:
    order = {"tier": -F("priority")} if policy is Policy.STRICT else {"tier": 0, "priority": Greatest("priority", 0)}
    tasks = using_index(Task.objects.all(), "task_to_claim").filter(queue_id=queue_id, state__in=sorted(UNFINISHED))
    # A task with priority 0 has tier 0 under both policies, so it needs no change.
    task_ids = list(tasks.exclude(priority=0).values_list("pk", flat=True))
    for batch in batched(task_ids, ROWS_PER_STATEMENT, strict=False):
        Task.objects.filter(pk__in=batch).update(**order)
    keys = sorted(set(KeyBacklog.objects.filter(queue_id=queue_id).values_list("fairness_key", flat=True)))
    for batch in batched(keys, ROWS_PER_STATEMENT, strict=False):
        backlogs.refresh(tx, queue_id, batch)
