"""The auditor of the outbox reports a unique call that was lost to the cancel before it, and calls out of order."""

import json
from unittest.mock import Mock

import pytest

from tests.system.faults.audit_outbox import AFTER_CANCEL, audit_outbox
from tests.system.faults.auditor import Report

HISTORY = [
    {"event": "checking out", "at": 1, "request": "1", "enqueues": [["old", None, None, "old"]]},
    {"event": "checking out", "at": 2, "request": "2", "enqueues": [["new", None, None, "old"]]},
]


def audit(
    entries: dict[str, str], states: dict[str, str], history: list = HISTORY, starts: dict | None = None
) -> Report:
    """`entries` has the task of each committed enqueue. A task's id is the label of the enqueue that created it."""
    orbit, project = Mock(), Mock()
    orbit.rows.return_value = [
        (json.dumps({"args": [one]}), one, None, states[one], None, None, 0, (starts or {}).get(one)) for one in states
    ]
    project.column.return_value = list(entries)
    project.rows.return_value = [
        (json.dumps({"payload": {"args": [label]}}), "SENT", task_id, "") for label, task_id in entries.items()
    ]
    return audit_outbox(orbit, project, history)


@pytest.mark.parametrize(("old", "cases"), [("CANCELED", 1), ("SUCCEEDED", 0)])
def test_a_sound_run_passes_and_only_a_cancel_that_came_in_time_counts(old: str, cases: int) -> None:
    report = audit({"old": "old", "new": "new"}, {"old": old, "new": "SUCCEEDED"})

    assert (report.faults, report.counts[AFTER_CANCEL]) == ([], cases)


@pytest.mark.parametrize(
    ("entries", "states", "finding"),
    [
        ({"old": "old", "new": "old"}, {"old": "CANCELED"}, "new joined the task that was canceled before it"),
        ({"old": "old", "new": "new"}, {"old": "CANCELED", "new": "CANCELED"}, "new: its task is CANCELED None"),
        ({"old": "old"}, {"old": "CANCELED"}, "old: its task is CANCELED None"),
    ],
)
def test_a_lost_call_is_reported(entries: dict[str, str], states: dict[str, str], finding: str) -> None:
    assert audit(entries, states).faults == [f"enqueue {finding}"]


@pytest.mark.parametrize(("committed_at", "findings"), [(2, ["enqueue old ran after the newer new"]), (4, [])])
def test_an_older_debounced_call_may_run_last_only_if_it_committed_late(committed_at: int, findings: list[str]) -> None:
    history = [
        {"event": "checking out", "at": 1, "request": "1", "enqueues": [["old", None, "product", None]]},
        {"event": "checked out", "at": committed_at, "request": "1"},
        {"event": "checking out", "at": 3, "request": "2", "enqueues": [["new", None, "product", None]]},
    ]
    states = {"old": "SUCCEEDED", "new": "SUCCEEDED"}

    assert audit({"old": "old", "new": "new"}, states, history, {"old": 20, "new": 10}).faults == findings
