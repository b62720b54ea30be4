"""The worker with a real node: attempts, retries, cancels, children, lost workers, restarts, priorities."""

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import time_machine

from orbit_sdk import Context, Fail, OrbitClient, Retry, RetryPolicy, TaskState, Worker
from orbit_sdk.worker.running import processes
from tests.sdk.fake_api import a_task
from tests.sdk.worker import process_handlers
from tests.support.deadlines import expire_leases
from tests.support.fixtures import RunningOrbit, make_site
from tests.support.link import SilentLink
from tests.support.programs import program_source
from tests.support.python import PythonProcess
from tests.support.server import ServerProcess
from tests.support.waiting import eventually

SECONDS = 60.0


@pytest.fixture(scope="module")
def short_leases(request: pytest.FixtureRequest) -> Iterator[RunningOrbit]:
    """A node that soon misses a worker. The parameter, if any, is its lease in milliseconds."""
    lease_ms = getattr(request, "param", "2500")
    timing = {"ORBIT_RESERVATION_MS": "2000", "ORBIT_SCAN_CYCLE_MS": "500", "ORBIT_FINISH_GRACE_MS": "1000"}
    with make_site() as site, ServerProcess(site.database_url, ORBIT_LEASE_MS=lease_ms, **timing) as server:
        yield RunningOrbit(site, server)


@pytest.fixture
def node(request: pytest.FixtureRequest, orbit_server: RunningOrbit) -> RunningOrbit:
    """The shared node, or the one with `short_leases` for a test that asks for that."""
    return request.getfixturevalue("short_leases") if "short_leases" in request.fixturenames else orbit_server


@pytest.fixture
def worker(orbit: OrbitClient, queue: str) -> Worker:
    return Worker.from_credentials(orbit.credentials, queues=[queue], concurrency=4, drain_timeout=10)


def submit(orbit: OrbitClient, queue: str, **changes: Any) -> str:
    task = a_task(queue, **{"handler": "h", **changes})
    return orbit.submit_task(f"worker-{secrets.token_hex(8)}", task).task_id


@pytest.mark.smoke
def test_results_and_errors_come_back_digit_for_digit(orbit: OrbitClient, queue: str, worker: Worker) -> None:
    big = 9007199254740993

    @worker.handler("h")
    def handle(ctx: Context, payload: Any) -> Any:
        if payload["fail"]:
            raise Fail("NO", "never", details={"big": big})
        return {"big": payload["big"]}

    good = submit(orbit, queue, payload={"big": big, "fail": False})
    bad = submit(orbit, queue, payload={"big": big, "fail": True}, retry=RetryPolicy.safe())
    with worker:
        succeeded, failed = orbit.wait_task(good, timeout=SECONDS), orbit.wait_task(bad, timeout=SECONDS)

    assert (succeeded.state, succeeded.result) == (TaskState.SUCCEEDED, {"big": big})
    assert failed.error is not None
    assert (failed.state, failed.attempts) == (TaskState.FAILED, 1)
    assert (failed.error.code, failed.error.message, failed.error.details) == ("NO", "never", {"big": big})


@pytest.mark.smoke
def test_what_a_handler_writes_can_be_read_while_it_runs_and_afterwards(
    orbit: OrbitClient, queue: str, worker: Worker
) -> None:
    go_on = threading.Event()

    @worker.handler("h")
    def handle(ctx: Context, payload: Any) -> None:
        ctx.log.info("page %s", 1)
        go_on.wait(SECONDS)
        ctx.log.warning("the last word")

    task_id = submit(orbit, queue)
    with worker:
        (log,) = eventually(lambda: orbit.task_logs(task_id))
        assert (log.attempt, log.dropped_lines) == (1, 0) and "INFO page 1" in log.text
        go_on.set()
        orbit.wait_task(task_id, timeout=SECONDS)
        eventually(lambda: "WARNING the last word" in orbit.task_logs(task_id)[0].text)


@pytest.mark.smoke
def test_a_cancel_reaches_the_running_handler(orbit: OrbitClient, queue: str, worker: Worker) -> None:
    running = threading.Event()

    @worker.handler("h")
    def handle(ctx: Context, payload: Any) -> None:
        running.set()
        ctx.wait_cancelled(SECONDS)
        ctx.raise_if_cancelled()

    task_id = submit(orbit, queue)
    with worker:
        assert running.wait(SECONDS)
        asked = orbit.cancel_task(task_id, orbit.get_task(task_id).revision, reason="enough")
        task = orbit.wait_task(task_id, timeout=SECONDS)

    assert asked.cancel_requested
    assert task.state is TaskState.CANCELED


@pytest.mark.smoke
def test_an_attempt_timeout_reaches_the_handler(orbit: OrbitClient, queue: str, worker: Worker) -> None:
    reasons: list[str | None] = []

    @worker.handler("h")
    def handle(ctx: Context, payload: Any) -> None:
        assert ctx.remaining_seconds is not None
        ctx.wait_cancelled(SECONDS)
        reasons.append(ctx.cancel_reason)
        ctx.raise_if_cancelled()

    task_id = submit(orbit, queue, attempt_timeout_ms=300)
    with worker:
        task = orbit.wait_task(task_id, timeout=SECONDS)

    assert reasons == ["ATTEMPT_TIMEOUT"]
    assert task.error is not None
    assert (task.state, task.error.code) == (TaskState.FAILED, "ATTEMPT_TIMEOUT")


@pytest.mark.smoke
def test_children_are_accepted_once_and_inherit(orbit: OrbitClient, queue: str, worker: Worker) -> None:
    children: list[str] = []

    @worker.handler("parent")
    def parent(ctx: Context, payload: Any) -> None:
        children.append(ctx.publish("child", {"n": 1}).task_id)
        if ctx.attempt == 1:
            raise Retry(after=0)

    worker.handler("child")(lambda ctx, payload: ctx.priority)

    task_id = submit(orbit, queue, handler="parent", priority=7, retry=RetryPolicy.safe())
    with worker:
        orbit.wait_task(task_id, timeout=SECONDS)
        child = orbit.wait_task(children[0], timeout=SECONDS)

    assert children[0] == children[1]
    assert (child.result, child.parent_task_id) == (7, task_id)


# -- Nodes and workers that go away


PROGRAM = program_source(__file__, "worker_program")


@pytest.mark.smoke
def test_a_killed_worker_leaves_unknown_or_a_retry_by_the_tasks_policy(
    orbit_server: RunningOrbit, orbit: OrbitClient, queue: str, worker: Worker, tmp_path: Path
) -> None:
    never, safe = submit(orbit, queue), submit(orbit, queue, retry=RetryPolicy.safe(initial_backoff_ms=0))
    environ, log = {"ORBIT_URL": orbit_server.url, "ORBIT_TOKEN": orbit_server.aged.token}, tmp_path / "log"
    arguments = ["-c", PROGRAM, orbit.credentials.queue_id(queue)]
    killed = PythonProcess(arguments, env=environ, cwd=tmp_path, stdout=log, stderr=log)
    try:
        for task_id in (never, safe):
            progress_of(orbit, task_id)
    finally:
        killed.kill()
    expire_leases(orbit_server.site.database_url, orbit.credentials.queue_id(queue))

    assert orbit.wait_task(never, timeout=SECONDS).state is TaskState.UNKNOWN
    worker.handler("h")(lambda ctx, payload: ctx.attempt)
    with worker:
        again = orbit.wait_task(safe, timeout=SECONDS)

    assert (again.state, again.result, again.losses) == (TaskState.SUCCEEDED, 2, 1)


def test_without_its_node_a_worker_stops_what_it_runs_when_the_lease_ends(
    short_leases: RunningOrbit,
    orbit: OrbitClient,
    queue: str,
    worker: Worker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(processes, "KILL_SECONDS", 2.0)
    retry = RetryPolicy.safe(10, initial_backoff_ms=0)
    names = ["thread", "coroutine", "process", "stubborn"]
    tasks = {name: submit(orbit, queue, handler=name, payload=str(tmp_path / name), retry=retry) for name in names}
    with SilentLink(short_leases.server.port) as link:
        credentials = replace(orbit.credentials, url=link.url)
        cut_off = Worker.from_credentials(credentials, queues=[queue], concurrency=4, drain_timeout=0.1)
        cut_off.handler("thread")(process_handlers.write_reason)
        cut_off.handler("coroutine")(process_handlers.write_reason_in_coroutine)
        cut_off.handler("process", process=True)(process_handlers.write_reason)
        cut_off.handler("stubborn", process=True)(process_handlers.stubborn)
        with cut_off:
            progress = {name: progress_of(orbit, task_id) for name, task_id in tasks.items()}
            link.fall_silent()

            for path in (tmp_path / name for name in ("thread", "coroutine", "process")):
                eventually(lambda path=path: path.exists() and path.read_text() == "LEASE_LOST", describe=path.resolve)
            eventually(lambda: not Path("/proc", progress["stubborn"]).exists())
            for name in names:
                worker.handler(name)(lambda ctx, payload: ctx.attempt)
            with worker:
                for task_id in tasks.values():
                    assert orbit.wait_task(task_id, timeout=SECONDS).result > 1


def progress_of(orbit: OrbitClient, task_id: str) -> str:
    """The message of the task's latest progress, waited for."""

    def messages() -> list[str]:
        time.sleep(0.05)
        return [event.data["message"] for event in orbit.task_events(task_id) if event.type == "PROGRESS"]

    return eventually(messages)[-1]


def test_the_largest_payload_and_result_go_through_a_worker(orbit: OrbitClient, queue: str, worker: Worker) -> None:
    largest = "x" * (256 * 1024 - 2)  # with its quotes 256 KiB
    worker.handler("h")(lambda ctx, payload: payload)
    with worker:
        ids = [submit(orbit, queue, payload=largest) for _ in range(6)]  # together more than a frame may hold
        tasks = [orbit.wait_task(task_id, timeout=SECONDS) for task_id in ids]

    assert [(task.state, task.result == largest) for task in tasks] == [(TaskState.SUCCEEDED, True)] * 6


@pytest.mark.slow
@pytest.mark.parametrize("short_leases", ["8000"], indirect=True)  # It survives a stall of five seconds.
@pytest.mark.parametrize("hours", [-30, 30])
def test_a_worker_whose_clock_is_wrong_keeps_its_leases(
    short_leases: RunningOrbit, orbit: OrbitClient, queue: str, worker: Worker, hours: int
) -> None:
    # Longer than a lease and the scan that would end it: it ends well only if it was renewed in time.
    worker.handler("h")(lambda ctx, payload: ctx.wait_cancelled(9))
    with time_machine.travel(datetime.now(UTC) + timedelta(hours=hours), tick=True), worker:
        task = orbit.wait_task(submit(orbit, queue, retry=RetryPolicy.safe(3)), timeout=SECONDS)

    assert (task.state, task.result, task.attempts, task.losses) == (TaskState.SUCCEEDED, False, 1, 0)


def test_a_killed_node_interrupts_nothing_that_runs(start_orbit_server: Callable[..., RunningOrbit]) -> None:
    running = start_orbit_server()
    with OrbitClient.from_credentials_file(running.aged.path, url=running.url) as orbit:
        queue = orbit.create_queue("restart").name
        worker = Worker.from_credentials(orbit.credentials, queues=["restart"], concurrency=1)
        started, release = threading.Event(), threading.Event()
        runs: list[int] = []

        @worker.handler("h")
        def handle(ctx: Context, payload: Any) -> str:
            runs.append(ctx.attempt)
            started.set()
            release.wait(SECONDS)
            return "survived"

        task_id = submit(orbit, queue)
        with worker:
            assert started.wait(SECONDS)
            running.server.kill()
            eventually(lambda: not worker.connected, SECONDS)
            running.server.start()
            eventually(lambda: worker.connected, SECONDS)
            release.set()
            task = orbit.wait_task(task_id, timeout=SECONDS)

    assert (task.state, task.result, task.attempts, runs) == (TaskState.SUCCEEDED, "survived", 1, [1])
