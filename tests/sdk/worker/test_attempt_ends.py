"""Every attempt ends and frees its slot, whatever its handler and the observers do."""

import asyncio
import logging
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace

from orbit_sdk import Context, Fail, Retry, Unknown, Worker
from orbit_sdk.worker import WorkerStuck
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.running.lasting_loop import lasting_loop
from tests.sdk.fake_node import FakeNode
from tests.sdk.worker.running import MakeWorker, run
from tests.support import wire
from tests.support.sdk.worker_programs import WITH_POOLS, program
from tests.support.waiting import eventually


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


class BareFail(Fail):
    def __init__(self) -> None: ...


class BareUnknown(Unknown):
    def __init__(self) -> None: ...


class Unreadable(dict[str, int]):
    def items(self) -> Any:
        raise RuntimeError("no items")


def broken(*args: Any, **kwargs: Any) -> Any:
    raise RuntimeError("the observer is broken")


@pytest.mark.parametrize(
    ("error", "outcome", "code", "message", "retryable"),
    [
        (Retry(OSError("down")), "FAILED", "RETRY", "down", True),
        (Fail("NO", KeyError(7), details=Unreadable(a=1)), "FAILED", "NO", "7", False),
        (Unknown(TimeoutError("late")), "UNKNOWN", "UNKNOWN", "late", None),
        (Unprintable(), "FAILED", "Unprintable", "raised RuntimeError", True),
        (BareFail(), "FAILED", "BareFail", "cannot be reported in full", False),
        (BareUnknown(), "UNKNOWN", "BareUnknown", "cannot be reported in full", None),
        (type("Odd\n", (Exception,), {})("odd"), "FAILED", "Odd?", "odd", True),
    ],
    ids=lambda value: type(value).__name__.strip(),
)
def test_an_odd_exception_is_reported(
    node: FakeNode, worker: Worker, error: BaseException, outcome: str, code: str, message: str, retryable: bool | None
) -> None:
    def handler(ctx: Context, payload: Any) -> None:
        raise error

    report = run(node, worker, handler)

    assert report.error is not None and (report.outcome, report.error.code) == (outcome, code)
    assert message in report.error.message
    assert retryable is None or report.retryable is retryable


def test_a_result_that_cannot_be_read_is_not_retried(node: FakeNode, worker: Worker) -> None:
    report = run(node, worker, lambda ctx, payload: Unreadable(a=1))

    assert (report.error and report.error.code, report.retryable) == ("INVALID_RESULT", False)


def test_system_exit_in_an_asyncio_task_leaves_the_loop_running(node: FakeNode, worker: Worker) -> None:
    async def leave() -> None:
        sys.exit(3)

    async def handler(ctx: Context, payload: Any) -> None:
        await asyncio.create_task(leave())

    error = run(node, worker, handler).error

    assert error is not None and error.code == "SystemExit"


def test_broken_logging_and_tracing_change_nothing(
    node: FakeNode, worker: Worker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "orbit_sdk")
    log_handler = logging.Handler()
    monkeypatch.setattr(log_handler, "emit", broken)
    monkeypatch.setattr(logging.getLogger("orbit_sdk"), "handlers", [log_handler])
    monkeypatch.setattr(trace, "get_tracer", broken)

    assert run(node, worker, lambda ctx, payload: ctx.log.warning("hello")).outcome == "SUCCEEDED"


def test_a_closed_standard_output_does_not_stop_the_worker(node: FakeNode, tmp_path: Path) -> None:
    with program(node, tmp_path, "20") as process:
        assert process.stdout is not None
        process.stdout.close()
        node.report_of(node.submit("fail"))
        process.terminate()

        assert process.wait(20) == 0


@pytest.fixture
def release(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """What hanging handlers wait for. Leases and the grace period are short."""
    monkeypatch.setattr(stuck, "GRACE_SECONDS", 0.5)
    node.lease_ms = 1500
    event = threading.Event()
    yield event
    event.set()


def lose_when_running(node: FakeNode, handler: str) -> None:
    node.requeues_released = True  # The worker releases the offer while an earlier handler still has the slot.
    attempt = node.submit(handler)
    node.wait(lambda: attempt in node.attempts_in(wire.Renew))
    node.lose(attempt)


def test_a_thread_that_hangs_past_its_timeout_is_replaced(
    node: FakeNode, make_worker: MakeWorker, release: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.session.lease_clock.FINISH_GRACE_SECONDS", 1.0)
    worker = make_worker(concurrency=1, prefetch=2)
    worker.handler("hang")(lambda ctx, payload: release.wait(120))
    worker.handler("quick")(lambda ctx, payload: None)

    hanging, quick = node.submit("hang", attempt_timeout_ms=1000), node.submit("quick")
    with worker:
        assert node.report_of(quick).outcome == "SUCCEEDED"
        release.set()
        assert node.report_of(node.submit("quick")).outcome == "SUCCEEDED"
        node.wait(lambda: hanging in node.attempts_in(wire.Finish))  # its late outcome, as evidence


@pytest.mark.parametrize("kind", ["threads", "blocked loop"])
def test_a_worker_that_only_a_restart_can_help_drains(node: FakeNode, release: threading.Event, kind: str) -> None:
    async def block(ctx: Context, payload: Any) -> None:
        release.wait(120)

    worker = Worker(node.url, "token", queues=[wire.QUEUE], concurrency=1)
    worker.handler("hang")(block if kind == "blocked loop" else lambda ctx, payload: release.wait(120))
    worker.start()
    for _ in range(2 if kind == "threads" else 1):
        lose_when_running(node, "hang")

    with pytest.raises(WorkerStuck, match="2 handlers" if kind == "threads" else "blocks the event loop"):
        worker.join(30)
    node.wait(lambda: node.of_kind(wire.Drain))


def test_a_program_with_stuck_coroutines_exits_with_an_error(node: FakeNode, tmp_path: Path) -> None:
    node.lease_ms = 1500
    with program(node, tmp_path, path=WITH_POOLS) as process:
        for _ in range(2):
            lose_when_running(node, "hang")
        _, errors = process.communicate(timeout=30)

    assert process.returncode == 1 and "WorkerStuck" in errors


def test_a_command_exits_after_a_drain_although_a_handler_hangs(node: FakeNode, tmp_path: Path) -> None:
    node.lease_ms = 1500
    with program(node, tmp_path, "as-command", path=WITH_POOLS) as process:
        lose_when_running(node, "hang")
        node.wait(lambda: node.of_kind(wire.Resize))
        process.terminate()
        process.communicate(timeout=30)

    assert process.returncode == 0


KEYS = [{"resource_key": "r"}, {"unique_key": "u"}, {"sequence_key": "s"}]


@pytest.fixture
def overdue(release: threading.Event, monkeypatch: pytest.MonkeyPatch) -> None:
    """A handler is stuck soon after its time limit, and its worker does not wait long for it."""
    monkeypatch.setattr("orbit_sdk.worker.session.lease_clock.FINISH_GRACE_SECONDS", 0.1)
    monkeypatch.setattr(stuck, "AFTER_TIMEOUT_SECONDS", 0.5)
    monkeypatch.setattr(stuck, "AFTER_DEADLINE_SECONDS", 0.5)


@pytest.mark.usefixtures("overdue")
@pytest.mark.parametrize("task", [*({"attempt_timeout_ms": 100} | key for key in KEYS), {"deadline_at": wire.NOW_US}])
def test_a_worker_is_replaced_if_a_task_that_keeps_its_place_stays_stuck(
    node: FakeNode, release: threading.Event, task: dict[str, Any]
) -> None:
    worker = Worker(node.url, "token", queues=[wire.QUEUE], concurrency=4)
    worker.handler("hang")(lambda ctx, payload: release.wait(120))
    worker.start()
    attempt = node.submit("hang", **task)
    node.wait(lambda: attempt in node.attempts_in(wire.Renew))
    node.lose(attempt)

    with pytest.raises(WorkerStuck, match="long after its time limit"):
        worker.join(15)


@pytest.mark.usefixtures("overdue")
def test_that_restart_waits_for_a_task_that_its_drain_would_interrupt(node: FakeNode, release: threading.Event) -> None:
    finish = threading.Event()
    worker = Worker(node.url, "token", queues=[wire.QUEUE], concurrency=4, drain_timeout=0.1)
    worker.handler("hang")(lambda ctx, payload: release.wait(120))
    worker.handler("long")(lambda ctx, payload: finish.wait(120))
    worker.start()
    long = node.submit("long")
    hanging = node.submit("hang", attempt_timeout_ms=100, resource_key="r")

    node.wait(lambda: node.attempts_in(wire.Renew).count(hanging) >= 5)
    assert not node.of_kind(wire.Drain)
    finish.set()

    assert node.report_of(long).outcome == "SUCCEEDED"
    with pytest.raises(WorkerStuck):
        worker.join(15)


@pytest.mark.usefixtures("overdue")
def test_a_worker_without_a_stand_in_takes_new_tasks_until_it_is_idle(node: FakeNode, release: threading.Event) -> None:
    finish = threading.Event()
    worker = Worker(node.url, "token", queues=[wire.QUEUE], concurrency=4)
    worker.handler("hang")(lambda ctx, payload: release.wait(120))
    worker.handler("upload")(lambda ctx, payload: finish.wait(120))
    worker.handler("quick")(lambda ctx, payload: None)
    worker.start()
    upload = node.submit("upload")
    hanging = node.submit("hang", attempt_timeout_ms=100, unique_key="u")

    node.wait(lambda: node.attempts_in(wire.Renew).count(hanging) >= 5)
    assert not node.of_kind(wire.Drain)
    assert node.report_of(node.submit("quick")).outcome == "SUCCEEDED"
    finish.set()

    assert node.report_of(upload).outcome == "SUCCEEDED"
    with pytest.raises(WorkerStuck):
        worker.join(15)


@pytest.mark.usefixtures("overdue")
def test_a_worker_that_is_never_idle_restarts_in_the_end(
    node: FakeNode, release: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.stopping.blockages.IDLE_WAIT_SECONDS_MAX", 0.1)
    worker = Worker(node.url, "token", queues=[wire.QUEUE], concurrency=4, drain_timeout=0)
    worker.handler("hang")(lambda ctx, payload: release.wait(120))
    worker.handler("busy")(lambda ctx, payload: node.wait(lambda: node.of_kind(wire.Drain)) and None)
    worker.start()
    busy = node.submit("busy")
    node.submit("hang", attempt_timeout_ms=100, unique_key="u")

    with pytest.raises(WorkerStuck):
        worker.join(30)
    assert node.report_of(busy).outcome == "SUCCEEDED"


@pytest.mark.parametrize(
    "cause", [pytest.param("threads", marks=pytest.mark.slow), "observers", "loop of App tasks", "loop of Django tasks"]
)
def test_no_restart_interrupts_a_healthy_task(
    node: FakeNode, release: threading.Event, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(stuck, "HANG_SECONDS", 0.2)
    finish = threading.Event()
    loops: list[asyncio.AbstractEventLoop] = []

    async def block(ctx: Context, payload: Any) -> None:
        release.wait(120)

    async def freeze(ctx: Context, payload: Any) -> None:
        loops.append(asyncio.get_running_loop())
        await asyncio.to_thread(release.wait, 120)

    def in_shared_loop(function: Any) -> Any:
        return lambda ctx, payload: loop.run(lambda: function(ctx, payload), ctx.task)

    loop = type(lasting_loop)()
    monkeypatch.setattr("orbit_sdk.worker.stopping.blockages.lasting_loop", loop)
    has_loop = cause.startswith("loop")
    worker = Worker(node.url, "token", queues=[wire.QUEUE], concurrency=3 if has_loop else 2, drain_timeout=0)
    worker.handler("upload")(lambda ctx, payload: finish.wait(120))
    worker.handler("threads")(lambda ctx, payload: release.wait(120))
    worker.handler("observers")(broken)
    for name, function in {"freeze": freeze, "block": block}.items():
        worker.handler(name)(in_shared_loop(function) if "Django" in cause else function)
    monkeypatch.setattr(logging.getLogger("orbit_sdk.handler"), "filters", [lambda record: release.wait(120)])
    worker.start()
    upload = node.submit("upload")
    if has_loop:
        node.submit("freeze")
        eventually(lambda: loops, 30)
        lose_when_running(node, "block")
    for _ in range(0 if has_loop else 3):
        lose_when_running(node, cause) if cause == "threads" else node.report_of(node.submit(cause))

    node.wait(lambda: node.of_kind(wire.Drain))
    with pytest.raises(TimeoutError):
        worker.join(1)
    finish.set()

    assert node.report_of(upload).outcome == "SUCCEEDED"
    with pytest.raises(WorkerStuck):
        worker.join(30)
    release.set()
    if cause == "loop of App tasks":  # The worker has stopped the loop, and its coroutines must not outlive the test.
        eventually(lambda: not loops[0].is_running(), 30)
        loops[0].run_until_complete(asyncio.wait(asyncio.all_tasks(loops[0])))


@pytest.mark.parametrize("key", KEYS)
def test_a_cancelled_coroutine_keeps_its_key_until_its_thread_has_returned(
    node: FakeNode, worker: Worker, release: threading.Event, key: dict[str, Any]
) -> None:
    @worker.handler("h")
    async def handle(ctx: Context, payload: Any) -> None:
        await asyncio.to_thread(release.wait, 120)

    attempt = node.submit("h", **key)
    with worker:
        node.wait(lambda: attempt in node.attempts_in(wire.Renew))
        node.cancel(attempt, wire.CancelReason.ATTEMPT_TIMEOUT)
        renewals = node.attempts_in(wire.Renew).count(attempt)
        node.wait(lambda: node.attempts_in(wire.Renew).count(attempt) > renewals + 1 or node.of_kind(wire.Finish))
        was_reported_early = bool(node.of_kind(wire.Finish))
        release.set()

        assert (was_reported_early, node.report_of(attempt).outcome) == (False, "CANCELED")
