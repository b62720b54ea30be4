"""Checks the sequences of `courier`, in which the scans of a route run in order. Imports nothing of Orbit.

A server records a time before its commit, and a function logs its start after one. Each check compares the first kind
of time with the second, so a frozen process cannot cause a false finding.
"""

import itertools
import json
import math
from collections import Counter, defaultdict
from typing import Any, NamedTuple

from tests.system.faults.audit_failures import SCANS
from tests.system.faults.auditor import ENDS, Database, Report

US = 1_000_000
WITHOUT_TIME = 200_000_000_000 * US  # A later `available_at` stands for none.
OUTBOX, HTTP = "the outbox", "HTTP"
NEVER_SENT = "is withdrawn", "is refused"  # fates

ACCEPTED = {way: f"tasks of sequences through {way}" for way in (OUTBOX, HTTP)}
WAITED_FOR = {
    "REPLAYED": "halted sequences that continued after a replay",
    "DISMISSED": "halted sequences that continued after a dismissal",
    "FAILED": "sequences that continued after a failure without a halt",
    "CANCELED": "sequences that continued after a cancel",
    "EXPIRED": "sequences that continued after an expiry",
    "RETRIED": "sequences that waited for several attempts of a task",
}
FULL_BATCHES = "batches of sequences that met a full queue"
RESENT = "outbox entries of sequences that were postponed"
LOOKS = "audits of sequences while tasks waited in them"


class Call(NamedTuple):
    """What a scanner asked for. Times are in seconds, and `confirmed_at` is infinite if the outcome is unknown."""

    scan: str
    route: str  # the sequence key
    fate: str
    halts: bool
    way: str
    group: str  # the transaction or the batch
    position: int  # within the group
    began_at: float
    confirmed_at: float

    def precedes(self, other: Call) -> bool:
        if self.group == other.group:
            return self.position < other.position
        may_be_overtaken = (self.way, other.way) == (OUTBOX, HTTP)
        return self.confirmed_at < other.began_at and not may_be_overtaken


class Task(NamedTuple):
    """A call's task, or a replay of it. A time is infinite if its event has not happened."""

    scan: str
    state: str
    accepted_at: float
    began_at: float  # according to its function
    ended_at: float
    attempts: int = 1
    dismissed_at: float = math.inf
    is_replay: bool = False
    was_replayed: bool = False


class Turn(NamedTuple):
    """The time from a call's first start until it, or its last replay, let the sequence continue."""

    call: Call
    accepted_at: float
    began_at: float
    left_at: float
    ending: str


class Member(NamedTuple):
    """A task that is unfinished or halts its sequence."""

    route: str
    is_waiting: bool


def audit_sequences(calls: list[Call], tasks: list[Task]) -> Report:
    """At rest: each confirmed call became one task, and each sequence ran to its end, one task at a time, in order."""
    report, by_scan, by_route = Report(), defaultdict(list), defaultdict(list)
    for task in tasks:
        by_scan[task.scan].append(task)
    for call in calls:
        count = sum(not task.is_replay for task in by_scan[call.scan])
        if call.fate in NEVER_SENT:
            if any(task.attempts for task in by_scan[call.scan]):
                report.faults.append(f"{call.route}: scan {call.scan} ran, although it {call.fate}")
        elif count == 1:
            by_route[call.route].append(_turn(call, by_scan[call.scan]))
            report.counts[ACCEPTED[call.way]] += 1
        elif count or call.confirmed_at < math.inf:
            report.faults.append(f"{call.route}: scan {call.scan} has {count} tasks")
    for route, turns in by_route.items():
        report.faults += [f"{route}: {fault}" for fault in _disorders(turns)]
        report.counts.update(
            WAITED_FOR[one.ending]
            for one in turns
            if one.ending in WAITED_FOR
            and any(
                one.call.precedes(it.call) and it.accepted_at < one.left_at < it.began_at < math.inf for it in turns
            )
        )
    return report


def audit_heads(members: list[Member], rechecked: set[str]) -> list[str]:
    """At every moment, all but one member of a sequence wait. All may wait if a sweep is due to recheck it."""
    heads = Counter(one.route for one in members if not one.is_waiting)
    headless = {one.route for one in members} - heads.keys() - rechecked
    return [
        *(f"{route} waits for nothing" for route in sorted(headless)),
        *(f"{route} has {count} heads" for route, count in heads.items() if count > 1),
    ]


def _turn(call: Call, tasks: list[Task]) -> Turn:
    last = min(tasks, key=lambda task: task.was_replayed)
    left_at, ending = last.ended_at, last.state
    if last.state == "FAILED" and call.halts:
        left_at, ending = last.dismissed_at, "DISMISSED"
    elif last.is_replay:
        ending = "REPLAYED"
    elif last.state == "SUCCEEDED" and last.attempts > 1:
        ending = "RETRIED"
    return Turn(call, min(task.accepted_at for task in tasks), min(task.began_at for task in tasks), left_at, ending)


def _disorders(turns: list[Turn]) -> list[str]:
    faults = [f"scan {one.call.scan} never left its sequence" for one in turns if one.left_at == math.inf]
    for first, second in itertools.combinations(sorted(turns, key=lambda one: one.began_at), 2):
        if first.began_at >= second.left_at:
            continue
        if second.began_at < first.left_at:
            faults.append(f"scan {second.call.scan} overlapped {first.call.scan}")
        elif second.call.precedes(first.call):
            faults.append(f"scan {first.call.scan} ran before the earlier {second.call.scan}")
    return faults


def read_calls(history: list[dict[str, Any]]) -> list[Call]:
    confirmed_at = {entry["group"]: entry["at"] for entry in history if entry["event"] == "scanned"}
    return [
        Call(scan, route, fate, halts, entry["way"], group, position, entry["at"], confirmed_at.get(group, math.inf))
        for entry in history
        if entry["event"] == "scanning" and (group := entry["group"])
        for position, (scan, route, fate, halts, *_) in enumerate(entry["scans"])
    ]


def read_tasks(orbit: Database, history: list[dict[str, Any]]) -> list[Task]:
    began_at: dict[str, float] = defaultdict(lambda: math.inf)
    for entry in history:
        if entry["event"] == "started":
            began_at[entry["task_id"]] = min(began_at[entry["task_id"]], entry["at"])
    rows = orbit.rows(
        "SELECT t.task_id, t.payload, t.state, t.created_at, t.finished_at, t.attempts, t.dismissed_at,"
        f" t.replayed_from, t.replayed_as FROM {SCANS}"
    )
    return [
        Task(
            *(json.loads(payload)["args"][0], state, created_at / US, began_at[task_id]),
            ended_at=(finished_at or math.inf) / US,
            attempts=attempts,
            dismissed_at=(dismissed_at or math.inf) / US,
            is_replay=original is not None,
            was_replayed=replay is not None,
        )
        for task_id, payload, state, created_at, finished_at, attempts, dismissed_at, original, replay in rows
    ]


def read_members(orbit: Database, namespace_id: str) -> tuple[list[Member], set[str]]:
    with orbit.snapshot():
        rows = orbit.rows(
            f"SELECT sequence_key, state = 'SCHEDULED' AND available_at > {WITHOUT_TIME} FROM orbit_task"
            f" WHERE namespace_id = '{namespace_id}' AND sequence_key IS NOT NULL"
            f" AND (state NOT IN {ENDS} OR attention = 'DEAD' AND sequence_continues IS NULL)"
            " AND payload NOT LIKE '%is withdrawn%'"  # The tombstone of a canceled entry has no place.
        )
        rechecked = orbit.column("SELECT sequence_key FROM orbit_sequence WHERE recheck_at IS NOT NULL")
    return [Member(route, bool(is_waiting)) for route, is_waiting in rows], set(rechecked)


def count_refusals(project: Database, history: list[dict[str, Any]]) -> Counter[str]:
    """Counts the refusals after which a later call could have overtaken an earlier one."""
    resent = "SELECT COUNT(*) FROM orbit_outbox_outboxentry WHERE attempts > 0 AND request LIKE '%sequence_key%'"
    full = {entry["group"] for entry in history if entry["event"] == "no room for scans"}
    return Counter({RESENT: project.value(resent), FULL_BATCHES: len(full)})
