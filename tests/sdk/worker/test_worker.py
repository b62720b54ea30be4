"""A worker beside a node that speaks the protocol over a real socket."""

import asyncio
import json
import logging
import threading
from collections.abc import Callable
from typing import Any

import pytest

from orbit_sdk import Cancelled, ConfigError, Context, Fail, Policy, Retry, Worker
from orbit_sdk.worker.running import stuck
from tests.sdk.fake_node import QUEUE, FakeNode
from tests.sdk.worker.running import MakeWorker, holding, run
from tests.support import wire


def test_a_task_runs_and_its_result_is_reported(node: FakeNode, worker: Worker) -> None:
    def prepare(ctx: Context, payload: Any) -> Any:
        return [payload["object_ref"], ctx.attempt_id, ctx.attempt, ctx.priority, ctx.task.resource_key]

    report = run(node, worker, prepare, {"object_ref": "objects/1"}, priority=7, attempt=2, resource_key="disk")

    assert report.outcome == "SUCCEEDED"
    assert json.loads(report.result or "") == ["objects/1", report.attempt_id, 2, 7, "disk"]
    assert node.authorizations == ["Bearer orbit_test_token"]


def test_hello_says_what_the_worker_can_do(node: FakeNode, make_worker: MakeWorker) -> None:
    worker = make_worker(concurrency=3, prefetch=8, resource_keys=False)
    worker.handler("a", version="v1")(lambda ctx, payload: None)
    worker.handler("a", version="v2")(lambda ctx, payload: None)

    with worker:
        hello = node.wait(lambda: node.hellos)[0]

    assert (hello.worker_name, hello.capacity, hello.queues) == ("tester", 8, (QUEUE,))
    # The last one runs the chains, groups and chords of the queue.
    assert list(hello.capabilities()) == [("a", "v1"), ("a", "v2"), ("orbit.flow", "v1")]
    assert (hello.resource_keys, hello.normal_reserved_slots, hello.session_id) == (False, 0, None)
    assert hello.sdk and hello.sdk.startswith("orbit-sdk/")


def test_hello_reports_the_application_version(
    node: FakeNode, make_worker: MakeWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ORBIT_APP_VERSION", f" {'7' * 64}\n")
    worker = make_worker()
    worker.handler("a")(lambda ctx, payload: None)

    with worker:
        hello = node.wait(lambda: node.hellos)[0]

    assert hello.sdk and hello.sdk.endswith(f" python app/{'7' * 64}")
    monkeypatch.setenv("ORBIT_APP_VERSION", "7" * 65)
    with pytest.raises(ConfigError, match="ORBIT_APP_VERSION must be 1 to 64"):
        make_worker()


def test_coroutines_run_together_in_one_thread_of_their_own(node: FakeNode, make_worker: MakeWorker) -> None:
    worker = make_worker(concurrency=3)
    together = asyncio.Barrier(3)
    threads: set[int] = set()

    @worker.handler("wait")
    async def wait(ctx: Context, payload: Any) -> str:
        threads.add(threading.get_ident())
        await together.wait()
        return "done"

    attempts = [node.submit("wait") for _ in range(3)]
    with worker:
        assert [node.report_of(attempt).result for attempt in attempts] == ['"done"'] * 3

    assert len(threads) == 1


def test_reports_are_split_at_the_largest_frame(node: FakeNode, make_worker: MakeWorker) -> None:
    node.frame_bytes_max = 300_000
    worker = make_worker(concurrency=4)
    ready = threading.Barrier(4)

    @worker.handler("large")
    def large(ctx: Context, payload: Any) -> str:
        ready.wait(10)
        return "ü" * 60_000

    attempts = [node.submit("large") for _ in range(4)]
    with worker:
        for attempt in attempts:
            node.report_of(attempt)

    assert max(len(message.items) for message in node.of_kind(wire.Finish)) <= 2


# -- How handlers end


def fails(error: BaseException) -> Callable[[Context, Any], None]:
    def handler(ctx: Context, payload: Any) -> None:
        raise error

    return handler


def test_an_unforeseen_error_is_a_failure_that_may_be_retried(node: FakeNode, worker: Worker) -> None:
    report = run(node, worker, fails(KeyError("n")))

    assert (report.outcome, report.retryable, report.retry_after_ms) == ("FAILED", True, None)
    assert report.error is not None
    assert (report.error.code, report.error.message) == ("KeyError", "'n'")
    trace = json.loads(report.error.details or "")["traceback"]
    assert "in handler" in trace
    assert "execution.py" not in trace


def test_tracebacks_can_be_switched_off(node: FakeNode, make_worker: MakeWorker) -> None:
    report = run(node, make_worker(tracebacks=False), fails(KeyError("n")))

    assert report.error == wire.ErrorReport("KeyError", "'n'", None)


def test_retry_says_when(node: FakeNode, worker: Worker) -> None:
    report = run(node, worker, fails(Retry("printer busy", after=1.5)))

    assert (report.outcome, report.retryable, report.retry_after_ms) == ("FAILED", True, 1500)
    assert report.error == wire.ErrorReport("RETRY", "printer busy", None)


def test_fail_is_for_good(node: FakeNode, worker: Worker) -> None:
    report = run(node, worker, fails(Fail("NO_SUCH_OBJECT", "it is gone", details={"ref": 1})))

    assert (report.outcome, report.retryable) == ("FAILED", False)
    assert report.error == wire.ErrorReport("NO_SUCH_OBJECT", "it is gone", '{"ref":1}')


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), Cancelled("of my own")])
def test_no_handler_can_end_its_worker(node: FakeNode, worker: Worker, error: BaseException) -> None:
    assert run(node, worker, fails(error)).outcome == "FAILED"


@pytest.mark.parametrize(
    ("result", "code"),
    [("x" * (256 * 1024), "RESULT_TOO_LARGE"), ({1, 2}, "INVALID_RESULT"), (float("nan"), "INVALID_RESULT")],
    ids=["too large", "set", "nan"],
)
def test_a_result_that_cannot_be_sent_fails_for_good(node: FakeNode, worker: Worker, result: Any, code: str) -> None:
    report = run(node, worker, lambda ctx, payload: result)

    assert (report.outcome, report.error and report.error.code, report.retryable) == ("FAILED", code, False)


def test_a_report_that_the_server_refuses_is_replaced_by_one_that_says_so(node: FakeNode, worker: Worker) -> None:
    report = run(node, worker, lambda ctx, payload: node.invalid_finish.update({ctx.attempt_id: 1}))

    assert (report.outcome, report.error and report.error.code) == ("FAILED", "REPORT_REFUSED")


def test_what_is_refused_twice_is_left_to_its_lease(
    node: FakeNode, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    worker.handler("h")(lambda ctx, payload: 1)
    attempt = node.submit("h")
    node.invalid_finish[attempt] = 2

    with caplog.at_level(logging.WARNING, "orbit_sdk.worker"), worker:
        node.wait(lambda: "was abandoned" in caplog.text)

    assert len(node.of_kind(wire.Finish)) == 2


# -- Stopping


def test_a_cancel_reaches_the_handler_and_is_reported(node: FakeNode, worker: Worker) -> None:
    reasons: list[str | None] = []

    def long(ctx: Context, payload: Any) -> None:
        ctx.raise_if_cancelled()
        reasons.append(ctx.cancel_reason)
        node.cancel(ctx.attempt_id, wire.CancelReason.DEADLINE)
        assert ctx.wait_cancelled(10) and ctx.check_cancelled()
        reasons.append(ctx.cancel_reason)
        ctx.raise_if_cancelled()

    assert run(node, worker, long).outcome == "CANCELED"
    assert reasons == [None, "DEADLINE"]


def test_a_coroutine_is_cancelled_at_its_next_await(node: FakeNode, worker: Worker) -> None:
    cleaned: list[bool] = []

    async def long(ctx: Context, payload: Any) -> None:
        try:
            node.cancel(ctx.attempt_id)
            await asyncio.sleep(60)
        finally:
            cleaned.append(True)

    assert run(node, worker, long).outcome == "CANCELED"
    assert cleaned == [True]


def test_a_coroutine_that_is_cancelled_before_its_first_step_is_reported(node: FakeNode, worker: Worker) -> None:
    """The first one blocks their event loop, so that the start and the cancel of the second are found together."""
    release = threading.Event()

    @worker.handler("h")
    async def handle(ctx: Context, blocks: bool) -> None:
        release.wait(10) if blocks else await asyncio.sleep(60)

    node.submit("h", True)
    with worker:
        node.wait(lambda: worker.running)
        second = node.submit("h", False)
        node.wait(lambda: worker.running == 2)
        node.cancel(second)
        node.report_of(node.submit("missing"))  # frames are read in order
        release.set()
        assert node.report_of(second).outcome == "CANCELED"


def test_a_handler_that_finishes_all_the_same_has_succeeded(node: FakeNode, worker: Worker) -> None:
    report = run(node, worker, lambda ctx, payload: node.cancel(ctx.attempt_id) or ctx.wait_cancelled(10))

    assert (report.outcome, report.result) == ("SUCCEEDED", "true")


# -- Leases


def test_leases_are_renewed_after_a_handler_held_the_interpreter(node: FakeNode, worker: Worker) -> None:
    node.lease_ms = 1500

    def holds(ctx: Context, payload: Any) -> None:
        int("9" * 4000) ** 60  # C code that does not let go of the interpreter
        node.wait(lambda: node.of_kind(wire.Renew))

    assert run(node, worker, holds).outcome == "SUCCEEDED"


def test_a_blocking_coroutine_delays_no_renewal(node: FakeNode, worker: Worker) -> None:
    node.lease_ms = 1500

    async def blocks(ctx: Context, payload: Any) -> None:
        node.wait(lambda: len(node.of_kind(wire.Renew)) >= 3)

    assert run(node, worker, blocks).outcome == "SUCCEEDED"


def test_a_lost_lease_stops_the_handler_and_its_result_is_only_evidence(
    node: FakeNode, make_worker: MakeWorker, caplog: pytest.LogCaptureFixture
) -> None:
    node.lease_ms = 1500
    worker = make_worker(concurrency=2)
    reasons: list[str | None] = []
    worker.handler("h")(lambda ctx, payload: ctx.wait_cancelled(payload) and reasons.append(ctx.cancel_reason))

    attempt = node.submit("h", 10)
    with caplog.at_level(logging.WARNING, "orbit_sdk.worker"), worker:
        node.wait(lambda: worker.running)
        node.lose(attempt)
        node.wait(lambda: reasons and not worker.running)
        other = node.report_of(node.submit("h", 0))

    assert reasons == ["LEASE_LOST"]
    assert node.attempts_in(wire.Finish) == [attempt, other.attempt_id]
    assert "was discarded" in caplog.text


def test_a_handler_without_a_lease_is_not_counted_as_room(node: FakeNode, make_worker: MakeWorker) -> None:
    node.lease_ms = 1500
    worker = make_worker(concurrency=2)
    release = holding(worker)

    attempt = node.submit()
    with worker:
        node.wait(lambda: worker.running)
        node.lose(attempt)
        node.wait(lambda: node.capacity == 1, "the capacity shrinks by the slot that is not free")
        release.set()
        node.wait(lambda: node.capacity == 2)


def test_a_thread_that_may_outlive_its_lease_keeps_its_slot(
    node: FakeNode, worker: Worker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stuck, "GRACE_SECONDS", 0.0)
    node.lease_ms = 1500
    release = threading.Event()
    for name in ("lasting", "other"):
        worker.handler(name)(lambda ctx, payload: release.wait(60))
    lasting, _ = worker.handlers
    worker.handlers.let_outlive_lease(lasting.name, lasting.version, lambda ctx, report: None)

    first, second = node.submit("lasting"), node.submit("other")
    with worker:
        node.wait(lambda: worker.running == 2)
        node.lose(first)
        node.wait(lambda: node.capacity == 3)
        node.lose(second)
        node.wait(lambda: any("other" in one and "stop" in one for one in caplog.messages))
        assert worker.running == 1
        release.set()
        node.wait(lambda: first in node.attempts_in(wire.Finish))


def test_a_cancel_that_only_a_renewal_reports_reaches_the_handler(node: FakeNode, worker: Worker) -> None:
    def long(ctx: Context, payload: Any) -> None:
        node.cancel_in_renewal.add(ctx.attempt_id)
        ctx.progress(1)  # renews at once
        ctx.wait_cancelled(10)
        ctx.raise_if_cancelled()

    assert run(node, worker, long).outcome == "CANCELED"


# -- Refusals


@pytest.mark.parametrize("code", wire.START_REFUSALS)
def test_what_was_refused_at_start_never_runs(node: FakeNode, make_worker: MakeWorker, code: wire.Answer) -> None:
    worker = make_worker(concurrency=1)
    ran: list[str] = []
    worker.handler("h")(lambda ctx, payload: ran.append(ctx.attempt_id))

    refused = node.submit("h")
    node.refuse_start[refused] = code
    other = node.submit("h")
    with worker:
        node.report_of(other)

    assert ran == [other]


def test_a_revoked_reservation_never_starts(node: FakeNode, make_worker: MakeWorker) -> None:
    worker = make_worker(concurrency=1, prefetch=3)
    worker.handler("h")(lambda ctx, payload: ctx.wait_cancelled(payload))

    first, second, third = (node.submit("h", seconds) for seconds in (10, 0, 0))
    with worker:
        node.wait(lambda: worker.running)
        node.push(wire.revoke(attempt_id=second, reason=wire.RevokeReason.YIELDED))
        del node.held[second]
        node.cancel(first)  # read after the revoke
        node.report_of(third)

    assert node.attempts_in(wire.Start) == node.attempts_in(wire.Finish) == [first, third]


# -- Construction


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"queues": []}, "queues"),
        ({"queues": "reports"}, "queues"),
        ({"queues": ["reports"]}, "credentials file"),
        ({"queues": [QUEUE, QUEUE]}, "twice"),
        ({"concurrency": 0}, "concurrency"),
        ({"concurrency": 1001}, "concurrency"),
        ({"concurrency": True}, "concurrency"),
        ({"concurrency": 8, "prefetch": 7}, "prefetch"),
        ({"prefetch": 1001}, "prefetch"),
        ({"concurrency": 2, "normal_reserved_slots": 2}, "normal_reserved_slots"),
        ({"name": "a\nb"}, "name"),
        ({"name": "x" * 129}, "name"),
        ({"drain_timeout": -1}, "drain_timeout"),
    ],
)
def test_a_worker_that_cannot_work_is_refused_when_it_is_made(options: dict[str, Any], complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        Worker("http://127.0.0.1:1", "t", **{"queues": [QUEUE], **options})


def test_a_worker_without_handlers_does_not_start(worker: Worker) -> None:
    with pytest.raises(ConfigError, match="handler"):
        worker.start()


def test_a_handler_is_registered_once(worker: Worker) -> None:
    worker.handler("h")(lambda ctx, payload: None)

    with pytest.raises(ConfigError, match="already"):
        worker.handler("h")(lambda ctx, payload: None)


@pytest.mark.parametrize("function", [lambda: None, lambda ctx: None, lambda a, b, c: None])
def test_a_handler_takes_context_and_payload(worker: Worker, function: Any) -> None:
    with pytest.raises(ConfigError, match="two arguments"):
        worker.handler("h")(function)


@pytest.mark.parametrize("name", ["", " a", "a\u200b", "x" * 129])
def test_a_handlers_name_is_printable(worker: Worker, name: str) -> None:
    with pytest.raises(ConfigError, match="name"):
        worker.handler(name)(lambda ctx, payload: None)


def test_no_representation_shows_the_token() -> None:
    assert "secret" not in repr(Worker("http://127.0.0.1:1", "secret", queues=[QUEUE]))


@pytest.mark.parametrize(("prefetch", "places"), [(4, 1), (10, 7)])
def test_a_worker_holds_no_more_urgent_tasks_than_it_has_unreserved_slots(
    node: FakeNode, make_worker: MakeWorker, prefetch: int, places: int
) -> None:
    node.policy = Policy.STRICT
    worker = make_worker(concurrency=4, prefetch=prefetch, normal_reserved_slots=1)
    worker.handler("h")(lambda ctx, payload: None)

    with worker:
        node.wait(lambda: node.hellos)

    assert (node.hellos[0].capacity, node.hellos[0].normal_reserved_slots) == (prefetch, places)
