"""The auditor's checks of fairness keys. Like `auditor`, it imports nothing of Orbit.

An attempt started at some moment between its recorded start and the first line that its handler logged. The checks use
whichever of the two is in Orbit's favor, so a process that was frozen in between causes no finding.
"""

import itertools
import json
import time
from bisect import bisect_left
from collections import defaultdict
from typing import Any, NamedTuple

from tests.system.faults.auditor import LEASED, Database, Report

RATE_WINDOW = 100  # the most consecutive starts that are compared with a rate
CLOSED_SECONDS = 3_600  # no start rate of a run makes a key wait this long
US = 1_000_000

Key = tuple[str, str]  # queue id, fairness key


class Run(NamedTuple):
    """An attempt whose handler ran, in microseconds. `ended` is None unless it kept its lease until then."""

    recorded: int
    began: int
    ended: int | None
    task_id: str


def audit_keys(database: Database, history: list[dict[str, Any]]) -> Report:
    """At rest: limits, rates and pauses held, and tasks kept their keys."""
    report, runs = Report(), _runs_by_key(database, history)
    limits = {entry["queue_id"]: entry for entry in history if entry["event"] == "key limits"}
    for (queue_id, key), its in runs.items():
        if queue_id in limits:
            defaults, own = limits[queue_id]["defaults"], limits[queue_id]["exceptions"].get(key, {})
            name = f"key {key} of queue {queue_id}"
            _limit_held(report, name, its, own.get("max_running", defaults["key_max_running"]))
            if rate := own.get("start_rate", defaults.get("key_start_rate")):
                _rate_held(report, name, its, rate["starts"], rate["per_ms"] * 1000)
    _pauses_held(report, database, history, runs)
    _keys_were_kept(report, database, history)
    report.faults += audit_key_rows(database)
    return report


def audit_key_rows(database: Database) -> list[str]:
    """What must hold at every moment: no key has more slots than its limit, and claims can find every ready task."""
    running = {
        (queue_id, key): count
        for queue_id, key, count in database.rows(
            "SELECT queue_id, fairness_key, COUNT(*) FROM orbit_task"
            f" WHERE fairness_key IS NOT NULL AND state IN {LEASED} GROUP BY queue_id, fairness_key"
        )
    }
    defaults = dict(database.rows("SELECT queue_id, key_max_running FROM orbit_queue"))
    own = {
        (queue_id, key): most
        for queue_id, key, most in database.rows(
            "SELECT queue_id, fairness_key, max_running FROM orbit_fairness_key WHERE max_running IS NOT NULL"
        )
    }
    faults = [
        f"key {key} of queue {queue_id}: {count} slots held, limit {most}"
        for (queue_id, key), count in running.items()
        if (most := own.get((queue_id, key), defaults[queue_id])) is not None and count > most
    ]
    group = "queue_id, fairness_key, lane, handler_ref, tier"
    ready = set(
        database.rows(
            f"SELECT DISTINCT {group} FROM orbit_task WHERE state = 'READY' AND lane < 2 AND fairness_key IS NOT NULL"
        )
    )
    # The reverse need not hold: a row without a task stays until a claim or maintenance sees it.
    listed = set(database.rows(f"SELECT {group} FROM orbit_key_backlog"))
    faults += [f"key {row[1]} of queue {row[0]}: its ready tasks are stranded" for row in ready - listed]
    faults += [
        f"key {key} of queue {queue_id}: it holds no slot and is not paused, but its tasks are stranded"
        for queue_id, key in database.rows(
            "SELECT DISTINCT b.queue_id, b.fairness_key FROM orbit_key_backlog b LEFT JOIN orbit_fairness_key k"
            " ON k.queue_id = b.queue_id AND k.fairness_key = b.fairness_key"
            f" WHERE b.opens_at > {int(time.time() + CLOSED_SECONDS) * US} AND k.paused IS NOT TRUE"
        )
        if (queue_id, key) not in running
    ]
    return faults


def _runs_by_key(database: Database, history: list[dict[str, Any]]) -> dict[Key, list[Run]]:
    began = {entry["attempt_id"]: int(entry["at"] * US) for entry in history if entry["event"] == "started"}
    ended = {entry["attempt_id"]: int(entry["at"] * US) for entry in history if entry["event"] == "ended"}
    runs: dict[Key, list[Run]] = defaultdict(list)
    for queue_id, key, task_id, attempt_id, state, started_at in database.rows(
        "SELECT t.queue_id, t.fairness_key, t.task_id, a.attempt_id, a.state, a.started_at FROM orbit_attempt a"
        " JOIN orbit_task t ON t.task_id = a.task_id WHERE t.fairness_key IS NOT NULL ORDER BY a.started_at"
    ):
        if attempt_id in began:
            until = None if state in ("LOST", "RUNNING") else ended.get(attempt_id)
            runs[queue_id, key].append(Run(started_at, began[attempt_id], until, task_id))
    return runs


def _limit_held(report: Report, name: str, runs: list[Run], limit: int) -> None:
    changes = sorted(change for run in runs if run.ended for change in ((run.began, 1), (run.ended, -1)))
    at_once = list(itertools.accumulate(change for _, change in changes))
    if max(at_once, default=0) > limit:
        report.faults.append(f"{name}: {max(at_once)} ran at once, key limit {limit}")
    report.counts["starts that reached a key's limit"] += at_once.count(limit)


def _rate_held(report: Report, name: str, runs: list[Run], starts: int, per_us: int) -> None:
    """Any period has at most one full burst, and what the rate adds during the period."""
    for first, run in enumerate(runs):
        until = itertools.accumulate((later.began for later in runs[first : first + RATE_WINDOW]), max)
        for count, end in enumerate(until, start=1):
            if (count - starts) * per_us > (end - run.recorded) * starts:
                rate = f"{starts} in {per_us // 1000} ms"
                report.faults.append(f"{name}: {count} starts in {(end - run.recorded) // 1000} ms, key rate {rate}")
                return
    left = float(starts)
    for earlier, later in itertools.pairwise(runs):
        left = min(starts, max(0, left - 1) + (later.recorded - earlier.recorded) * starts / per_us)
        report.counts["starts that used up a key's rate"] += left < 2


def _pauses_held(report: Report, database: Database, history: list[dict[str, Any]], runs: dict[Key, list[Run]]) -> None:
    """Nothing started between the confirmation of a pause and the request to resume."""
    pauses: dict[Key, list[tuple[int, int]]] = defaultdict(list)
    for entry in history:
        if entry["event"] == "resuming":
            pauses[entry["queue_id"], entry["key"]].append((int(entry["paused_at"] * US), int(entry["at"] * US)))
    accepted_at = dict(database.rows("SELECT task_id, created_at FROM orbit_task WHERE fairness_key IS NOT NULL"))
    for (queue_id, key), periods in pauses.items():
        report.counts["pauses of a key"] += len(periods)
        for run in runs.get((queue_id, key), ()):
            if before := bisect_left(periods, (run.recorded,)):  # the number of pauses that began before it
                resumed_at = periods[before - 1][1]
                if run.began < resumed_at:
                    report.faults.append(f"task {run.task_id} started while its key was paused")
                report.counts["starts that waited for a paused key"] += accepted_at[run.task_id] < resumed_at


def _keys_were_kept(report: Report, database: Database, history: list[dict[str, Any]]) -> None:
    """After all its attempts, a task has the key that its client, its parent or its plan gave it."""
    asked = {key: its for entry in history if entry["event"] == "asked" for key, its in entry["fairness_keys"].items()}
    expected = {entry["task_id"]: asked.get(entry["key"]) for entry in history if entry["event"] == "accepted"}
    of_plans = {
        plan_id: json.loads(definition)["task"].get("fairness_key")
        for plan_id, definition in database.rows("SELECT plan_id, definition FROM orbit_plan_version")
    }
    rows = database.rows(
        "SELECT task_id, fairness_key, parent_task_id, plan_id, attempts, resource_ref, queue_id FROM orbit_task"
    )
    stored = {row[0]: row[1] for row in rows}
    for task_id, key, parent_id, plan_id, attempts, resource_ref, _ in rows:
        given = stored[parent_id] if parent_id else of_plans[plan_id] if plan_id else expected.get(task_id, key)
        if key != given:
            report.faults.append(f"task {task_id} was given the fairness key {given}, and has {key}")
        if key is not None:
            report.counts["tasks with a fairness key"] += 1
            report.counts["keyed tasks with several attempts"] += attempts > 1
            report.counts["keyed children"] += parent_id is not None
            report.counts["tasks with a fairness key and a resource key"] += resource_ref is not None
    report.counts["fairness keys"] = len({(row[-1], row[1]) for row in rows if row[1] is not None})
