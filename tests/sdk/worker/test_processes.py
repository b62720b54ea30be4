"""Handlers in processes of their own."""

import json
import logging
import os
from collections.abc import Iterator

import pytest

from orbit_sdk import ConfigError, Worker
from orbit_sdk.worker.running import pool, processes
from tests.sdk.fake_node import QUEUE, FakeNode, running_node
from tests.sdk.worker import process_handlers
from tests.sdk.worker.running import MakeWorker
from tests.support import wire
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def served() -> Iterator[FakeNode]:
    """A node with a worker that has one child process, for all tests that leave the child alive."""
    with running_node() as node:
        worker = Worker(node.url, "t", queues=[QUEUE], concurrency=1)
        for name in ("tell_pid", "fail", "write_log", "wait_for_cancel"):
            worker.handler(name, process=True)(getattr(process_handlers, name))
        with worker:
            yield node


@pytest.mark.smoke
def test_a_handler_runs_in_a_child_that_is_used_again(served: FakeNode) -> None:
    attempts = [served.submit("tell_pid", {"n": 9007199254740993}) for _ in range(2)]
    results = [json.loads(served.report_of(attempt).result or "") for attempt in attempts]

    assert results[0]["pid"] == results[1]["pid"] != os.getpid()
    assert results[0]["payload"] == {"n": 9007199254740993}
    assert (50, "half way") in served.progress()


def test_a_child_checks_a_typed_payload(served: FakeNode) -> None:
    error = served.report_of(served.submit("tell_pid", {"n": "one"})).error

    assert error == wire.ErrorReport("INVALID_PAYLOAD", "payload.n must be an integer", None)


def test_an_error_in_a_child_is_reported_like_any_other(served: FakeNode) -> None:
    error = served.report_of(served.submit("fail")).error

    assert error is not None and (error.code, error.message) == ("ValueError", "in the child")


def test_a_child_writes_to_the_log_of_its_task(served: FakeNode) -> None:
    report = served.report_of(served.submit("write_log"))

    assert "INFO from a child" in served.logs[report.attempt_id]


def test_a_cancel_reaches_the_child(served: FakeNode) -> None:
    attempt = served.submit("wait_for_cancel")
    served.wait(lambda: (1, "waits") in served.progress())
    served.cancel(attempt)

    assert served.report_of(attempt).outcome == "CANCELED"


def test_what_a_dead_child_did_is_not_guessed(
    node: FakeNode, make_worker: MakeWorker, caplog: pytest.LogCaptureFixture
) -> None:
    worker = make_worker(concurrency=1)
    worker.handler("die", process=True)(process_handlers.die)
    worker.handler("pid", process=True)(process_handlers.tell_pid)

    attempt = node.submit("die")
    with caplog.at_level(logging.WARNING, "orbit_sdk.worker"), worker:
        report = node.report_of(attempt)
        node.report_of(node.submit("pid"))

    assert report.outcome == "LOST"
    assert report.error == wire.ErrorReport("PROCESS_DIED", "the process that ran the task die was killed by signal 9")
    assert "the process that ran the task die " in caplog.text


def test_the_error_for_a_child_that_is_killed_after_its_timeout_names_the_timeout(node, worker, caplog, monkeypatch):
    monkeypatch.setattr(pool, "elapsed", lambda real=pool.elapsed: real() + 3600)
    worker.handler("die", process=True)(process_handlers.die)

    attempt = node.submit("die", attempt_timeout_ms=600_000)
    with worker:
        node.report_of(attempt)
        eventually(lambda: "was killed by signal 9 after the task exceeded its timeout" in caplog.text)


def test_a_child_that_never_came_up_did_nothing_and_is_reported(
    node: FakeNode, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "START_SECONDS_MAX", 0.0)  # no program is loaded as fast as that
    worker.handler("pid", process=True)(process_handlers.tell_pid)

    attempt = node.submit("pid")
    with worker:
        report = node.report_of(attempt)

    assert (report.outcome, report.error and report.error.code, report.retryable) == (
        "FAILED",
        "PROCESS_NOT_STARTED",
        True,
    )


def test_a_child_that_ignores_a_lost_lease_is_killed(
    node: FakeNode, make_worker: MakeWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "KILL_SECONDS", 0.1)
    node.lease_ms = 1500
    worker = make_worker(concurrency=1)
    worker.handler("stubborn", process=True)(process_handlers.stubborn)

    attempt = node.submit("stubborn")
    with worker:
        node.wait(node.progress)
        node.lose(attempt)
        node.wait(lambda: not worker.running)


def test_a_handler_that_a_child_cannot_import_is_refused_at_the_start(worker: Worker) -> None:
    worker.handler("local", process=True)(lambda ctx, payload: None)

    with pytest.raises(ConfigError, match="cannot run in a .*process"):
        worker.start()


def test_a_coroutine_does_not_run_in_a_process(worker: Worker) -> None:
    async def handle(ctx: object, payload: object) -> None: ...

    with pytest.raises(ConfigError, match="async handler"):
        worker.handler("h", process=True)(handle)
