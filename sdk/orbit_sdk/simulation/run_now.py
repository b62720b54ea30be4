"""Makes delayed and retrying tasks due."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from orbit_sdk.simulation.store import Store, TaskRow
from orbit_sdk.simulation.submissions import Refused, check_name
from orbit_sdk.states import TaskState


def run_now(store: Store, task_id: str, revision: str) -> TaskRow:
    task = store.task(task_id)
    if task.state not in (TaskState.SCHEDULED, TaskState.READY, TaskState.RESERVED):
        message = f"only a delayed or retrying task can be run now; this one is {task.state}"
        raise Refused("FAILED_PRECONDITION", message)
    if task.is_behind_head:
        raise Refused("FAILED_PRECONDITION", "the task waits for an earlier task of its sequence")
    store.check_revision(task, revision)
    if task.state is TaskState.SCHEDULED and task.attempts and not _is_retrying(task):
        message = "the task's own code waits for a time, a signal or child tasks, and would only wait again"
        raise Refused("FAILED_PRECONDITION", message)
    task.available_at = min(task.available_at, store.now())
    return task


def run_matching_now(store: Store, scheduled: Sequence[TaskRow], document: Mapping[str, Any]) -> dict[str, Any]:
    check_name(document.get("error_code", "-"), "error_code")
    if "queue_id" in document:
        store.queue(document["queue_id"])  # This raises for an unknown queue.
    now = store.now()
    # Tasks that changed after `as_of` are left alone, so that repeating the request does not skip a later backoff.
    as_of = min(now, datetime.fromisoformat(document["as_of"])) if "as_of" in document else now
    selected = [task for task in scheduled if _is_selected(task, document, as_of)]
    changed = [] if document.get("dry_run") else selected
    for task in changed:
        task.available_at = min(task.available_at, now)
    shown_as_of = as_of.strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return {"matched": len(selected), "made_due": len(changed), "as_of": shown_as_of, "next_cursor": None}


def _is_selected(task: TaskRow, document: Mapping[str, Any], as_of: datetime) -> bool:
    was_waiting = task.updated_at <= as_of < task.available_at
    if not was_waiting or task.is_behind_head:
        return False
    if task.attempts and not _is_retrying(task):
        return False
    if not task.attempts and not document.get("delayed"):
        return False
    error_code = (task.error or {}).get("code")
    return document.get("error_code") in (None, error_code)


def _is_retrying(task: TaskRow) -> bool:
    # A snooze counts as a retry. So does a wait with an error, as for the retries of Celery and of a step.
    return task.wait is None or task.is_snoozed or "error" in task.history[-1]
