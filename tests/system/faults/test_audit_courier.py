"""The auditors of `on_failure` and of snoozes accept a sound run, and report each way in which one can be wrong."""

import pytest

from tests.system.faults.audit_failures import Call, Delivery, audit_failures
from tests.system.faults.audit_snoozes import Attempt, audit_snoozes

FAILED = Delivery("1", "raises", "FAILED", "E")
CALL = Call(FAILED, "SUCCEEDED", None)
SNOOZED = Attempt("a", 1, "WAITING", "key", 0, 1, 1, seen_at=2, until=5, hold="fairness_key")
OTHER = Attempt("b", 1, "SUCCEEDED", "key", 3, 4, 4)
RACED = Attempt("c", 1, "SUCCEEDED", "key", 1, 2.1, 2.2)


@pytest.mark.parametrize(
    ("deliveries", "calls", "findings"),
    [
        ([FAILED, FAILED], [CALL, CALL], []),
        ([FAILED], [], ["1 times, with 0 calls"]),
        ([FAILED], [CALL, CALL], ["1 times, with 2 calls"]),
        ([FAILED, FAILED], [CALL], ["2 times, with 1 calls"]),
        ([FAILED._replace(state="SUCCEEDED")], [CALL], ["0 times, with 1 calls"]),
        ([FAILED._replace(state="EXPIRED")], [CALL], ["EXPIRED 1 times, with 0 calls", "0 times, with 1 calls"]),
        ([FAILED], [Call(FAILED, "FAILED", "TypeError")], ["is FAILED TypeError"]),
    ],
)
def test_each_failure_needs_one_call(deliveries: list[Delivery], calls: list[Call], findings: list[str]) -> None:
    faults = audit_failures(deliveries, calls).faults

    assert len(faults) == len(findings)
    assert all(finding in fault for finding, fault in zip(findings, faults, strict=True))


@pytest.mark.parametrize(
    ("attempts", "findings"),
    [
        ([SNOOZED, OTHER._replace(began_at=5)], []),
        ([SNOOZED, OTHER._replace(recorded_at=1.5)], []),
        ([SNOOZED, OTHER._replace(fairness_key="other")], []),
        ([SNOOZED._replace(state="LOST"), OTHER], []),
        ([SNOOZED, RACED, RACED._replace(task_id="d", recorded_at=2.2, server="other")], []),
        ([SNOOZED, RACED, RACED._replace(task_id="d", recorded_at=2.2)], ["task d started during a hold"]),
        ([SNOOZED, OTHER], ["task b started during a hold"]),
        ([SNOOZED._replace(hold="queue"), OTHER._replace(fairness_key=None)], ["task b started during a hold"]),
        ([SNOOZED, OTHER._replace(task_id="a", number=2)], ["task a started during its snooze"]),
        ([SNOOZED._replace(state="FAILED")], ["task a snoozed, but its attempt is FAILED"]),
    ],
)
def test_nothing_may_start_during_a_snooze_or_its_hold(attempts: list[Attempt], findings: list[str]) -> None:
    assert audit_snoozes(attempts).faults == findings
