"""Reads tasks by ID, without locks.

A task is looked up by ID and namespace together, so another tenant's ID costs the same as one that was never issued.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, Final

from tasks_app.contract.limits import NO_SUCH_TASK, decode_tags
from tasks_app.contract.retries import RetryPolicy, mode_of
from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import NotFound
from tasks_app.rules.restores import token_after_ending
from tasks_app.states import TaskState


@dataclass(slots=True)
class TaskView:
    task_id: str
    queue_id: str
    handler: str
    handler_version: str
    payload_version: str
    payload: str | None
    priority: int
    state: str
    available_at: int
    deadline_at: int | None
    attempt_timeout_ms: int | None
    resource_key: str | None
    plan_id: str | None
    parent_task_id: str | None
    created_at: int
    updated_at: int
    retry: RetryPolicy
    fairness_key: str | None = None
    unique_key: str | None = None
    is_sensitive: bool | None = None
    tags: tuple[str, ...] = ()
    sequence_key: str | None = None
    sequence_continues: bool | None = None
    revision: int = 1
    attempts: int = 0
    losses: int = 0
    yields: int = 0
    finished_at: int | None = None
    cancel_requested_at: int | None = None
    replayed_from: str | None = None
    replayed_as: str | None = None
    result: str | None = None
    error: str | None = None
    superseded_by: str | None = None
    erased_at: int | None = None
    restored_at: int | None = None
    recovered_at: int | None = None  # when the database was last recovered after a restore

    @property
    def restore_token(self) -> int | None:
        """The restore token that this task's follow-up tasks must carry, if they may have run before a restore."""
        return token_after_ending(
            self.restored_at,
            self.recovered_at,
            created_at=self.created_at,
            finished_at=self.finished_at,
            is_canceled=self.state == TaskState.CANCELED,
        )


# The SQL for the fields of `TaskView` that are not plain columns. `payload` and `result` are filled in for each query.
_EXPRESSIONS: Final = {
    "handler": "h.handler",
    "handler_version": "h.handler_version",
    "resource_key": "k.resource_key",
    "payload": "{payload}",
    "result": "{result}",
    "retry": "t.retry_mode",
    "recovered_at": "(SELECT i.recovered_at FROM orbit_database_identity i WHERE i.identity_id = 1)",
}
_FIELDS: Final = [field.name for field in fields(TaskView)]
_RETRY, _TAGS = _FIELDS.index("retry"), _FIELDS.index("tags")
# After the fields come the other columns of the retry policy, which `_view_of_row` combines into `retry`.
_COLUMNS: Final = (
    ", ".join(_EXPRESSIONS.get(name, f"t.{name}") for name in _FIELDS)
    + ", t.retry_on_request, t.max_attempts, t.initial_backoff_ms, t.max_backoff_ms, t.multiplier"
)
_ALL_COLUMNS: Final = _COLUMNS.format(payload="t.payload", result="t.result")
_JOINS: Final = (
    " JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
    " LEFT JOIN orbit_resource_key k ON k.resource_ref = t.resource_ref"
)


def _view_of_row(row: Sequence[Any]) -> TaskView:
    values, (on_request, *numbers) = list(row[: len(_FIELDS)]), row[len(_FIELDS) :]
    values[_TAGS] = decode_tags(values[_TAGS])
    values[_RETRY] = RetryPolicy(mode_of(values[_RETRY], on_request), *numbers)
    return TaskView(*values)


def get(principal: Principal, task_id: str) -> TaskView:
    task = find(principal, task_id)
    if task is None:
        raise NotFound(NO_SUCH_TASK)
    principal.require_queue(task.queue_id)
    return task


def find(principal: Principal, task_id: str) -> TaskView | None:
    """Like `get`, but returns None for a missing task, and leaves it to the caller to check the queue scope."""
    sql = f"SELECT {_ALL_COLUMNS} FROM orbit_task t{_JOINS} WHERE t.task_id = %s AND t.namespace_id = %s"
    with reading() as tx:
        row = tx.row(sql, [task_id, principal.namespace_id])
    return None if row is None else _view_of_row(row)


def summaries(task_ids: Sequence[str], *, with_results: bool = False) -> list[TaskView]:
    """Returns the tasks that still exist, in the given order, without their payloads.

    The caller must have checked the right to see them.
    """
    if not task_ids:
        return []
    columns = _COLUMNS.format(payload="NULL", result="t.result" if with_results else "NULL")
    with reading() as tx:
        tasks = f"orbit_task t{tx.dialect.force_primary_key()}{_JOINS}"
        rows = tx.rows(f"SELECT {columns} FROM {tasks} WHERE t.task_id IN ({placeholders(task_ids)})", task_ids)
    views = {view.task_id: view for view in map(_view_of_row, rows)}
    return [views[task_id] for task_id in task_ids if task_id in views]


def children_sql(tx: Tx) -> str:
    """Returns the tables of a FROM clause that joins each link `c` to its child task `t`."""
    by_parent, by_id = tx.dialect.force_index("child_of_parent"), tx.dialect.force_primary_key()
    return f"orbit_child c{by_parent} JOIN orbit_task t{by_id} ON t.task_id = c.child_id"
