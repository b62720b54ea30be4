"""Records the *stopped workflows*, which a cancel has ended after a once-only or atomic step.

Such a workflow may have left its work half done, so it needs an operator until it is replayed or dismissed. One that
has undone its work is not recorded, and neither is one whose `on_failure` task will run.

They are the third kind of task that needs attention. They have a table of their own, because a change to the computed
column `attention` would rewrite the task table.
"""

from collections.abc import Collection
from typing import Final

from django.db.models import Exists, OuterRef, Q, QuerySet

from tasks_app.contract.limits import ATOMIC_BEGUN_PREFIX, ATOMIC_UNDONE_PREFIX
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.models import StoppedWorkflow, Task
from tasks_app.states import Steps, TaskState

ATTENTION: Final = "STOPPED"  # like the values of the column `attention`
_OF_TASK: Final = StoppedWorkflow.objects.filter(pk=OuterRef("pk"))
IS_STOPPED: Final = Q(Exists(_OF_TASK.filter(dismissed_at=None)), replayed_as=None)
WAS_DISMISSED: Final = Q(Exists(_OF_TASK.exclude(dismissed_at=None)))
# IS_STOPPED for the task `t`. A server of an earlier release can replay a task without deleting its row.
IS_STOPPED_SQL: Final = (
    "(t.replayed_as IS NULL AND (SELECT 1 FROM orbit_stopped_workflow sw"
    " WHERE sw.task_id = t.task_id AND sw.dismissed_at IS NULL) IS NOT NULL)"
)


def may_apply(state: str, steps: int) -> bool:
    """Whether a task with these columns may have a row. No other task needs a statement."""
    return state == TaskState.CANCELED and steps >= Steps.RECORDED


def record_statement(tx: Tx, task_ids: Collection[str]) -> Query:
    """Returns the statement that records the stopped workflows among these canceled tasks."""
    lasting_step = (
        f"SELECT 1 FROM orbit_step s{tx.dialect.force_index('step_in_order')} WHERE s.task_id = t.task_id"
        " AND s.state <> 'UNDONE' AND (s.begun_at IS NOT NULL OR s.is_atomic IS NOT NULL) LIMIT 1"
    )
    # An atomic step may have committed without a record, if its worker died just afterwards.
    unreported_commits = (
        "SELECT SUM(CASE WHEN s.name LIKE %s THEN 1 WHEN s.name LIKE %s THEN -1 ELSE 0 END)"
        f" FROM orbit_step s{tx.dialect.force_index('step_in_order')} WHERE s.task_id = t.task_id"
    )
    watch = (
        "SELECT 1 FROM orbit_handler h JOIN orbit_failure_watch w ON w.handler = h.handler"
        " AND w.namespace_id = h.namespace_id WHERE h.handler_ref = t.handler_ref AND w.expires_at > %s"
    )
    sql = (
        "INSERT INTO orbit_stopped_workflow (task_id, namespace_id) SELECT t.task_id, t.namespace_id"
        f" FROM orbit_task t{tx.dialect.force_primary_key()} WHERE t.task_id IN ({dialect.placeholders(task_ids)})"
        f" AND t.superseded_by IS NULL AND (({lasting_step}) IS NOT NULL OR ({unreported_commits}) > 0)"
        f" AND ({watch}) IS NULL"
    )
    return sql, [*sorted(task_ids), f"{ATOMIC_BEGUN_PREFIX}%", f"{ATOMIC_UNDONE_PREFIX}%", tx.now_us]


def forget_statement(tx: Tx, task_id: str) -> Query:
    return tx.dialect.delete_by_id("orbit_stopped_workflow", "task_id", [task_id])


def in_namespaces(namespace_ids: Collection[str]) -> Q:
    """Matches the stopped workflows of these namespaces, and lets the database start from their small table."""
    rows = StoppedWorkflow.objects.filter(namespace_id__in=namespace_ids, dismissed_at=None)
    return Q(pk__in=rows.values("pk"), replayed_as=None)


def of_namespace(namespace_id: str) -> QuerySet[Task]:
    return Task.objects.filter(in_namespaces([namespace_id]))


def namespace_ids() -> list[str]:
    return list(StoppedWorkflow.objects.filter(dismissed_at=None).values_list("namespace_id", flat=True).distinct())


def among(task_ids: Collection[str]) -> set[str]:
    return set(with_ids(Task, task_ids).filter(IS_STOPPED).values_list("pk", flat=True)) if task_ids else set()


def is_stopped(task: Task) -> bool:
    return may_apply(task.state, task.steps) and bool(among([task.pk]))


def was_dismissed(task: Task) -> bool:
    return may_apply(task.state, task.steps) and with_ids(Task, [task.pk]).filter(WAS_DISMISSED).exists()
