"""The auditors of outcomes accept a sound run, and report each way in which one can be wrong."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.system.faults.audit_outcomes import CASES_MIN, FROM_RECORD, Booking, Evidence, Task, audit_outcomes, too_rare
from tests.system.faults.auditor import LATE_RESULT, OPERATOR, Books, Database, audit_late_results

TRANSFER = Task("transfer.0", "SUCCEEDED", 7, 2, [])
CHARGE = Task("charge.0", "SUCCEEDED", "p", 1, [("SUCCEEDED", "INQUIRY")])
LAST_TRY = Task("last-try.0", "FAILED", None, 1, [("FAILED", "INQUIRY")])
BOOKING = Booking(7, "transfer.0", attempt=1, payer=1, payee=2, cents=5)
PAYMENT = {"event": "charged", "reference": "charge.0", "payment": "p"}
SOUND = Evidence([TRANSFER, CHARGE, LAST_TRY], [BOOKING], {1: -5, 2: 5}, [PAYMENT])


def test_a_sound_run_passes_but_needs_enough_of_each_case() -> None:
    report = audit_outcomes(SOUND, transfers=1)

    assert (report.faults, report.counts[FROM_RECORD]) == ([], 1)
    assert len(too_rare(report.counts, 10_000)) == len(CASES_MIN)


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"bookings": [BOOKING, BOOKING]}, "transfer.0 happened 2 times and is SUCCEEDED"),
        ({"bookings": [BOOKING._replace(id=8)]}, "transfer.0 has the result 7, not 8"),
        ({"bookings": [BOOKING._replace(reference="last-try.0")]}, "last-try.0 happened 1 times and is FAILED"),
        ({"balances": {1: -5, 2: 0}}, "account 2 holds 0, but its bookings add up to 5"),
        ({"history": [PAYMENT, PAYMENT]}, "charge.0 happened 2 times and is SUCCEEDED"),
        ({"history": []}, "charge.0 happened 0 times and is SUCCEEDED"),
        ({"tasks": []}, "transfer.0 has 0 tasks"),
        ({"tasks": [CHARGE._replace(state="UNKNOWN")]}, "charge.0 happened 1 times and is UNKNOWN"),
        ({"tasks": [CHARGE._replace(decisions=[("SUCCEEDED", OPERATOR)])]}, "charge.0 needed an operator"),
    ],
)
def test_a_wrong_outcome_is_reported(changes: dict[str, Any], finding: str) -> None:
    assert finding in audit_outcomes(replace(SOUND, **changes), transfers=1).faults


@pytest.mark.parametrize(("losses", "bookings", "is_sound"), [(3, [], True), (2, [], False), (3, [BOOKING], False)])
def test_a_transfer_may_fail_only_unbooked_after_its_last_loss(
    losses: int, bookings: list[Booking], is_sound: bool
) -> None:
    evidence = Evidence([TRANSFER._replace(state="FAILED", losses=losses), CHARGE, LAST_TRY], bookings, {}, [PAYMENT])

    faults = audit_outcomes(evidence, transfers=1, losses_max=3).faults

    assert faults == ([] if is_sound else [f"transfer.0 happened {len(bookings)} times and is FAILED"])


@pytest.mark.parametrize(
    ("events", "finding"),
    [
        ("STARTED UNKNOWN late:SUCCEEDED", None),
        ("STARTED UNKNOWN late:CONTINUE STARTED", None),
        ("STARTED undone STARTED UNKNOWN late:CONTINUE", None),
        ("STARTED SUCCEEDED", "attempt 1 succeeded without its lease"),
        ("STARTED undone STARTED SUCCEEDED", "attempt 1 succeeded without its lease"),
        ("STARTED UNKNOWN late:FAILED", "a late result decided FAILED"),
        ("STARTED UNKNOWN operator:RETRY late:SUCCEEDED", "a late result changed it after RECONCILED"),
        ("STARTED UNKNOWN operator:RETRY STARTED UNKNOWN late:SUCCEEDED", "the late result is not that of attempt 2"),
    ],
)
def test_a_late_result_may_settle_only_its_own_attempt(tmp_path: Path, events: str, finding: str | None) -> None:
    books = Books(tmp_path)
    books.act("t", 1)
    with Database("sqlite:///:memory:") as database:
        database.rows("CREATE TABLE orbit_attempt AS SELECT 't' AS task_id, 1 AS number, 'LOST' AS state")
        database.rows("CREATE TABLE orbit_event (task_id, revision, type, data)")
        for revision, event in enumerate(events.split()):
            source, _, decision = event.partition(":")
            data = json.dumps({"decision": decision} | ({"source": LATE_RESULT} if source == "late" else {}))
            kind = "RECONCILED" if decision else event
            if event == "undone":
                kind, data = "RETRY_SCHEDULED", json.dumps({"reason": "NOT_DELIVERED"})
            database.rows(f"INSERT INTO orbit_event VALUES ('t', {revision}, '{kind}', '{data}')")

        assert audit_late_results(database, books) == ([f"task t: {finding}"] if finding else [])
