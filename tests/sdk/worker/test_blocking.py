"""What blocks in a worker holds back neither a known outcome nor a task that has not begun."""

import json
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import connections

from orbit_sdk import Context, Worker, WorkerStuck
from orbit_sdk.worker.databases import django_connections
from orbit_sdk.worker.running import execution, stuck
from tests.sdk.fake_node import QUEUE, FakeNode
from tests.sdk.worker.running import MakeWorker
from tests.support import wire
from tests.support.sdk.worker_programs import program


@pytest.fixture
def release(make_worker: MakeWorker) -> Iterator[threading.Event]:
    """What blocking code waits for. It is set before the workers are closed."""
    event = threading.Event()
    yield event
    event.set()


def fail(ctx: Context, payload: Any) -> None:
    raise ValueError("no")


def block_logging(name: str, release: threading.Event, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger(name), "filters", [lambda record: release.wait(120)])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("observer", ["log", "span", "connections"])
def test_an_outcome_is_reported_while_an_observer_blocks(node, worker, release, monkeypatch, observer, is_async):
    @contextmanager
    def span(context: Context) -> Iterator[None]:
        yield
        release.wait(120)

    def handle(ctx: Context, payload: Any) -> None:
        calls.append(ctx)
        fail(ctx, payload)

    async def handle_async(ctx: Context, payload: Any) -> None:
        await sync_to_async(handle)(ctx, payload)

    def slow_connections() -> object:
        if calls:
            release.wait(120)
        return connections

    calls: list[Context] = []
    if observer == "log":
        block_logging("orbit_sdk.handler", release, monkeypatch)
    elif observer == "span":
        pytest.importorskip("opentelemetry.trace")
        monkeypatch.setattr(execution, "_span", span)
    else:
        monkeypatch.setattr(django_connections, "_connections", slow_connections)
    worker.handler("h")(handle_async if is_async else handle)
    worker.start()

    attempt = node.submit()

    assert node.report_of(attempt).error.code == "ValueError"
    release.set()
    assert worker.close() == 0
    assert node.attempts_in(wire.Finish) == [attempt]


@pytest.mark.parametrize("limit", [{"attempt_timeout_ms": 1000}, {"deadline_at": 1_600_000_000_000_000}])
def test_an_outcome_does_not_wait_for_receivers_beyond_the_tasks_time(node, worker, release, monkeypatch, limit):
    monkeypatch.setattr("orbit_sdk.worker.running.stuck.RECEIVERS_SECONDS", 3600)

    @worker.handler("h")
    def handle(ctx: Context, payload: Any) -> None:
        execution.will_return(1, has_receivers=True)
        release.wait(120)

    worker.start()

    assert node.report_of(node.submit(**limit)).result == "1"


def test_blocked_observers_pause_the_worker_until_they_end(node, make_worker, release, monkeypatch):
    block_logging("orbit_sdk.handler", release, monkeypatch)
    worker = make_worker(concurrency=1)
    worker.handler("h")(fail)
    worker.start()

    for _ in range(2):
        node.report_of(node.submit())

    node.wait(lambda: node.capacity == 0)
    release.set()
    node.wait(lambda: node.capacity == 1)
    assert node.report_of(node.submit()).outcome == "FAILED"


def test_observers_that_never_end_get_the_worker_restarted(node, release, monkeypatch):
    monkeypatch.setattr("orbit_sdk.worker.running.stuck.HANG_SECONDS", 0.2)
    block_logging("orbit_sdk.handler", release, monkeypatch)
    worker = Worker(node.url, "token", queues=[QUEUE], concurrency=1)
    worker.handler("h")(fail)
    node.submit(), node.submit()

    with pytest.raises(WorkerStuck, match="log handlers"):
        worker.start().join(30)


def test_a_drain_waits_for_the_observers_of_a_reported_task(node, make_worker, release, monkeypatch):
    block_logging("orbit_sdk.handler", release, monkeypatch)
    worker = make_worker(drain_timeout=120)
    worker.handler("h")(fail)
    worker.start()
    node.report_of(node.submit())

    worker.stop()

    with pytest.raises(TimeoutError):
        worker.join(1)
    release.set()
    assert worker.join(30) == 0


def test_a_blocked_log_of_the_worker_holds_back_no_task(node, worker, release, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "orbit_sdk.worker")
    block_logging("orbit_sdk.worker", release, monkeypatch)
    worker.handler("h")(lambda ctx, payload: 1)
    worker.start()

    assert node.report_of(node.submit()).result == "1"


def test_a_full_output_pipe_holds_back_no_task(node: FakeNode, tmp_path: Path) -> None:
    node.requeues_released = True  # On a busy machine, the worker releases prefetched tasks that wait too long.
    path = tmp_path / "noisy.py"
    path.write_text(
        "from orbit_sdk import Fail, Worker\n"
        "worker = Worker.from_env(queues=['reports'])\n"
        "@worker.handler('h')\n"
        "def fail(ctx, payload): raise Fail('NO', 'x' * 4000)\n"
        "worker.run(json=True)\n"
    )
    with program(node, tmp_path, path=path) as process:
        for _ in range(400):
            node.submit()
        node.wait(lambda: len(node.attempts_in(wire.Finish)) == 400)
        process.terminate()
        events = [json.loads(line)["event"] for line in process.communicate(timeout=60)[0].splitlines()]

    assert events.count("task_failed") == 400 and events[-1] == "stopped"


def test_a_blocked_event_loop_takes_no_async_tasks(node, worker, release, monkeypatch):
    monkeypatch.setattr(stuck, "GRACE_SECONDS", 1.0)
    begun = []

    @worker.handler("coroutine")
    async def block(ctx: Context, payload: Any) -> None:
        begun.append(ctx.attempt_id)
        release.wait(120)

    worker.handler("plain")(lambda ctx, payload: None)
    worker.start()
    blocking = node.submit("coroutine")
    node.wait(lambda: begun and node.connections == 2)

    assert "coroutine" not in repr(node.hellos[-1].handlers)
    assert node.report_of(node.submit("coroutine")).outcome == "WAITING"
    assert node.report_of(node.submit("plain")).outcome == "SUCCEEDED"
    release.set()
    node.wait(lambda: "coroutine" in repr(node.hellos[-1].handlers))
    assert node.report_of(blocking).outcome == "SUCCEEDED"
    assert begun == [blocking]
