"""The auditor of sequences accepts a sound run, and reports each way in which one can be wrong."""

from math import inf

import pytest

from tests.system.faults.audit_sequences import HTTP, OUTBOX, Call, Member, Task, audit_heads, audit_sequences

FIRST = Call("a", "route", "arrives", True, OUTBOX, "one", 0, began_at=0, confirmed_at=1)
SECOND = FIRST._replace(scan="b", group="two", began_at=2, confirmed_at=3)
A = Task("a", "SUCCEEDED", accepted_at=4, began_at=10, ended_at=11)
B = Task("b", "SUCCEEDED", accepted_at=4, began_at=20, ended_at=21)
FAILED, REPLAYED = A._replace(state="FAILED"), A._replace(state="FAILED", was_replayed=True)
OVERLAP, DISORDER = "route: scan b overlapped a", "route: scan b ran before the earlier a"
HEAD, WAITING = Member("route", is_waiting=False), Member("route", is_waiting=True)


@pytest.mark.parametrize(
    ("tasks", "findings"),
    [
        ([A, B], []),
        ([A._replace(began_at=30), B], []),  # Its worker was frozen, and logged the start late.
        ([A._replace(ended_at=22), B], [OVERLAP]),
        ([FAILED._replace(dismissed_at=19), B], []),
        ([FAILED._replace(dismissed_at=22), B], [OVERLAP]),
        ([REPLAYED, A._replace(is_replay=True, began_at=12, ended_at=13), B], []),
        ([REPLAYED, A._replace(is_replay=True, began_at=22, ended_at=23), B], [OVERLAP]),
        ([A._replace(state="CANCELED", began_at=inf), B], []),
        ([A._replace(state="CANCELED", began_at=inf, ended_at=22), B], [DISORDER]),
        ([A, B._replace(state="CANCELED", began_at=inf, ended_at=5)], []),
        ([A, B._replace(state="SCHEDULED", began_at=inf, ended_at=inf)], ["route: scan b never left its sequence"]),
        ([B], ["route: scan a has 0 tasks"]),
        ([A, A, B], ["route: scan a has 2 tasks"]),
    ],
)
def test_a_task_keeps_its_place_until_it_leaves(tasks: list[Task], findings: list[str]) -> None:
    assert audit_sequences([FIRST, SECOND], tasks).faults == findings


@pytest.mark.parametrize(
    ("calls", "findings"),
    [
        ([FIRST, SECOND], [DISORDER]),
        ([FIRST, FIRST._replace(scan="b", position=1)], [DISORDER]),
        ([FIRST._replace(way=HTTP), SECOND], [DISORDER]),
        ([FIRST._replace(way=HTTP), SECOND._replace(way=HTTP)], [DISORDER]),
        ([FIRST, SECOND._replace(way=HTTP)], []),
        ([FIRST._replace(confirmed_at=2.5), SECOND], []),
        ([FIRST, SECOND._replace(route="other")], []),
    ],
)
def test_only_calls_without_a_promised_order_may_swap(calls: list[Call], findings: list[str]) -> None:
    assert audit_sequences(calls, [A._replace(began_at=30, ended_at=31), B]).faults == findings


def test_a_withdrawn_call_has_no_place_and_must_not_run() -> None:
    calls = [FIRST._replace(fate="is withdrawn"), SECOND]
    placeholder = A._replace(state="CANCELED", attempts=0, began_at=inf, ended_at=22)

    assert audit_sequences(calls, [placeholder, B]).faults == []
    assert audit_sequences(calls, [A, B]).faults == ["route: scan a ran, although it is withdrawn"]


def test_only_a_failure_that_halts_needs_an_operator() -> None:
    assert OVERLAP in audit_sequences([FIRST, SECOND], [FAILED, B]).faults
    assert audit_sequences([FIRST._replace(halts=False), SECOND], [FAILED, B]).faults == []


@pytest.mark.parametrize(
    ("members", "rechecked", "findings"),
    [
        ([HEAD, WAITING, WAITING], set(), []),
        ([WAITING], {"route"}, []),
        ([HEAD._replace(route="other"), WAITING], set(), ["route waits for nothing"]),
        ([HEAD, HEAD], {"route"}, ["route has 2 heads"]),
    ],
)
def test_a_sequence_has_one_head(members: list[Member], rechecked: set[str], findings: list[str]) -> None:
    assert audit_heads(members, rechecked) == findings
