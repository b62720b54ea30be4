"""The auditor of unique keys accepts a sound run, and reports each way in which one can be wrong."""

import math
from typing import Any

import pytest

from tests.system.faults.audit_unique import Task, audit_unique
from tests.system.faults.load_minimums import CASES_MIN

KEY = "queue", "handler", "key"
FIRST, SECOND = Task(10, 20, "a", KEY, attempts=2), Task(30, 40, "b", KEY, attempts=1)
SEEN_TO_END = {"event": "read", "at": 22, "ended": ["a"]}
CANCELED = {"event": "canceled", "at": 22, "task_id": "a", "state": "CANCELED"}


def call(name: str, began_at: int, task_id: str, key: tuple[str, ...] = KEY) -> list[dict[str, Any]]:
    return [
        {"event": "asked", "at": began_at, "unique_keys": {name: list(key)}},
        {"event": "accepted", "at": began_at + 2, "key": name, "task_id": task_id},
    ]


def test_a_sound_run_passes_and_its_cases_are_counted() -> None:
    of_another_handler = Task(15, 35, "c", ("queue", "other", "key"), attempts=1)
    before_the_end_was_committed = call("y-1", 21, "a")
    late_repeat = {"event": "accepted", "at": 50, "key": "x-1", "task_id": "a"}
    history = [*call("x-1", 9, "a"), *before_the_end_was_committed, SEEN_TO_END, *call("x-2", 29, "b"), late_repeat]

    report = audit_unique([SECOND, of_another_handler, FIRST], history)

    assert report.faults == []
    assert report.counts == {case: 1 for case in CASES_MIN if case.startswith("unique")} | {"unique tasks": 3}


@pytest.mark.parametrize("finished_at", [31, 50, math.inf])
def test_two_unfinished_tasks_with_one_key_are_reported(finished_at: float) -> None:
    report = audit_unique([SECOND, FIRST._replace(finished_at=finished_at)], [])

    assert report.faults == ["tasks a and b were both unfinished with one unique key"]


@pytest.mark.parametrize(
    ("history", "finding"),
    [
        ([*call("x-1", 23, "a"), SEEN_TO_END], "a, which had ended before the call"),
        ([*call("x-1", 23, "a"), CANCELED], "a, which had ended before the call"),
        (call("x-1", 31, "a"), "a, which had ended before the call"),
        (call("x-1", 25, "b"), "b, which was created after the call"),
        (call("x-1", 15, "a", ("queue", "handler", "other")), "a, which does not have its key"),
        (call("x-1", 15, "z"), "z, which does not have its key"),
    ],
)
def test_a_call_that_got_the_wrong_task_is_reported(history: list[dict[str, Any]], finding: str) -> None:
    assert audit_unique([FIRST, SECOND], history).faults == [f"unique call x-1 got task {finding}"]


@pytest.mark.parametrize(("released_at", "faults"), [(29, 0), (31, 1)])
def test_the_next_task_may_follow_a_cancel_request_or_a_deadline(released_at: int, faults: int) -> None:
    report = audit_unique([SECOND, FIRST._replace(finished_at=50, released_at=released_at)], [])

    assert len(report.faults) == faults


@pytest.mark.parametrize(("resumed_at", "faults"), [(0, 1), (41, 0)])
def test_a_task_that_gave_up_its_key_can_be_joined_only_after_a_retry(resumed_at: float, faults: int) -> None:
    first = FIRST._replace(finished_at=50, released_at=20, resumed_at=resumed_at)

    assert len(audit_unique([first, SECOND], call("x-1", 45, "a")).faults) == faults
