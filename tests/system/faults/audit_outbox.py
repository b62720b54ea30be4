"""The auditor's checks of tasks that the Django project in `shop` enqueued. It imports nothing of Orbit.

Each enqueue has a label, which is its task's first argument. The same transaction inserts the label into the project's
own table, so that table shows which enqueues were committed, even if the web process never found out.
"""

import json
import math
from collections import Counter, defaultdict
from typing import Any, NamedTuple

from tests.system.faults.auditor import Database, Report

AFTER_CANCEL = "cancels followed by a unique call"
LOSSES_MAX = 3  # the default of ORBIT_MAX_LOSSES


class Enqueue(NamedTuple):
    """What a web process logged. `ended_at` is infinite if it never saw its transaction end."""

    label: str
    customer: str | None
    burst: str | None
    cancels: str | None  # the enqueue with the same unique key that it canceled first
    request: str  # the transaction
    position: int  # within the transaction
    began_at: float
    ended_at: float

    def precedes(self, other: Enqueue) -> bool:
        """Neither of two enqueues in concurrent transactions precedes the other."""
        return self.position < other.position if self.request == other.request else self.ended_at < other.began_at


class Task(NamedTuple):
    task_id: str
    fairness_key: str | None
    state: str
    superseded_by: str | None
    error_code: str | None
    lost_attempts: int
    started_at: int | None  # of its first attempt


def audit_outbox(database: Database, project: Database, history: list[dict[str, Any]]) -> Report:
    """At rest: an enqueue became one task if and only if it was committed, and the newest of each burst ran last."""
    report, enqueues, tasks = Report(), _enqueues(history), _tasks(database)
    committed = set(project.column("SELECT label FROM shop_order"))
    report.faults += _outcomes_are_true(history, enqueues, committed)
    entries = project.rows("SELECT request, state, task_id, error_code FROM orbit_outbox_outboxentry")
    labels = Counter(json.loads(request)["payload"]["args"][0] for request, *_ in entries)
    report.faults += [
        f"enqueue {label} has {labels[label]} outbox entries" for label in committed if labels[label] != 1
    ]
    report.faults += [f"enqueue {label} was not committed, but is in the outbox" for label in labels.keys() - committed]
    report.faults += [f"enqueue {label} was not committed, but has a task" for label in tasks.keys() - committed]
    for request, state, task_id, error_code in entries:
        label = json.loads(request)["payload"]["args"][0]
        its = tasks.get(label, [])
        if task_id in (task.task_id for task in tasks.get(enqueues[label].cancels or "", [])):
            report.faults.append(f"enqueue {label} joined the task that was canceled before it")
        elif state != "SENT" or [task.task_id for task in its] != [task_id]:
            report.faults.append(f"enqueue {label} is {state} {error_code} in the outbox, with {len(its)} tasks")
    canceled = {enqueues[label].cancels for label in committed}
    for label in committed & tasks.keys():
        if label in canceled and tasks[label][0].state == "CANCELED":
            report.counts[AFTER_CANCEL] += 1
        else:
            report.faults += _ran_as_enqueued(enqueues[label], tasks[label][0])
    bursts = defaultdict(list)
    for label in committed:
        if enqueues[label].burst:
            bursts[enqueues[label].burst].append(enqueues[label])
    for burst in bursts.values():
        of_burst = {one.label: tasks[one.label][0] for one in burst if one.label in tasks}
        report.faults += _newest_won(burst, of_burst) + _newest_ran_last(burst, of_burst)
    report.counts.update(_cases(history, enqueues, committed))
    return report


def _cases(history: list[dict[str, Any]], enqueues: dict[str, Enqueue], committed: set[str]) -> dict[str, int]:
    last_events = {entry["request"]: entry["event"] for entry in history if "request" in entry}
    outcomes = Counter((last_events[one.request], one.label in committed) for one in enqueues.values())
    return {
        "committed enqueues": len(committed),
        "committed enqueues with a fairness key": sum(enqueues[label].customer is not None for label in committed),
        "committed enqueues with debounce": sum(enqueues[label].burst is not None for label in committed),
        "enqueues that were rolled back": outcomes["rolled back", False],
        "enqueues whose web process was killed": outcomes["checking out", False] + outcomes["checking out", True],
        "committed enqueues whose COMMIT was not answered": outcomes["database error", True],
    }


def _enqueues(history: list[dict[str, Any]]) -> dict[str, Enqueue]:
    ended_at = {entry["request"]: entry["at"] for entry in history if entry["event"] in ("checked out", "rolled back")}
    return {
        label: Enqueue(
            label,
            customer,
            burst,
            None if reminder == label else reminder,
            request,
            position,
            entry["at"],
            ended_at.get(request, math.inf),
        )
        for entry in history
        if entry["event"] == "checking out" and (request := entry["request"])
        for position, (label, customer, burst, reminder) in enumerate(entry["enqueues"])
    }


def _tasks(database: Database) -> dict[str, list[Task]]:
    """The project's tasks by label."""
    tasks = defaultdict(list)
    for payload, *columns in database.rows(
        "SELECT t.payload, t.task_id, t.fairness_key, t.state, t.superseded_by, t.error_code,"
        " (SELECT COUNT(*) FROM orbit_attempt a WHERE a.task_id = t.task_id AND a.state = 'LOST'),"
        " (SELECT MIN(a.started_at) FROM orbit_attempt a WHERE a.task_id = t.task_id) FROM orbit_task t"
        " JOIN orbit_handler h ON h.handler_ref = t.handler_ref WHERE h.handler LIKE '%.shop.tasks.%'"
    ):
        tasks[json.loads(payload)["args"][0]].append(Task(*columns))
    return dict(tasks)


def _outcomes_are_true(history: list[dict[str, Any]], enqueues: dict[str, Enqueue], committed: set[str]) -> list[str]:
    """The project's table agrees with the web processes, and only committed enqueues reached a handler."""
    faults = []
    rolled_back = {entry["request"] for entry in history if entry["event"] == "rolled back"}
    for one in enqueues.values():
        if one.ended_at != math.inf and (one.label in committed) == (one.request in rolled_back):
            faults.append(f"enqueue {one.label}: the database and the web process disagree about its commit")
    ran = {entry["label"] for entry in history if entry["event"] == "started" and "label" in entry}
    return faults + [f"enqueue {label} was not committed, but ran" for label in ran - committed]


def _ran_as_enqueued(enqueue: Enqueue, task: Task) -> list[str]:
    faults = []
    if task.fairness_key != enqueue.customer:
        faults.append(f"enqueue {enqueue.label} had the fairness key {enqueue.customer}, its task {task.fairness_key}")
    was_given_up = task.error_code == "WORKER_LOST" and task.lost_attempts >= LOSSES_MAX
    if task.state != "SUCCEEDED" and task.superseded_by is None and not was_given_up:
        faults.append(f"enqueue {enqueue.label}: its task is {task.state} {task.error_code}")
    return faults


def _newest_won(burst: list[Enqueue], tasks: dict[str, Task]) -> list[str]:
    """No enqueue replaced a later one, and for each one that did not run, one ran that is not earlier."""
    by_task = {tasks[one.label].task_id: one for one in burst if one.label in tasks}
    winners = [one for one in burst if one.label in tasks and tasks[one.label].superseded_by is None]
    faults = []
    for one in burst:
        successor = by_task.get(tasks[one.label].superseded_by or "") if one.label in tasks else None
        if successor is not None and successor.precedes(one):
            faults.append(f"enqueue {one.label} was replaced by the older {successor.label}")
        elif all(winner.precedes(one) for winner in winners):
            faults.append(f"enqueue {one.label} did not run, and no newer one of its burst did")
    return faults


def _newest_ran_last(burst: list[Enqueue], tasks: dict[str, Task]) -> list[str]:
    """No enqueue ran after a later one. One that committed after the later one began does not precede it."""
    started_at = {label: task.started_at for label, task in tasks.items() if task.started_at is not None}
    ran = [one for one in burst if one.label in started_at]
    return [
        f"enqueue {older.label} ran after the newer {newer.label}"
        for older in ran
        for newer in ran
        if older.precedes(newer) and started_at[older.label] > started_at[newer.label]
    ]
