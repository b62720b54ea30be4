"""Lists and reconciles UNKNOWN tasks, and makes delayed and retrying tasks due.

An *incident* groups the tasks that became UNKNOWN for one cause.
"""

import hashlib
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from orbit_sdk.encoding.jsoncodec import canonical
from orbit_sdk.states import Decision, TaskState
from orbit_sdk.tasks.controls import REASON_LENGTH_MAX
from orbit_sdk.testing.simulation.ordering import NOT_STARTED
from orbit_sdk.testing.simulation.rows import TaskRow
from orbit_sdk.testing.simulation.store import Store
from orbit_sdk.testing.simulation.submissions import Refused, check_name

Json = dict[str, Any]


class UnknownTasks:
    def __init__(self, store: Store) -> None:
        self._store = store

    def page(self, query: Mapping[str, str]) -> Json:
        self._store.run_maintenance()
        tasks = list(self._store.tasks.values())
        # The cursor is a task's ID. An offset would skip tasks if the caller has resolved those of earlier pages.
        if "cursor" in query:
            tasks = tasks[tasks.index(self._store.task(query["cursor"])) + 1 :]
        if "tag" in query:
            check_name(query["tag"], "tag")
            tasks = [task for task in tasks if query["tag"] in task.tags]
        filters = {name: query[name] for name in ("incident_id", "queue_id", "handler") if name in query}
        unknown = (_document(task) for task in tasks if task.state is TaskState.UNKNOWN)
        matches = [task for task in unknown if filters.items() <= task.items()]
        limit = int(query.get("limit", 50))
        return {
            "items": matches[:limit],
            "next_cursor": matches[limit - 1]["task_id"] if len(matches) > limit else None,
        }

    def reconcile(self, document: Json) -> Json:
        if not 1 <= len(document["reason"]) <= REASON_LENGTH_MAX:
            rule = f"must be 1 to {REASON_LENGTH_MAX} characters"
            raise Refused("INVALID_ARGUMENT", f"reason: {rule}", field="reason", reason=rule)
        resolved, skipped = [], []
        for item in document["tasks"]:
            task_id = item["task_id"]
            try:
                self._resolve(self._store.task(task_id), item["revision"], document["decision"], document["reason"])
            except Refused as refusal:
                skipped.append({"task_id": task_id, "code": refusal.error["code"], "message": str(refusal)})
            else:
                resolved.append(task_id)
        return {"resolved": resolved, "skipped": skipped, "remaining": []}  # Only a real server runs out of time.

    def _resolve(self, task: TaskRow, revision: str, decision: str, reason: str) -> None:
        key = ("tasks.reconcile", f"{task.task_id} {revision}")
        record = (canonical([decision, reason]), Json())  # an idempotency record with an empty receipt
        is_repeat = self._store.records.get(key) == record
        if is_repeat:
            return
        self._store.check_revision(task, revision)
        if decision == Decision.SUCCEEDED and task.open_step is not None:
            raise Refused("FAILED_PRECONDITION", "the task has an open step; resolve it individually")
        self._store.reconcile(task.task_id, {"revision": revision, "decision": decision, "reason": reason})
        self._store.records[key] = record


def _document(task: TaskRow) -> Json:
    attempt, handler = task.history[-1], task.document["handler"]
    # There is only one worker, so all lost attempts are one incident. Reported ones have one for each handler.
    cause, origin = ("WORKER_LOST", "") if attempt["state"] == "LOST" else ("REPORTED", handler)
    return {
        "task_id": task.task_id,
        "revision": str(task.revision),
        "queue_id": task.queue_id,
        "handler": handler,
        "incident_id": hashlib.sha256(f"{cause} {origin}".encode()).hexdigest()[:32],
        "cause": cause,
        "worker_name": attempt["worker_name"],
        "since": attempt["finished_at"],
        "has_open_step": task.open_step is not None,
        "needs_operator": not task.is_asked_about,
    }


def run_now(store: Store, task_id: str, revision: str) -> TaskRow:
    task = store.task(task_id)
    if task.state not in NOT_STARTED:
        message = f"only a delayed or retrying task can be run now; this one is {task.state}"
        raise Refused("FAILED_PRECONDITION", message)
    if task.is_behind_head:
        raise Refused("FAILED_PRECONDITION", "the task waits for an earlier task of its sequence")
    store.check_revision(task, revision)
    if task.state is TaskState.SCHEDULED and task.attempts and not is_retrying(task):
        message = "the task's own code waits for a time, a signal or child tasks, and would only wait again"
        raise Refused("FAILED_PRECONDITION", message)
    task.available_at = min(task.available_at, store.now())
    return task


def run_matching_now(store: Store, scheduled: Sequence[TaskRow], document: Mapping[str, Any]) -> dict[str, Any]:
    check_name(document.get("error_code", "-"), "error_code")  # "-" stands in for an omitted code, and is valid.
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
    if task.attempts and not is_retrying(task):
        return False
    if not task.attempts and not document.get("delayed"):
        return False
    error_code = (task.error or {}).get("code")
    return document.get("error_code") in (None, error_code)


def is_retrying(task: TaskRow) -> bool:
    """Whether a task that has run waits for a retry, as opposed to a wait in its own code."""
    # A snooze counts as a retry. So does a wait with an error, as for the retries of Celery and of a step.
    return task.wait is None or task.is_snoozed or "error" in task.history[-1]
