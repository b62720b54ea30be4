"""What the worker's log says when an attempt fails, waits, or exceeds its timeout."""

import json
from typing import Any

import pytest

from orbit_sdk.worker.outcomes import Report, lost
from orbit_sdk.worker.reporting.events import EventLog
from tests.support.sdk.worker_session import Session


def logged(session: Session, caplog: pytest.LogCaptureFixture, *events: str) -> list[str]:
    with caplog.at_level("DEBUG", logger="orbit_sdk.worker"):
        for event, fields in session.events:
            if event in events:
                EventLog().emit(event, **fields)
    return caplog.messages


@pytest.mark.parametrize(
    ("wait", "text"),
    [
        ({"signals": ["approved", "rejected"]}, "signal approved or signal rejected"),
        ({"children": True, "until": "2030-01-01T00:00:00Z"}, "its child tasks or the time 2030-01-01T00:00:00Z"),
    ],
)
def test_a_suspended_task_logs_what_it_waits_for(
    wait: dict[str, Any], text: str, caplog: pytest.LogCaptureFixture
) -> None:
    session = Session()
    session.occupy_slot()
    session.protocol.report(session.executed[0], Report("WAITING", wait=json.dumps(wait)))

    session.answer(session.sent()[0], "COMMITTED", state="SCHEDULED")

    assert logged(session, caplog, "task_ended") == [f"h t ran for 0.000 s and waits for {text}"]


@pytest.mark.parametrize(
    ("state", "text", "will_retry"),
    [
        ("SCHEDULED", " on attempt 2 and will be retried", True),
        ("READY", " on attempt 2 and will be retried", True),
        ("FAILED", ", now FAILED", False),
    ],
)
def test_a_failed_attempt_logs_whether_it_will_be_retried(
    state: str, text: str, will_retry: bool, caplog: pytest.LogCaptureFixture
) -> None:
    session = Session()
    session.occupy_slot(attempt=2)
    session.protocol.report(session.executed[0], Report("FAILED", code="OSError", message="no route"))

    session.answer(session.sent()[0], "COMMITTED", state=state)

    assert logged(session, caplog, "task_failed") == [f"h t failed in 0.000 s{text}: OSError: no route"]
    fields = dict(session.events)["task_failed"]
    assert (fields["state"], fields["attempt"], fields["will_retry"]) == (state, 2, will_retry)


def test_an_attempt_that_ignores_its_timeout_logs_the_timeout(caplog: pytest.LogCaptureFixture) -> None:
    session = Session()
    session.occupy_slot(attempt_timeout_ms=1500)

    session.protocol.expire(session.now + 7)
    session.end_handler()
    session.answer(session.sent()[0], "LOST")

    attempt = f"attempt {session.executed[0].attempt_id} of task t"
    assert logged(session, caplog, "lease_lost", "result_discarded") == [
        f"{attempt} exceeded its timeout of 1.5 s and did not stop",
        f"{attempt} exceeded its timeout of 1.5 s: its result was discarded",
    ]


def test_a_lease_that_expires_before_the_timeout_is_logged_as_lost(caplog: pytest.LogCaptureFixture) -> None:
    session = Session()
    session.occupy_slot(attempt_timeout_ms=60_000)

    session.protocol.expire(session.now + 31)

    (line,) = logged(session, caplog, "lease_lost")
    assert "lost its lease" in line


def test_a_retry_request_is_sent() -> None:
    session = Session()
    session.occupy_slot()

    session.protocol.report(session.executed[0], Report("FAILED", code="RETRY", retry_requested=True))

    assert session.sent()[0]["items"][0]["retry_requested"] is True


@pytest.mark.parametrize(("member", "cause"), [("error", {"code": "OSError"}), ("postponed", {"is_postponed": True})])
def test_the_cause_of_a_wait_is_sent(member, cause) -> None:
    session = Session()
    session.occupy_slot()

    session.protocol.report(session.executed[-1], Report("WAITING", wait='{"until":"2030-01-01T00:00:00Z"}', **cause))

    (item,) = session.sent()[0]["items"]
    assert (item["outcome"], member in item) == ("WAITING", True)


def test_the_report_of_a_loss_starts_the_successor() -> None:
    session = Session()
    session.run_short_tasks()
    session.occupy_slot()
    successor = session.offer()

    session.protocol.report(session.executed[-1], lost("PROCESS_DIED", "killed"))

    (item,) = session.sent()[0]["items"]
    assert (item["outcome"], item["next"]) == ("LOST", successor)
