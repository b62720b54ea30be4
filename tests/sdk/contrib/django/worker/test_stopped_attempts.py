"""The calls that a workflow makes after a timeout or a lost lease, and those of the attempt that follows."""

import asyncio
from concurrent.futures import Future

import pytest

from orbit_sdk import Cancelled
from orbit_sdk.testing.simulation.attempts import LocalAttempt
from tests.support.sdk.workflow_project import project as project
from tests.support.sdk.workflow_project import sent

pytestmark = pytest.mark.django_db


def stop(context, reason):
    getattr(context, "_context", context)._cancel(reason)


@pytest.fixture(autouse=True)
def refuse_records_without_lease(monkeypatch):
    record = LocalAttempt._record

    def record_with_lease(attempt, *args, **kwargs):
        if attempt.context.cancel_reason != "LEASE_LOST":
            return record(attempt, *args, **kwargs)
        refused = Future()
        refused.set_exception(Cancelled("LEASE_LOST"))
        return refused

    monkeypatch.setattr(LocalAttempt, "_record", record_with_lease)


def test_a_fallback_that_was_enqueued_without_a_lease_is_not_repeated(project):
    send = project.sender()

    def body(context):
        def charge():
            if context.attempt == 1:
                stop(context, "LEASE_LOST")
            raise ValueError("declined")

        try:
            context.step("card", charge)
        except ValueError:
            send("wallet")
        if context.attempt == 1:
            raise ConnectionError

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["wallet"], "SUCCEEDED")


@pytest.mark.parametrize("reasons", [("ATTEMPT_TIMEOUT",) * 2, ("LEASE_LOST", "ATTEMPT_TIMEOUT"), ("LEASE_LOST",) * 2])
@pytest.mark.parametrize("error", [Cancelled, asyncio.CancelledError])
def test_each_stopped_attempt_undoes_its_own_work_and_repeats_no_equal_call(project, reasons, error):
    send = project.sender()

    def body(context):
        if context.attempt > len(reasons):
            return
        stop(context, reasons[context.attempt - 1])
        try:
            raise error
        except error:
            send(f"release {context.attempt}")
            send("refund")
        raise ConnectionError

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["release 1", "refund", "release 2"], "SUCCEEDED")


@pytest.mark.parametrize("reason", ["ATTEMPT_TIMEOUT", "LEASE_LOST"])
def test_a_call_after_a_noticed_stop_is_made_and_takes_no_other_calls_place(project, reason):
    send = project.sender()

    def body(context):
        if context.attempt == 1:
            stop(context, reason)
        if context.cancelled:
            send("stopped")
            raise ConnectionError
        send("shipped")

    project.start(body)
    project.run()
    assert (sent, project.outcome) == (["stopped", "shipped"], "SUCCEEDED")


def test_a_workflow_without_a_lease_makes_no_regular_call(project):
    send = project.sender()
    project.start(lambda context: (stop(context, "LEASE_LOST"), send("ship"))[0])
    assert sent == []
