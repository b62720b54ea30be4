"""A bug that a retry in parts hides from the caller still reaches the log."""

from unittest.mock import Mock

import pytest
from django.db import OperationalError

from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.core.submission import submission
from tasks_app.domain.limits.quotas import RunningLimit
from tasks_app.observability import telemetry
from tasks_app.states import TaskState
from tests.tasks_app import factories as f

pytestmark = pytest.mark.main_job


@pytest.fixture(autouse=True)
def nothing_logged(monkeypatch):
    monkeypatch.setattr(telemetry, "_logged_at", {})


def logged(caplog):
    return [(record.levelname, bool(record.exc_info)) for record in caplog.records if hasattr(record, "what")]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (KeyError("a bug"), [("ERROR", True)]),
        (OperationalError(1114, "full"), [("WARNING", False)]),
        (RunningLimit("queue"), []),
    ],
)
def test_a_cycle_tells_a_bug_from_an_outage_and_a_lost_race(tenant, monkeypatch, caplog, error, expected):
    tasks = [f.submit(tenant), f.submit(tenant)]
    attempts = [f.run_one(tenant) for _ in tasks]
    monkeypatch.setattr(claims, "claim_alongside", Mock(side_effect=error))
    monkeypatch.setattr(telemetry, "LOG_THROTTLE_SECONDS", 3600)

    for attempt in attempts:
        run_cycle([f.report_of(attempt)], f.order(tenant))

    assert {f.state(task) for task in tasks} == {TaskState.SUCCEEDED}
    assert logged(caplog) == expected


def test_a_bug_in_the_claim_of_a_new_task_is_logged_with_its_traceback(tenant, monkeypatch, caplog):
    f.finish(f.running(tenant))
    monkeypatch.setattr(submission, "_cycles", [lambda intake: run_cycle([], f.order(tenant), intake)])
    monkeypatch.setattr(claims, "claim_alongside", Mock(side_effect=KeyError("a bug")))

    assert f.state(f.submit(tenant)) == TaskState.READY
    assert logged(caplog) == [("ERROR", True)] * 2  # The claim is tried again without the new task.
