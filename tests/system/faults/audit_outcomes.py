"""Compares the bookings and the bank's payments of `teller` with Orbit's tasks. Imports nothing of Orbit."""

import json
import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.system.faults.auditor import OPERATOR, Database, Report, decided_by

# The last kind is a transfer with a single attempt. It may fail, but only if it was not booked.
TRANSFER, CHARGE, LAST_TRY = "transfer", "charge", "last-try"
EVERY = {TRANSFER: 1, CHARGE: 5, LAST_TRY: 10}  # There is one task of the kind for this many transfers.

TASKS = "orbit_task t JOIN orbit_handler h ON h.handler_ref = t.handler_ref WHERE h.handler LIKE '%.teller.tasks.%'"

ROLLED_BACK = "bookings rolled back"
FROM_RECORD = "transfers whose retry found them committed"
IN_FLIGHT = "searches that missed a request in flight"
CASES_MIN = {  # for 10,000 transfers
    ROLLED_BACK: 20,
    FROM_RECORD: 20,
    IN_FLIGHT: 50,
    f"{CHARGE}: SUCCEEDED by INQUIRY": 50,
    f"{CHARGE}: RETRY by INQUIRY": 20,
    f"{CHARGE}: SUCCEEDED by LATE_RESULT": 3,
    f"{LAST_TRY}: SUCCEEDED by INQUIRY": 3,
    f"{LAST_TRY}: FAILED by INQUIRY": 3,
}


class Task(NamedTuple):
    reference: str
    state: str
    result: object
    attempts: int
    decisions: list[tuple[str, str]]  # each with its source
    losses: int = 0


class Booking(NamedTuple):
    id: int
    reference: str
    attempt: int
    payer: int
    payee: int
    cents: int


@dataclass
class Evidence:
    tasks: list[Task]
    bookings: list[Booking]
    balances: dict[int, int]
    history: list[dict[str, Any]]  # of the workers and the bank


def audit_outcomes(evidence: Evidence, transfers: int, losses_max: float = math.inf) -> Report:
    """A transfer that was lost `losses_max` times has no further attempt, so it may fail if it was not booked."""
    faults = _each_happened_once(evidence, transfers, losses_max) + _balances_match(evidence)
    return Report(faults, _count_cases(evidence))


def audited_task_ids(orbit: Database) -> set[str]:
    return set(orbit.column(f"SELECT t.task_id FROM {TASKS}"))


def references(kind: str, numbers: range) -> list[str]:
    """The arguments of the tasks of one kind that are enqueued along with these transfers."""
    return [f"{kind}.{number}" for number in numbers if number % EVERY[kind] == 0]


def too_rare(counts: Counter[str], transfers: int) -> list[str]:
    wanted = {case: least * transfers // 10_000 for case, least in CASES_MIN.items()}
    return [f"only {counts[case]} x {case}, not {least}" for case, least in wanted.items() if counts[case] < least]


def read_evidence(orbit: Database, project: Database, history: list[dict[str, Any]]) -> Evidence:
    decisions = defaultdict(list)
    for task_id, data in orbit.rows("SELECT task_id, data FROM orbit_event WHERE type = 'RECONCILED'"):
        decisions[task_id].append((json.loads(data)["decision"], decided_by(data)))
    losses = Counter(orbit.column("SELECT task_id FROM orbit_attempt WHERE state IN ('LOST', 'UNKNOWN')"))
    tasks = [
        Task(json.loads(payload)["args"][0], state, json.loads(result or "null"), attempts, decisions[pk], losses[pk])
        for pk, payload, state, result, attempts in orbit.rows(
            f"SELECT t.task_id, t.payload, t.state, t.result, t.attempts FROM {TASKS}"
        )
    ]
    bookings = [Booking(*row) for row in project.rows(f"SELECT {', '.join(Booking._fields)} FROM teller_booking")]
    return Evidence(tasks, bookings, dict(project.rows("SELECT id, balance FROM teller_account")), history)


def _each_happened_once(evidence: Evidence, transfers: int, losses_max: float) -> list[str]:
    """Every task succeeded without an operator, and its result is the id of its only booking or payment."""
    effects: dict[str, list[object]] = defaultdict(list)
    for booking in evidence.bookings:
        effects[booking.reference].append(booking.id)
    for entry in evidence.history:
        if entry["event"] == "charged":
            effects[entry["reference"]].append(entry["payment"])
    stored = Counter(task.reference for task in evidence.tasks)
    expected = [reference for kind in EVERY for reference in references(kind, range(transfers))]
    faults = [f"{reference} has {stored[reference]} tasks" for reference in expected if stored[reference] != 1]
    for task in evidence.tasks:
        happened = effects[task.reference]
        if any(source == OPERATOR for _, source in task.decisions):
            faults.append(f"{task.reference} needed an operator")
        may_fail = _kind(task) == LAST_TRY or (_kind(task) == TRANSFER and task.losses >= losses_max)
        if may_fail and task.state == "FAILED" and not happened:
            continue
        if len(happened) != 1 or task.state != "SUCCEEDED":
            faults.append(f"{task.reference} happened {len(happened)} times and is {task.state}")
        elif task.result != happened[0]:
            faults.append(f"{task.reference} has the result {task.result}, not {happened[0]}")
    return faults


def _balances_match(evidence: Evidence) -> list[str]:
    """No transfer committed in part."""
    booked = Counter[int]()
    for booking in evidence.bookings:
        booked.update({booking.payer: -booking.cents, booking.payee: booking.cents})
    return [
        f"account {account} holds {balance}, but its bookings add up to {booked[account]}"
        for account, balance in evidence.balances.items()
        if balance != booked[account]
    ]


def _count_cases(evidence: Evidence) -> Counter[str]:
    counts = Counter(f"{_kind(task)}: {task.state}" for task in evidence.tasks)
    for task in evidence.tasks:
        counts.update(f"{_kind(task)}: {decision} by {source}" for decision, source in task.decisions)
    attempts = {task.reference: task.attempts for task in evidence.tasks}
    committed = {(booking.reference, booking.attempt) for booking in evidence.bookings}
    begun = {(entry["reference"], entry["attempt"]) for entry in evidence.history if entry["event"] == "booked"}
    counts[ROLLED_BACK] = len(begun - committed)
    counts[FROM_RECORD] = sum(attempt < attempts.get(reference, 0) for reference, attempt in committed)
    counts[IN_FLIGHT] = sum(entry["is_in_flight"] for entry in evidence.history if entry["event"] == "searched")
    return counts


def _kind(task: Task) -> str:
    return task.reference.partition(".")[0]
