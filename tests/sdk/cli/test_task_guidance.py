"""`orbit task` says why a task is stuck, and what a decision does to it."""

import json
from typing import Any

import pytest

from orbit_sdk.cli.project import PROJECT_PROGRAM, Project
from orbit_sdk.cli.root import run
from orbit_sdk.credentials import Credentials
from orbit_sdk.tasks.controls import signal_key
from tests.sdk.cli.conftest import Orbit
from tests.sdk.fake_api import NOW, TASK, FakeApi, queue_object, task_object

NEVER = "9999-12-31T00:00:00Z"
PRICE = {"name": "price", "state": "DONE", "attempt": 1, "result": 5}
CHARGE = {"name": "charge", "state": "OPEN", "attempt": 1}
SUCCEED = f"task reconcile {TASK} --decision SUCCEEDED --revision 3 --reason r"


def attempt(number: int, state: str) -> dict[str, Any]:
    return {"attempt_id": f"{number:032}", "attempt": number, "state": state, "worker_name": "w-1", "started_at": NOW}


def shown(orbit: Orbit) -> dict[str, str]:
    done = orbit(f"task show {TASK}")
    assert (done.code, done.err) == (0, "")
    return {name: value.strip() for name, value in (line.split(":", 1) for line in done.out.splitlines())}


def test_succeeding_a_task_with_an_open_step_warns(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="SUCCEEDED")
    api.page(PRICE, CHARGE)

    done = orbit(SUCCEED)

    assert (done.code, done.out) == (0, f"{TASK} SUCCEEDED\n")
    assert "ended the whole task" in done.err and "'charge'" in done.err and "CONTINUE" in done.err


def test_failing_a_task_with_an_open_step_warns_about_a_replay(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="FAILED")
    api.page(PRICE, CHARGE)

    done = orbit(SUCCEED.replace("SUCCEEDED", "FAILED"))

    assert done.code == 0 and "a replay will run the step 'charge' again" in done.err


def test_continuing_without_a_result_warns(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="READY")

    done = orbit(SUCCEED.replace("SUCCEEDED", "CONTINUE --step charge"))

    assert done.code == 0 and "the step 'charge' returns None" in done.err


def test_the_warning_leaves_the_json_output_unchanged(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="SUCCEEDED")
    api.page(CHARGE)

    done = orbit(f"--json {SUCCEED}")

    assert json.loads(done.out) == {"task": task_object(state="SUCCEEDED")}
    assert "'charge'" in json.loads(done.err)["warning"]["message"]


def test_succeeding_a_task_without_an_open_step_does_not_warn(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="SUCCEEDED")
    api.page(PRICE)

    done = orbit(SUCCEED)

    assert (done.code, done.err) == (0, "")


def test_a_credential_that_cannot_read_steps_can_reconcile(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="SUCCEEDED", contents_hidden=True)

    done = orbit(SUCCEED)

    assert (done.code, done.err, len(api.seen)) == (0, "", 1)


def test_a_recorded_decision_exits_with_0_even_if_the_steps_cannot_be_read(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="SUCCEEDED")
    api.failure(404, "NOT_FOUND")

    done = orbit(SUCCEED)

    assert (done.code, done.out) == (0, f"{TASK} SUCCEEDED\n")
    assert "could not check for an open step: NOT_FOUND" in done.err


@pytest.mark.parametrize(
    ("last", "cause"),
    [("LOST", "worker lost: the lease of attempt 2 expired before w-1 reported an outcome"), ("UNKNOWN", None)],
)
def test_show_names_a_lost_worker_only_for_the_last_attempt(
    api: FakeApi, orbit: Orbit, last: str, cause: str | None
) -> None:
    api.task(state="UNKNOWN", attempts=2, losses=1)
    api.page(PRICE)
    api.page(attempt(1, "LOST"), attempt(2, last))

    lines = shown(orbit)

    assert (lines.get("cause"), lines.get("open step")) == (cause, None)


def test_show_names_the_loss_that_a_worker_reported(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1, losses=1)
    api.page(PRICE)
    api.page(attempt(1, "LOST") | {"error": {"code": "PROCESS_DIED", "message": "signal 9"}})

    assert shown(orbit)["cause"] == "worker lost: attempt 1 on w-1: PROCESS_DIED: signal 9"


def test_show_names_an_orderly_stop_although_it_is_no_loss(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1)
    api.page(PRICE)
    api.page(attempt(1, "LOST") | {"error": {"code": "DRAIN_EXPIRED", "message": "shut down"}})

    assert shown(orbit)["cause"] == "worker stopped: attempt 1 on w-1: DRAIN_EXPIRED: shut down"


def test_attempts_tells_a_retry_from_a_wait(api: FakeApi, orbit: Orbit) -> None:
    api.page(attempt(1, "WAITING") | {"error": {"code": "OSError", "message": "down"}}, attempt(2, "WAITING"))

    retry, wait = orbit(f"task attempts {TASK}").out.splitlines()[-2:]

    assert "(retried)" in retry and "OSError: down" in retry and "retried" not in wait


def test_show_does_not_blame_the_worker_for_a_timeout(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1, losses=1, error={"code": "ATTEMPT_TIMEOUT", "message": "too long"})
    api.page(PRICE)
    api.page(attempt(1, "LOST"))

    assert shown(orbit)["cause"] == "timed out: the lease of attempt 1 expired before w-1 reported an outcome"


def test_show_does_not_blame_the_worker_for_a_restore(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1, error={"code": "RESTORED", "message": "may have run"})
    api.page(PRICE)
    api.page(attempt(1, "LOST"))

    assert "cause" not in shown(orbit)


def test_show_does_not_take_the_end_of_a_lease_for_its_cause(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1, losses=1, error={"code": "ATTEMPT_TIMEOUT", "message": "too long"})
    api.page(PRICE)
    api.page(attempt(1, "LOST") | {"error": {"code": "LEASE_LOST", "message": "it ended"}})

    assert shown(orbit)["cause"] == "timed out: the lease of attempt 1 expired before w-1 reported an outcome"


def test_show_prints_an_unknown_task_even_if_its_history_cannot_be_read(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1, losses=1)
    api.failure(404, "NOT_FOUND")
    api.failure(404, "NOT_FOUND")

    done = orbit(f"task show {TASK}")

    assert done.code == 0 and "UNKNOWN" in done.out
    assert "could not check for an open step" in done.err and "could not check for a lost worker" in done.err


def test_show_prints_only_the_task_as_json(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN")

    assert json.loads(orbit(f"--json task show {TASK}").out) == {"task": task_object(state="UNKNOWN")}


@pytest.mark.parametrize(
    ("detail", "available_at", "expected"),
    [
        ({"children_left": 2}, NEVER, "after its child tasks"),
        ({"signals": ["yes", "no"], "children_left": 1}, NEVER, "after signal yes or signal no or its child tasks"),
        ({"signals": ["approved"], "until": NOW}, NOW, "2026-09-17 00:00:00Z"),
    ],
)
def test_show_says_when_a_waiting_task_becomes_available(
    api: FakeApi, orbit: Orbit, detail: dict[str, Any], available_at: str, expected: str
) -> None:
    api.task(state="SCHEDULED", available_at=available_at, waiting={"reason": "WAITS", "detail": detail})

    assert shown(orbit)["available"] == expected


def test_a_task_that_was_canceled_while_it_waited_has_no_available_time(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="CANCELED", available_at=NEVER)
    api.page()

    assert "available" not in shown(orbit)


def test_show_prints_a_canceled_task_even_if_its_events_cannot_be_read(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="CANCELED")
    api.failure(404, "NOT_FOUND")

    done = orbit(f"task show {TASK}")

    assert done.code == 0 and "CANCELED" in done.out
    assert "could not check for a cancel reason" in done.err


@pytest.mark.parametrize(("option", "key"), [("", signal_key(TASK, "approved")), ("--key mine", "mine")])
def test_a_signal_has_the_key_that_the_sdk_derives_unless_one_is_given(
    api: FakeApi, orbit: Orbit, option: str, key: str
) -> None:
    api.task()

    assert orbit(f"task signal {TASK} approved {option}").code == 0
    assert api.seen[0].headers["idempotency-key"] == key


def test_show_prints_the_progress(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="RUNNING", progress={"percent": 40, "message": "2 of 5"})

    assert shown(orbit)["progress"] == "40% 2 of 5"


def test_show_mentions_the_late_report_of_a_lost_worker(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1, losses=1)
    api.page()
    api.page({**attempt(1, "LOST"), "late_report": {"outcome": "SUCCEEDED", "received_at": NOW}})

    assert "It later reported SUCCEEDED" in shown(orbit)["cause"]


def test_in_a_project_the_hint_names_the_projects_command(api: FakeApi, orbit: Orbit, capsys) -> None:
    api.task(state="UNKNOWN", attempts=1, losses=1)
    api.page()
    api.page({**attempt(1, "LOST"), "late_report": {"outcome": "SUCCEEDED", "received_at": NOW}})

    run(["task", "show", TASK], Project(PROJECT_PROGRAM, Credentials.from_env, list))

    assert f"see {PROJECT_PROGRAM} --json task attempts {TASK}" in capsys.readouterr().out


def test_show_says_that_a_worker_still_reports_the_task(api: FakeApi, orbit: Orbit) -> None:
    api.task(state="UNKNOWN", attempts=1, losses=1)
    api.page()
    api.page({**attempt(1, "LOST"), "still_running": True})

    assert shown(orbit)["cause"] == "still running: the lease of attempt 1 expired, but w-1 still reports it"


def test_show_looks_up_the_name_of_a_queue_that_the_credentials_file_lacks(api: FakeApi, orbit: Orbit) -> None:
    api.task(queue_id="7" * 32)
    api.page(queue_object(name="later", queue_id="7" * 32))

    assert shown(orbit)["queue"] == "later"
