"""The auditor's checks of debounced bursts. Like `auditor`, it imports nothing of Orbit.

The payload of every debounced task repeats its `debounce`, so the checks do not depend on how Orbit stores it.
"""

import json
from collections import defaultdict
from itertools import pairwise
from typing import Any, NamedTuple

from tests.system.faults.auditor import Database, Report

HOLD_MS = 10_000  # how long a call from an outbox can wait for a newer one, by the manual
# An UNKNOWN task that a newer call has passed has a `superseded_by` too, but was not replaced within its burst.
_REPLACED_BY = (
    "CASE WHEN t.task_id = (SELECT s.follows_id FROM orbit_task s WHERE s.task_id = t.superseded_by)"
    " THEN NULL ELSE t.superseded_by END"
)


class Debounced(NamedTuple):
    task_id: str
    burst: tuple[str, int, str]  # queue, handler and debounce key
    debounce: dict[str, Any]
    is_from_outbox: bool
    state: str
    attempts: int
    superseded_by: str | None
    created_at: int
    available_at: int
    started_at: int | None  # of the first attempt
    finished_at: int | None
    first_marked_running_at: int | None  # also by a start that was undone because it did not reach the worker
    last_started_at: int | None


def audit_bursts(database: Database, history: list[dict[str, Any]]) -> Report:
    tasks = debounced_tasks(database)
    report = audit_debounced(tasks, history)
    replaced = set(database.column(f"SELECT task_id FROM orbit_task t WHERE {_REPLACED_BY} IS NOT NULL"))
    report.faults += [f"task {task_id} was replaced, but is not debounced" for task_id in replaced - tasks.keys()]
    return report


def audit_debounced(tasks: dict[str, Debounced], history: list[dict[str, Any]]) -> Report:
    """At rest: the newest call of each burst was left to run, once, on time and last.

    Only the web processes know the order of the calls from an outbox, so `audit_outbox` checks which is the newest.
    """
    report = Report()
    report.faults += _replaced_tasks_never_ran(tasks, history)
    report.faults += _one_waited_at_a_time(tasks)
    report.faults += _ran_in_order(tasks)
    client_of = {entry["task_id"]: entry["key"].rpartition("-")[0] for entry in history if entry["event"] == "accepted"}
    bursts = defaultdict(list)
    for task in tasks.values():
        bursts[_survivor_of(task, tasks)].append(task)
    report.faults += [f"task {task.task_id}: no task of its burst remained" for task in bursts.pop(None, [])]
    for survivor_id, burst in bursts.items():
        survivor = tasks[survivor_id]
        newer = [task for task in burst if task.created_at > survivor.created_at]
        if survivor.is_from_outbox:
            report.counts["debounced calls that arrived after a later one"] += len(newer)
        else:
            report.faults += [f"task {task.task_id} was replaced by the older {survivor_id}" for task in newer]
        report.faults += _due_in_time(survivor, began_at=min(task.created_at for task in burst))
        report.counts["debounced tasks"] += len(burst)
        report.counts["replaced tasks"] += len(burst) - 1
        report.counts["bursts from several clients"] += len({client_of.get(task.task_id) for task in burst}) > 1
    return report


def debounced_tasks(database: Database) -> dict[str, Debounced]:
    tasks = {}
    for task_id, queue_id, handler_ref, text, *rest in database.rows(
        f"SELECT t.task_id, t.queue_id, t.handler_ref, t.payload, t.state, t.attempts, {_REPLACED_BY}, t.created_at,"
        " t.available_at, a.started_at, t.finished_at,"
        " (SELECT MIN(e.created_at) FROM orbit_event e WHERE e.task_id = t.task_id AND e.type = 'STARTED'),"
        " (SELECT MAX(l.started_at) FROM orbit_attempt l WHERE l.task_id = t.task_id)"
        " FROM orbit_task t LEFT JOIN orbit_attempt a"
        " ON a.task_id = t.task_id AND a.number = 1 WHERE t.payload LIKE '%\"debounce\"%'"
    ):
        payload = json.loads(text)
        debounce = payload.get("kwargs", payload)["debounce"]  # a Django task has it as a keyword argument
        burst = queue_id, handler_ref, debounce["key"]
        tasks[task_id] = Debounced(task_id, burst, debounce, "kwargs" in payload, *rest)
    return tasks


def _survivor_of(task: Debounced, tasks: dict[str, Debounced]) -> str | None:
    """The task that does this one's work, or None if its successors end nowhere."""
    seen = set()
    while task.superseded_by is not None:
        seen.add(task.task_id)
        if task.superseded_by in seen or task.superseded_by not in tasks:
            return None
        task = tasks[task.superseded_by]
    return task.task_id


def _replaced_tasks_never_ran(tasks: dict[str, Debounced], history: list[dict[str, Any]]) -> list[str]:
    """A replaced task is CANCELED without an attempt, and names a task with the same key."""
    ran = {entry["task_id"] for entry in history if entry["event"] == "started"}
    faults = []
    for task in tasks.values():
        if task.superseded_by is None:
            continue
        if task.state != "CANCELED":
            faults.append(f"task {task.task_id} was replaced, but is {task.state}")
        if task.attempts or task.started_at or task.task_id in ran:
            faults.append(f"task {task.task_id} was replaced, but has started")
        if task.superseded_by not in tasks or tasks[task.superseded_by].burst != task.burst:
            faults.append(f"task {task.task_id} was replaced by {task.superseded_by}, which is not of its burst")
    return faults


def _one_waited_at_a_time(tasks: dict[str, Debounced]) -> list[str]:
    """A task waits from its acceptance until its first start or its end. If two do at once, a burst runs twice."""
    waits = defaultdict(list)
    for task in tasks.values():
        until = task.first_marked_running_at or task.finished_at
        if until and task.created_at < until:
            waits[task.burst].append((task.created_at, until, task.task_id))
    return [
        f"task {later} did not replace {earlier}, which had not started"
        for periods in map(sorted, waits.values())
        for (_, until, earlier), (since, _, later) in pairwise(periods)
        if since < until
    ]


def _ran_in_order(tasks: dict[str, Debounced]) -> list[str]:
    """No attempt starts after the first one of a later task with the same key."""
    started = defaultdict(list)
    for task in sorted(tasks.values(), key=lambda task: task.created_at):
        if task.started_at is not None:
            started[task.burst].append(task)
    return [
        f"task {earlier.task_id} ran after the newer {later.task_id}"
        for of_key in started.values()
        for earlier, later in pairwise(of_key)
        if earlier.last_started_at > later.started_at
    ]


def _due_in_time(last: Debounced, *, began_at: int) -> list[str]:
    """The last task is due `wait_ms` after its acceptance, but at most `max_wait_ms` after the first task's."""
    due_at = last.created_at + last.debounce["wait_ms"] * 1000
    if "max_wait_ms" in last.debounce:
        due_at = min(due_at, began_at + last.debounce["max_wait_ms"] * 1000)
    if last.started_at is not None and last.started_at < due_at:
        return [f"task {last.task_id} started {(due_at - last.started_at) // 1000} ms before its burst was due"]
    has_first_due_time = last.attempts == 0 or (last.attempts, last.state) == (1, "SUCCEEDED")  # a retry moves it
    held_until = last.created_at + (HOLD_MS * 1000 if last.is_from_outbox else 0)
    if has_first_due_time and last.available_at > max(due_at, held_until):
        return [f"task {last.task_id} was due {(last.available_at - due_at) // 1000} ms after its burst"]
    return []
