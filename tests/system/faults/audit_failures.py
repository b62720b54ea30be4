"""Checks that `on_failure` was called once for each failed delivery of `courier`. Imports nothing of Orbit."""

import json
from collections import Counter
from typing import NamedTuple

from tests.system.faults.auditor import Database, Report

MODULE = "tests.system.faults.courier.tasks"
ALL_TASKS = f"orbit_task t JOIN orbit_handler h ON h.handler_ref = t.handler_ref WHERE h.handler LIKE '{MODULE}.%'"
SCANS = f"{ALL_TASKS} AND h.handler LIKE '%.scan%'"  # `audit_sequences` checks these.
TASKS = f"{ALL_TASKS} AND h.handler NOT LIKE '%.scan%'"

FAILURES, CALLS, REPEATED = "failures with on_failure", "calls of on_failure", "failures of a replay"
BY_STATE = {state: f"failures as {state}" for state in ("FAILED", "CANCELED", "EXPIRED", "REFUSED")}
BY_FATE = {
    "raises": "failures by an exception",
    "dies": "failures by a killed child",
    "vanishes": "failures by an operator's decision",
}


class Delivery(NamedTuple):
    """A task or its replay, or an outbox entry that did not become a task."""

    parcel: str
    fate: str
    state: str
    error_code: str | None


class Call(NamedTuple):
    """A task that `on_failure` enqueued, with the failure that its arguments describe."""

    failure: Delivery
    state: str
    error_code: str | None


def audit_failures(deliveries: list[Delivery], calls: list[Call]) -> Report:
    """At rest: failures and calls correspond one to one, and each call ran unless its workers were lost too often."""
    failed = [one for one in deliveries if one.state in BY_STATE]
    failures, called = Counter(map(_identity, failed)), Counter(_identity(call.failure) for call in calls)
    faults = [
        f"{one} {failures[one]} times, with {called[one]} calls of on_failure"
        for one in failures | called
        if failures[one] != called[one]
    ]
    faults += [
        f"the on_failure task of parcel {call.failure.parcel} is {call.state} {call.error_code}"
        for call in calls
        if call.state != "SUCCEEDED" and (call.state, call.error_code) != ("FAILED", "WORKER_LOST")
    ]
    counts = Counter({FAILURES: len(failed), CALLS: len(calls)})
    counts[REPEATED] = len(failed) - len({one.parcel for one in failed})
    counts.update(BY_STATE[one.state] for one in failed)
    counts.update(BY_FATE[one.fate] for one in failed if one.fate in BY_FATE)
    return Report(faults, counts)


def courier_task_ids(orbit: Database) -> set[str]:
    return set(orbit.column(f"SELECT t.task_id FROM {ALL_TASKS}"))


def read_deliveries(orbit: Database, project: Database) -> tuple[list[Delivery], list[Call]]:
    deliveries, calls = [], []
    for handler, text, state, code in orbit.rows(f"SELECT h.handler, t.payload, t.state, t.error_code FROM {TASKS}"):
        payload = json.loads(text)
        (parcel, fate), told = payload["args"], payload["kwargs"]
        if handler == f"{MODULE}.notify":
            failure = Delivery(parcel, fate, told["state"], told["error"] and told["error"]["code"])
            calls.append(Call(failure, state, code))
        else:
            deliveries.append(Delivery(parcel, fate, state, code))
    accepted = {one.parcel for one in deliveries}
    refused = "SELECT request, error_code, canceled_at FROM orbit_outbox_outboxentry WHERE state = 'REFUSED'"
    for text, code, canceled_at in project.rows(refused):
        parcel, fate = json.loads(text)["payload"]["args"]
        if parcel not in accepted and "sequence_key" not in json.loads(text):
            deliveries.append(Delivery(parcel, fate, "CANCELED" if canceled_at else "REFUSED", code))
    return deliveries, calls


def _identity(failure: Delivery) -> str:
    code = f" with {failure.error_code}" if failure.state in ("FAILED", "REFUSED") else ""
    return f"parcel {failure.parcel} ({failure.fate}) was {failure.state}{code}"
