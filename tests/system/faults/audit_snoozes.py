"""Checks the snoozes and holds of `courier`, whose deliveries share one queue. Imports nothing of Orbit.

A frozen server can commit long after the time that it records, so a hold counts from when a query showed its snooze.
Like a pause, a hold does not stop a claim that has already read the limits.
"""

import math
from typing import Any, NamedTuple

from tests.system.faults.audit_failures import TASKS
from tests.system.faults.auditor import Database, Report

US = 1_000_000
ROUNDING_SECONDS = 0.001
SNOOZES, BEYOND_ATTEMPTS = "snoozes", "tasks that succeeded after more snoozes than they had attempts"
HOLDS = {"queue": "holds of a queue", "fairness_key": "holds of a key"}
WAITED = {hold: f"starts that waited for {name}" for hold, name in HOLDS.items()}
ATTEMPTS_MAX = 2  # of any delivery


class Attempt(NamedTuple):
    """An attempt whose function ran. Times are in seconds."""

    task_id: str
    number: int
    state: str
    fairness_key: str | None
    accepted_at: float  # of its task
    recorded_at: float  # its start, according to the server
    began_at: float  # according to its function
    seen_at: float = math.inf  # when a query showed its end
    until: float | None = None  # of its snooze
    hold: str | None = None
    may_expire: bool = False
    server: str = ""  # that recorded its start


def audit_snoozes(attempts: list[Attempt]) -> Report:
    """No snooze counted as a failure, and neither its task nor one behind its hold started before its end."""
    report = Report()
    by_number = {(one.task_id, one.number): one for one in attempts}
    for one in attempts:
        if one.until is None or one.state == "LOST":
            continue
        following, until = by_number.get((one.task_id, one.number + 1)), one.until - ROUNDING_SECONDS
        if one.state != "WAITING" and not one.may_expire:
            report.faults.append(f"task {one.task_id} snoozed, but its attempt is {one.state}")
        if following and following.began_at < until:
            report.faults.append(f"task {one.task_id} started during its snooze")
        report.counts[SNOOZES] += 1
        if following and following.state == "SUCCEEDED":
            earlier = [by_number.get((one.task_id, number)) for number in range(1, following.number)]
            report.counts[BEYOND_ATTEMPTS] += sum(it.state == "WAITING" for it in earlier if it) > ATTEMPTS_MAX
        if one.hold:
            behind = [it for it in attempts if one.hold == "queue" or it.fairness_key == one.fairness_key]
            later = [it for it in behind if it.recorded_at > one.seen_at and it.task_id != one.task_id]
            early = [it for it in later if it.began_at < until and not _may_have_raced(it, one, later)]
            report.faults += [f"task {it.task_id} started during a hold" for it in early]
            report.counts[HOLDS[one.hold]] += 1
            report.counts[WAITED[one.hold]] += sum(
                it.number == 1 and one.seen_at < it.accepted_at < until for it in later
            )
    return report


def _may_have_raced(attempt: Attempt, snoozed: Attempt, later: list[Attempt]) -> bool:
    """Whether the attempt's claim may have read the limits before the hold.

    A claim records the time at which it locks its tasks, a round trip after that read. A server runs one claim of a
    tenant at a time, so only its first one can be that old, and only for tasks that existed by then.
    """
    first_at = min(it.recorded_at for it in later if it.server == attempt.server)
    return attempt.recorded_at == first_at and attempt.accepted_at < snoozed.seen_at


def read_attempts(
    orbit: Database, history: list[dict[str, Any]], seen_at: dict[tuple[str, int], float]
) -> list[Attempt]:
    """`seen_at` says when each revision of a scheduled task was first seen."""
    began_at = {entry["attempt_id"]: entry["at"] for entry in history if entry["event"] == "started"}
    snoozes = {entry["attempt_id"]: entry for entry in history if entry["event"] == "snoozed"}
    rows = orbit.rows(
        "SELECT a.attempt_id, a.task_id, a.number, a.state, t.fairness_key, t.created_at, a.started_at, t.deadline_at,"
        " (SELECT MAX(e.revision) FROM orbit_event e WHERE e.task_id = a.task_id AND e.created_at = a.finished_at),"
        f" a.node_id FROM orbit_attempt a, {TASKS} AND t.task_id = a.task_id"
    )
    return [
        Attempt(
            *(task_id, number, state, key, created_at / US, started_at / US, began_at[attempt_id]),
            seen_at=seen_at.get((task_id, revision), math.inf),
            until=snoozes.get(attempt_id, {}).get("until"),
            hold=snoozes.get(attempt_id, {}).get("hold"),
            may_expire=deadline_at is not None,
            server=server,
        )
        for attempt_id, task_id, number, state, key, created_at, started_at, deadline_at, revision, server in rows
        if attempt_id in began_at
    ]
