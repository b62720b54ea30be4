"""Lists the UNKNOWN tasks, and reconciles many of them.

An *incident* groups the tasks that became UNKNOWN for one cause.
"""

import hashlib
from collections.abc import Mapping
from typing import Any

from orbit_sdk.encoding.jsoncodec import canonical
from orbit_sdk.simulation.store import Store, TaskRow
from orbit_sdk.simulation.submissions import Refused, check_name
from orbit_sdk.states import Decision, TaskState

Json = dict[str, Any]
_REASON_LENGTH_MAX = 1000


class UnknownTasks:
    def __init__(self, store: Store) -> None:
        self._store = store

    def page(self, query: Mapping[str, str]) -> Json:
        # The cursor is a task's ID, because the caller may resolve earlier pages.
        self._store.run_maintenance()
        tasks = list(self._store.tasks.values())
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
        # Unlike a server, this has time for all tasks, so none is `remaining`.
        if not 1 <= len(document["reason"]) <= _REASON_LENGTH_MAX:
            rule = f"must be 1 to {_REASON_LENGTH_MAX} characters"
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
        return {"resolved": resolved, "skipped": skipped, "remaining": []}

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
    # There is only one worker, so all lost attempts are one incident.
    attempt, handler = task.history[-1], task.document["handler"]
    # If the task itself has reported UNKNOWN, each handler is a separate incident.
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
