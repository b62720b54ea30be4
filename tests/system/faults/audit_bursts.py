"""The auditor's checks of debounced bursts. Like `auditor`, it imports nothing of Orbit.

The payload of every debounced task repeats its `debounce`, so the checks do not depend on how Orbit stores it.
"""

import json
from collections import Counter, defaultdict
from typing import Any, NamedTuple

from tests.system.faults.auditor import Database, Report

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


def audit_bursts(database: Database, history: list[dict[str, Any]]) -> Report:
    """At rest: each burst left exactly one task, and that task was due at the right time."""
    report, tasks = Report(), debounced_tasks(database)
    replaced = set(database.column(f"SELECT task_id FROM orbit_task t WHERE {_REPLACED_BY} IS NOT NULL"))
    report.faults += [f"task {task_id} was replaced, but is not debounced" for task_id in replaced - tasks.keys()]
    report.faults += _replaced_tasks_never_ran(tasks, history)
    report.faults += _one_waited_at_a_time(tasks, history)
    late = {task.task_id for task in tasks.values() if _is_late(task, tasks)}
    report.counts["debounced calls that arrived after a later one"] += len(late)
    tasks = {task_id: task for task_id, task in tasks.items() if task_id not in late}
    client_of = {entry["task_id"]: entry["key"].rpartition("-")[0] for entry in history if entry["event"] == "accepted"}
    chains = _chains(tasks)
    in_chains = {task.task_id for chain in chains for task in chain}
    report.faults += [f"task {task_id}: no task of its burst remained" for task_id in tasks.keys() - in_chains]
    for chain in chains:
        report.faults += _due_in_time(chain)
        report.counts["debounced tasks"] += len(chain)
        report.counts["replaced tasks"] += len(chain) - 1
        report.counts["bursts from several clients"] += len({client_of.get(task.task_id) for task in chain}) > 1
    return report


def debounced_tasks(database: Database) -> dict[str, Debounced]:
    tasks = {}
    for task_id, queue_id, handler_ref, text, *rest in database.rows(
        f"SELECT t.task_id, t.queue_id, t.handler_ref, t.payload, t.state, t.attempts, {_REPLACED_BY}, t.created_at,"
        " t.available_at, a.started_at, t.finished_at,"
        " (SELECT MIN(e.created_at) FROM orbit_event e WHERE e.task_id = t.task_id AND e.type = 'STARTED')"
        " FROM orbit_task t LEFT JOIN orbit_attempt a"
        " ON a.task_id = t.task_id AND a.number = 1 WHERE t.payload LIKE '%\"debounce\"%'"
    ):
        payload = json.loads(text)
        debounce = payload.get("kwargs", payload)["debounce"]  # a Django task has it as a keyword argument
        burst = queue_id, handler_ref, debounce["key"]
        tasks[task_id] = Debounced(task_id, burst, debounce, "kwargs" in payload, *rest)
    return tasks


def _is_late(task: Debounced, tasks: dict[str, Debounced]) -> bool:
    """Whether the call left its outbox after a later one, whose waiting task replaced it on arrival."""
    successor = tasks.get(task.superseded_by or "")
    if successor is None or not task.is_from_outbox or task.finished_at != task.created_at:
        return False
    return (successor.created_at, successor.task_id) < (task.created_at, task.task_id)


def _replaced_tasks_never_ran(tasks: dict[str, Debounced], history: list[dict[str, Any]]) -> list[str]:
    """A replaced task is CANCELED without an attempt, and names a task of the same burst that replaced no other.

    Late calls are the exception: one task can replace any number of them.
    """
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
    successors = Counter(
        task.superseded_by for task in tasks.values() if task.superseded_by and not _is_late(task, tasks)
    )
    return faults + [f"task {task_id} replaced {count} tasks" for task_id, count in successors.items() if count > 1]


def _one_waited_at_a_time(tasks: dict[str, Debounced], history: list[dict[str, Any]]) -> list[str]:
    """A task certainly waited from the confirmation of its acceptance until its first start or its end."""
    confirmed_at: dict[str, int] = {}
    for entry in sorted((entry for entry in history if entry["event"] == "accepted"), key=lambda entry: entry["at"]):
        confirmed_at.setdefault(entry["task_id"], int(entry["at"] * 1_000_000))
    waits = defaultdict(list)
    for task in tasks.values():
        until = task.first_marked_running_at or task.finished_at
        if until and confirmed_at.get(task.task_id, until) < until:
            waits[task.burst].append((confirmed_at[task.task_id], until, task.task_id))
    return [
        f"task {later} did not replace {earlier}, which had not started"
        for periods in map(sorted, waits.values())
        for (_, until, earlier), (since, _, later) in zip(periods, periods[1:], strict=False)
        if since < until
    ]


def _chains(tasks: dict[str, Debounced]) -> list[list[Debounced]]:
    """Each task that was not replaced, after the tasks that it replaced directly or indirectly, oldest first."""
    predecessors = {task.superseded_by: task for task in tasks.values() if task.superseded_by}
    chains = []
    for task in tasks.values():
        if task.superseded_by is None:
            chain = [task]
            while chain[-1].task_id in predecessors:
                chain.append(predecessors[chain[-1].task_id])
            chains.append(chain[::-1])
    return chains


def _due_in_time(chain: list[Debounced]) -> list[str]:
    """The last task is due `wait_ms` after its acceptance, but at most `max_wait_ms` after the first task's."""
    first, last = chain[0], chain[-1]
    due_at = last.created_at + last.debounce["wait_ms"] * 1000
    if "max_wait_ms" in last.debounce:
        due_at = min(due_at, first.created_at + last.debounce["max_wait_ms"] * 1000)
    if last.started_at is not None and last.started_at < due_at:
        return [f"task {last.task_id} started {(due_at - last.started_at) // 1000} ms before its burst was due"]
    has_first_due_time = last.attempts == 0 or (last.attempts, last.state) == (1, "SUCCEEDED")  # a retry moves it
    if has_first_due_time and last.available_at > max(due_at, last.created_at):
        return [f"task {last.task_id} was due {(last.available_at - due_at) // 1000} ms after its burst"]
    return []
