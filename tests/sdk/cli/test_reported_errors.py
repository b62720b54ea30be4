"""The CLI shows every error that a worker reported."""

import json

from tests.sdk.cli.conftest import Orbit
from tests.sdk.fake_api import NOW, OTHER, TASK, FakeApi

DECLINED = {"code": "DECLINED", "message": "no \x1b[2J funds", "details": {"amount": 5}}


def test_show_prints_the_workers_error_as_the_cause(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", error={"code": "STEP_UNKNOWN", "message": "m", "details": ["pay"], "cause": DECLINED})

    lines = orbit(f"task show {TASK}").out.splitlines()

    assert 'error details:    ["pay"]' in lines
    assert r"cause:            DECLINED: no \u001b[2J funds" in lines
    assert 'cause details:    {"amount":5}' in lines


def test_attempts_lists_timely_and_late_errors(api: FakeApi, orbit: Orbit) -> None:
    common = {"attempt_id": OTHER, "worker_name": "w", "started_at": NOW}
    late = {"outcome": "FAILED", "received_at": NOW, "error": DECLINED}
    attempts = [
        {**common, "attempt": 1, "state": "FAILED", "error": DECLINED},
        {**common, "attempt": 2, "state": "LOST", "late_report": late},
        {**common, "attempt": 3, "state": "RUNNING"},
    ]
    api.page(*attempts)
    api.page(*attempts)

    rows = [line.split("\t") for line in orbit(f"task attempts {TASK}").out.splitlines()[1:]]

    error = r"DECLINED: no \u001b[2J funds"
    assert [(row[1], row[4]) for row in rows] == [
        ("FAILED", error),
        ("LOST (reported FAILED too late)", error),
        ("RUNNING", "-"),
    ]
    assert json.loads(orbit(f"task attempts {TASK} --json").out)["items"] == attempts


def test_attempts_shows_which_ones_timed_out(api: FakeApi, orbit: Orbit) -> None:
    common = {"attempt_id": OTHER, "worker_name": "w", "started_at": "2026-01-01T00:00:00.000000Z"}
    api.page(
        {**common, "attempt": 1, "state": "CANCELED", "finished_at": "2026-01-01T00:00:02.100000Z"},
        {**common, "attempt": 2, "state": "LOST", "finished_at": "2026-01-01T00:00:07.000000Z"},
        {**common, "attempt": 3, "state": "CANCELED", "finished_at": "2026-01-01T00:00:01.000000Z"},
    )
    api.task(state="CANCELED", attempt_timeout_ms=2000)

    errors = [line.split("\t")[4] for line in orbit(f"task attempts {TASK}").out.splitlines()[1:]]

    assert errors == ["ATTEMPT_TIMEOUT: not finished within 2 s", "ATTEMPT_TIMEOUT: not finished within 2 s", "-"]
