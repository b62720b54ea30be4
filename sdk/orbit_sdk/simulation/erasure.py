"""Erases sensitive payloads at the same times as a server."""

from collections.abc import Container, Mapping
from datetime import datetime
from typing import TYPE_CHECKING

from orbit_sdk.contract.sensitive import ERASED_MESSAGE, RECONCILED_HOLD
from orbit_sdk.states import TaskState

if TYPE_CHECKING:
    from orbit_sdk.simulation.rows import TaskRow


def erase_unneeded(tasks: Mapping[str, TaskRow], followed_ids: Container[str], now: datetime) -> None:
    """Erase each sensitive task whose payload no attempt, replay or follow-up task can need any more.

    `followed_ids` are the tasks that wait for their follow-up tasks.
    """
    for task in tasks.values():
        has_secrets = task.sensitive and task.erased_at is None
        if has_secrets and task.task_id not in followed_ids and not _needs_payload(tasks, task, now):
            _erase(task, now)


def _needs_payload(tasks: Mapping[str, TaskRow], task: TaskRow, now: datetime) -> bool:
    if _may_run(tasks, task) or (task.parent_task_id is not None and _may_run(tasks, tasks[task.parent_task_id])):
        return True
    return task.reconciled_at is not None and now < task.reconciled_at + RECONCILED_HOLD


def _may_run(tasks: Mapping[str, TaskRow], task: TaskRow) -> bool:
    while task.replayed_as is not None:
        task = tasks[task.replayed_as]
    return not (task.state is TaskState.SUCCEEDED or task.dismissed or task.superseded_by)


def _erase(task: TaskRow, now: datetime) -> None:
    """Remove the payload, the steps' results, and the messages of progress and errors, which may quote the payload."""
    task.document, task.erased_at = {**task.document, "payload": None}, now
    task.steps, task.step_reconcile = dict.fromkeys(task.steps), None
    task.progress = task.progress and {"percent": task.progress["percent"]}
    task.error = task.error and {"code": task.error["code"], "message": ERASED_MESSAGE}
    for attempt in task.history:
        if "error" in attempt:
            attempt["error"] = {"code": attempt["error"]["code"], "message": ERASED_MESSAGE}
