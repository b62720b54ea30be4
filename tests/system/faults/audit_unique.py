"""The auditor's checks of unique keys. Like `auditor`, it imports nothing of Orbit.

A task's `finished_at` is read before its end is committed, so a later call may still join it. A task has certainly
ended only once a client or a reader of the feed was told so, or the next task with its key was created.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tests.system.faults.auditor import ENDS, Database, Report

US = 1_000_000

Key = tuple[str, ...]  # queue id, handler, unique key


class Task(NamedTuple):
    """Times are in seconds. `finished_at` is infinite if the task is unfinished."""

    created_at: float
    finished_at: float
    task_id: str
    key: Key
    attempts: int
    released_at: float = math.inf  # when it was asked to stop, became UNKNOWN or reached its deadline
    resumed_at: float = 0  # when it last left UNKNOWN to run again, and so could be joined again


class Call(NamedTuple):
    """All requests with one idempotency key, up to the first that was answered with a task."""

    name: str
    key: Key
    began_at: float
    answered_at: float
    task_id: str


def audit_unique(tasks: Sequence[Task], history: list[dict[str, Any]]) -> Report:
    """A key had one unfinished task at a time, and each call got a task that was unfinished during the call."""
    faults, calls, ended_by = [], _calls(history), _ends_told(history)
    by_id, by_key = {task.task_id: task for task in tasks}, defaultdict(list)
    for task in sorted(tasks):
        by_key[task.key].append(task)
    previous = {later.task_id: earlier for its in by_key.values() for earlier, later in itertools.pairwise(its)}
    counts = _count_cases(by_id, calls)
    counts["unique calls after the previous task was seen to end"] = sum(
        ended_by[previous[call.task_id].task_id] < call.began_at < by_id[call.task_id].created_at
        for call in calls
        if call.task_id in previous
    )
    for task_id, earlier in previous.items():
        if (created_at := by_id[task_id].created_at) < min(earlier.finished_at, earlier.released_at):
            faults.append(f"tasks {earlier.task_id} and {task_id} were both unfinished with one unique key")
        elif earlier.resumed_at < created_at:
            ended_by[earlier.task_id] = min(ended_by[earlier.task_id], created_at)
    for call in calls:
        if call.task_id not in by_id or by_id[call.task_id].key != call.key:
            faults.append(f"unique call {call.name} got task {call.task_id}, which does not have its key")
        elif ended_by[call.task_id] < call.began_at:
            faults.append(f"unique call {call.name} got task {call.task_id}, which had ended before the call")
        elif by_id[call.task_id].created_at > call.answered_at:
            faults.append(f"unique call {call.name} got task {call.task_id}, which was created after the call")
    return Report(faults, counts)


def unique_tasks(database: Database) -> list[Task]:
    """The clients' tasks. `audit_outbox` checks those of the shop."""
    tasks = []
    for created_at, finished_at, task_id, attempts, deadline_at, canceled_at, resumed_at, *key in database.rows(
        "SELECT t.created_at, t.finished_at, t.task_id, t.attempts, t.deadline_at,"
        " (SELECT MIN(e.created_at) FROM orbit_event e WHERE e.task_id = t.task_id"
        " AND e.type IN ('CANCEL_REQUESTED', 'UNKNOWN')),"
        " (SELECT MAX(e.created_at) FROM orbit_event e WHERE e.task_id = t.task_id"
        " AND e.type = 'RECONCILED' AND e.state IN ('READY', 'SCHEDULED')),"
        " t.queue_id, h.handler, t.unique_key FROM orbit_task t JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " WHERE t.unique_key IS NOT NULL AND h.handler NOT LIKE '%.shop.tasks.%'"
    ):
        released_at = min(deadline_at or math.inf, canceled_at or math.inf) / US
        task = Task(created_at / US, (finished_at or math.inf) / US, task_id, tuple(key), attempts, released_at)
        tasks.append(task._replace(resumed_at=(resumed_at or 0) / US))
    return tasks


def _calls(history: list[dict[str, Any]]) -> list[Call]:
    """Relies on each client's entries being in order."""
    calls, unanswered = [], {}
    for entry in history:
        if entry["event"] == "asked":
            unanswered.update({name: (tuple(key), entry["at"]) for name, key in entry["unique_keys"].items()})
        elif entry["event"] == "accepted" and entry["key"] in unanswered:
            key, began_at = unanswered.pop(entry["key"])
            calls.append(Call(entry["key"], key, began_at, entry["at"], entry["task_id"]))
    return calls


def _ends_told(history: list[dict[str, Any]]) -> defaultdict[str, float]:
    """When somebody was first told that each task had ended."""
    told_at = defaultdict[str, float](lambda: math.inf)
    for entry in history:
        was_canceled = entry["event"] == "canceled" and entry["state"] in ENDS
        for task_id in [entry["task_id"]] if was_canceled else entry.get("ended", ()):
            told_at[task_id] = min(told_at[task_id], entry["at"])
    return told_at


def _count_cases(tasks: Mapping[str, Task], calls: Sequence[Call]) -> Counter[str]:
    clients = defaultdict(set)
    for call in calls:
        clients[call.task_id].add(call.name.rpartition("-")[0])
    return Counter(
        {
            "unique tasks": len(tasks),
            "unique tasks with several attempts": sum(task.attempts > 1 for task in tasks.values()),
            "unique tasks shared by several clients": sum(len(its) > 1 for its in clients.values()),
            "unique calls that joined a task": len(calls) - len(clients),
        }
    )
