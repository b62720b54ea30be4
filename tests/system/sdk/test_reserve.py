"""A worker's reserve with a real node: crashes, long tasks, limits, order and the number of messages."""

import json
import secrets
import signal
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from orbit_sdk import BatchItem, Context, OrbitClient, RetryPolicy, SubmitTask, Worker
from orbit_sdk.worker.session import offers
from orbit_sdk.worker.session.offers import STALL_SECONDS_MAX
from orbit_sdk.worker.session.protocol import WorkerProtocol
from tests.sdk.fake_api import a_task
from tests.support.deadlines import expire_leases
from tests.support.fixtures import RunningOrbit
from tests.support.python import run_python
from tests.support.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.each_engine]

SLOTS = 3
TASKS = 128
# With the defaults, a worker on a busy machine finishes too slowly to keep a reserve. With these constants, it keeps
# the largest reserve from its first finish on. tests/sdk/worker/test_reserve.py tests the defaults without a clock.
STEADY_RESERVE = {
    "WINDOW_SECONDS": 600,
    "FINISHES_MIN": 1,
    "COVERED_SECONDS": 60_000,
    "STALL_SECONDS_MAX": 600,
    "WAIT_SECONDS_MAX": 600,
    "SUSPENSION_SECONDS": 600,
}
NOT_WITHHELD = {"attempt_timeout_ms": 600_000}  # Plain tasks would wait in the server, and never reach the reserve.
BUSY_WORKER = str(Path(__file__).with_name("busy_worker.py"))


@pytest.fixture
def node(orbit_server: RunningOrbit) -> RunningOrbit:
    return orbit_server


@pytest.fixture(autouse=True)
def steady_reserve(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in STEADY_RESERVE.items():
        monkeypatch.setattr(offers, name, value)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The messages that the workers in this process send."""
    messages: list[dict[str, Any]] = []
    frames = WorkerProtocol.frames

    def recorded(protocol: WorkerProtocol, now: float) -> list[str]:
        due = frames(protocol, now)
        messages.extend(map(json.loads, due))
        return due

    monkeypatch.setattr(WorkerProtocol, "frames", recorded)
    return messages


def submit(orbit: OrbitClient, tasks: Sequence[SubmitTask]) -> None:
    items = [BatchItem(secrets.token_hex(8), task) for task in tasks]
    for first in range(0, len(items), 32):
        assert all(result.receipt for result in orbit.submit_tasks(items[first : first + 32]).items)


def backlog(queue: str, count: int = TASKS, **options: Any) -> list[SubmitTask]:
    return [a_task(queue, handler="h", payload={"n": number}, **options) for number in range(count)]


def states(orbit: OrbitClient, queue: str) -> Counter[str]:
    return Counter(task.state for task in orbit.list_tasks(queue=queue))


def make_worker(orbit: OrbitClient, queue: str, handler: Callable[[Context, Any], Any], slots: int = SLOTS) -> Worker:
    worker = Worker.from_credentials(orbit.credentials, queues=[queue], concurrency=slots)
    worker.handler("h")(handler)
    return worker


def run_all(orbit: OrbitClient, queue: str, count: int = TASKS, slots: int = SLOTS) -> list[Any]:
    """Run `count` tasks, and return their payloads in the order in which they ran."""
    ran: list[Any] = []
    with make_worker(orbit, queue, lambda ctx, payload: ran.append(payload), slots):
        eventually(lambda: len(ran) >= count)
    return ran


def largest_reserve(sent: list[dict[str, Any]]) -> int:
    return max(message.get("reserve", 0) for message in sent)


def run_and_kill_worker(orbit: OrbitClient, node: RunningOrbit, queue: str, folder: Path) -> None:
    environ = {"ORBIT_URL": node.url, "ORBIT_CREDENTIALS_FILE": str(node.aged.path)}
    arguments = (orbit.credentials.queue_id(queue), str(SLOTS), json.dumps(STEADY_RESERVE))
    done = run_python(BUSY_WORKER, *arguments, env=environ, cwd=folder, timeout=60)
    assert done.returncode == -signal.SIGKILL, done.stderr
    expire_leases(node.site.database_url, orbit.credentials.queue_id(queue))


@pytest.mark.parametrize(("retry", "lost_state"), [(RetryPolicy(), "UNKNOWN"), (RetryPolicy.safe(1), "FAILED")])
def test_a_killed_worker_loses_no_more_tasks_than_it_had_slots(
    orbit: OrbitClient, queue: str, node: RunningOrbit, tmp_path: Path, retry: RetryPolicy, lost_state: str
) -> None:
    submit(orbit, backlog(queue, retry=retry, **NOT_WITHHELD))

    run_and_kill_worker(orbit, node, queue, tmp_path)

    eventually(lambda: set(states(orbit, queue)) <= {"SUCCEEDED", "READY", lost_state})
    assert 1 <= states(orbit, queue)[lost_state] <= SLOTS


def test_safe_tasks_that_a_killed_worker_started_ahead_succeed(
    orbit: OrbitClient, queue: str, node: RunningOrbit, tmp_path: Path
) -> None:
    submit(orbit, backlog(queue, retry=RetryPolicy.safe(2, initial_backoff_ms=100)))

    run_and_kill_worker(orbit, node, queue, tmp_path)

    with make_worker(orbit, queue, lambda ctx, payload: None):
        done = {"SUCCEEDED": TASKS}
        eventually(lambda: states(orbit, queue) == done, describe=lambda: states(orbit, queue))
    assert sum(task.attempts == 2 for task in orbit.list_tasks(queue=queue)) >= 3


@pytest.mark.parametrize("retry", [RetryPolicy(), RetryPolicy.safe()], ids=["never", "safe"])
def test_a_reserve_behind_a_long_task_goes_to_an_idle_worker(
    orbit: OrbitClient, queue: str, sent: list[dict[str, Any]], retry: RetryPolicy, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit(orbit, backlog(queue, retry=retry, **(NOT_WITHHELD if retry == RetryPolicy() else {})))
    is_blocked, may_end = threading.Event(), threading.Event()

    def block_in_front_of_a_reserve(ctx: Context, payload: Any) -> None:
        if first._runtime.protocol.slots.offers_without_slot():
            monkeypatch.setattr(offers, "STALL_SECONDS_MAX", STALL_SECONDS_MAX)
            is_blocked.set()
            may_end.wait(120)

    first = make_worker(orbit, queue, block_in_front_of_a_reserve, slots=1)
    with first:
        try:
            assert is_blocked.wait(60)
            with make_worker(orbit, queue, lambda ctx, payload: None):
                eventually(lambda: states(orbit, queue) == {"SUCCEEDED": TASKS - 1, "RUNNING": 1})
        finally:
            may_end.set()

    assert any(message["type"] == "release" for message in sent), "the reservations expired instead"
    assert {task.attempts for task in orbit.list_tasks(queue=queue)} == {1}


def test_a_drain_returns_tasks_that_were_started_ahead_without_using_an_attempt(orbit: OrbitClient, queue: str) -> None:
    submit(orbit, backlog(queue, retry=RetryPolicy.safe()))

    def stop_in_front_of_a_reserve(ctx: Context, payload: Any) -> None:
        protocol = worker._runtime.protocol
        if protocol.slots.offers_without_slot() and not protocol.draining:
            worker.stop()
            eventually(lambda: protocol.draining)

    worker = make_worker(orbit, queue, stop_in_front_of_a_reserve, slots=1)

    assert worker.start().join(60) == 0
    assert {(task.state, task.attempts) for task in orbit.list_tasks(queue=queue)} == {("SUCCEEDED", 1), ("READY", 0)}


def test_a_strict_namespace_has_no_reserve(node: RunningOrbit, sent: list[dict[str, Any]]) -> None:
    with OrbitClient.from_credentials_file(node.strict.path, url=node.url) as orbit:
        queue = orbit.create_queue(f"sdk-{secrets.token_hex(6)}").name
        submit(orbit, backlog(queue, 64))

        run_all(orbit, queue, 64)

    assert [message for message in sent if message["type"] == "resize"] == []


@pytest.mark.parametrize("limit", ["max_running", "resource_key"])
def test_tasks_that_hold_scarce_permits_are_not_held_in_reserve(
    orbit: OrbitClient, sent: list[dict[str, Any]], limit: str
) -> None:
    queue = orbit.create_queue(f"sdk-{secrets.token_hex(6)}", max_running=5 if limit == "max_running" else None).name
    keys = [f"{queue}-{number}" if limit == "resource_key" else None for number in range(64)]
    submit(orbit, [a_task(queue, handler="h", resource_key=key) for key in keys])

    run_all(orbit, queue, 64)

    assert largest_reserve(sent) == 0


def test_tasks_from_the_reserve_run_in_priority_order(
    orbit: OrbitClient, queue: str, sent: list[dict[str, Any]]
) -> None:
    priorities = [0, 9] * 48
    submit(orbit, [a_task(queue, handler="h", payload={"priority": one}, priority=one) for one in priorities])

    ran = run_all(orbit, queue, len(priorities), slots=1)

    assert largest_reserve(sent) > 0
    assert [payload["priority"] for payload in ran] == sorted(priorities, reverse=True)


@pytest.mark.parametrize("retry", [RetryPolicy(), RetryPolicy.safe()], ids=["never", "safe"])
def test_a_task_costs_little_more_than_one_round_trip(
    orbit: OrbitClient, queue: str, sent: list[dict[str, Any]], retry: RetryPolicy
) -> None:
    submit(orbit, backlog(queue, retry=retry))

    ran = run_all(orbit, queue, slots=1)

    assert sorted(payload["n"] for payload in ran) == list(range(TASKS))
    assert len(sent) <= 1.6 * TASKS  # A separate `start` for each task would make it 2.
