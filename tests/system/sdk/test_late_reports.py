"""A handler that succeeds after its task has become UNKNOWN resolves it, or leaves evidence for an operator."""

import threading
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from orbit_sdk import Context, NotDone, OrbitClient, RetryPolicy, SubmitTask, TaskState, Worker
from tests.support.fixtures import RunningOrbit, Site
from tests.support.link import SilentLink
from tests.support.waiting import eventually
from tests.workers_app.nodes import serving


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    short = {"ORBIT_LEASE_MS": "6000", "ORBIT_RESERVATION_MS": "5000", "ORBIT_SCAN_CYCLE_MS": "500"}
    with serving(orbit_site, **short, ORBIT_FINISH_GRACE_MS="3000") as running:
        yield running


def test_without_late_results_a_stuck_handler_leaves_its_result_as_evidence(
    orbit: OrbitClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.running.stuck.GRACE_SECONDS", 0.1)
    queue_id, bank_answers = orbit.create_queue("late-reports").queue_id, threading.Event()
    worker = Worker.from_credentials(orbit.credentials, queues=[queue_id], concurrency=1, late_results=False)
    worker.handler("charge")(lambda ctx, payload: bank_answers.wait(60) and "R-77")
    worker.handler("next")(lambda ctx, payload: None)
    task_id = orbit.submit_task("late", SubmitTask(queue_id, "charge", None, attempt_timeout_ms=1000)).task_id
    next_id = orbit.submit_task("next", SubmitTask(queue_id, "next", None)).task_id

    with worker:
        assert orbit.wait_task(task_id, timeout=30).state is TaskState.UNKNOWN
        assert orbit.wait_task(next_id, timeout=30).state is TaskState.SUCCEEDED  # in the stuck handler's slot
        bank_answers.set()
        late = eventually(lambda: next(orbit.task_attempts(task_id)).late_report, 30)

    assert (late.outcome, late.result) == ("SUCCEEDED", "R-77")
    assert orbit.get_task(task_id).state is TaskState.UNKNOWN


def test_the_evidence_survives_a_network_outage(
    orbit: OrbitClient, orbit_server: RunningOrbit, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.running.stuck.GRACE_SECONDS", 0.1)
    queue_id, bank_answers = orbit.create_queue("outage").queue_id, threading.Event()
    task_id = orbit.submit_task("outage", SubmitTask(queue_id, "charge", None, attempt_timeout_ms=1000)).task_id

    def has_logged(event: str) -> bool:
        return any(getattr(record, "orbit_event", None) == event for record in caplog.records)

    with SilentLink(orbit_server.server.port) as link:
        worker = Worker.from_credentials(
            replace(orbit.credentials, url=link.url), queues=[queue_id], late_results=False
        )
        worker.handler("charge")(lambda ctx, payload: bank_answers.wait(60) and "R-77")
        with worker:
            assert orbit.wait_task(task_id, timeout=30).state is TaskState.UNKNOWN
            eventually(lambda: has_logged("stuck"), 30)
            link.fall_silent()
            bank_answers.set()
            eventually(lambda: has_logged("result_discarded"), 30)
            link.reset()
            late = eventually(lambda: next(orbit.task_attempts(task_id)).late_report, 30)

    assert (late.outcome, late.result) == ("SUCCEEDED", "R-77")


@pytest.mark.smoke
@pytest.mark.parametrize("is_draining", [False, True])
def test_a_handler_that_outlives_its_lease_is_not_repeated_and_resolves_its_task(
    orbit: OrbitClient, queue: str, monkeypatch: pytest.MonkeyPatch, is_draining: bool
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.running.stuck.GRACE_SECONDS", 60)
    monkeypatch.setattr("orbit_sdk.worker.running.stuck.OVERDUE_SECONDS", 60)
    bank_answers, asked_at = threading.Event(), []

    def find_charge(ctx: Context, payload: object) -> NotDone:
        asked_at.append(time.monotonic())
        return NotDone()

    slow, other = (Worker.from_credentials(orbit.credentials, queues=[queue]) for _ in range(2))
    for worker in (slow, other):
        register = worker.handler("charge", reconcile=find_charge, reconcile_after=4)
        register(lambda ctx, payload: bank_answers.wait(60) and "R-77")
    task_id = orbit.submit_task(queue, SubmitTask(queue, "charge", None, attempt_timeout_ms=1000)).task_id

    with slow:
        eventually(lambda: slow.running)
        if is_draining:
            slow.drain()
        with other:
            eventually(lambda: len(asked_at) > 2 and asked_at[-2] - asked_at[0] > 4)
            bank_answers.set()
            eventually(lambda: orbit.get_task(task_id).state is TaskState.SUCCEEDED)

    task = orbit.get_task(task_id)
    assert (task.result, task.attempts) == ("R-77", 1)


def test_the_result_of_an_open_step_survives_a_network_outage(
    orbit: OrbitClient, queue: str, orbit_server: RunningOrbit
) -> None:
    charges = []
    task_id = orbit.submit_task(queue, SubmitTask(queue, "checkout", None, retry=RetryPolicy.safe())).task_id

    def charge() -> str:
        charges.append("R-77")
        link.fall_silent()
        return "R-77"

    with SilentLink(orbit_server.server.port) as link:
        worker = Worker.from_credentials(replace(orbit.credentials, url=link.url), queues=[queue])
        worker.handler("checkout", steps=True)(lambda ctx, payload: [ctx.using(once=True).step("charge", charge)])
        with worker:
            assert orbit.wait_task(task_id, timeout=30).state is TaskState.UNKNOWN
            link.reset()
            eventually(lambda: orbit.get_task(task_id).state is TaskState.SUCCEEDED)

    assert orbit.get_task(task_id).result == charges == ["R-77"]


def test_a_step_that_returns_late_lets_the_next_attempt_continue(orbit: OrbitClient, queue: str) -> None:
    bank_answers, continued_in = threading.Event(), []
    worker = Worker.from_credentials(orbit.credentials, queues=[queue])

    @worker.handler("checkout", steps=True)
    def checkout(ctx, payload):
        charged_in = ctx.using(once=True).step("charge", lambda: bank_answers.wait(60) and ctx.attempt)
        continued_in.append(ctx.attempt)
        return charged_in

    task = SubmitTask(queue, "checkout", None, retry=RetryPolicy.safe(), attempt_timeout_ms=2000)
    task_id = orbit.submit_task(queue, task).task_id
    with worker:
        assert orbit.wait_task(task_id, timeout=30).state is TaskState.UNKNOWN
        bank_answers.set()
        eventually(lambda: orbit.get_task(task_id).state is TaskState.SUCCEEDED)

    assert orbit.get_task(task_id).result < continued_in[0]


def test_a_stuck_head_gives_up_its_slot_but_not_its_place(orbit: OrbitClient, queue: str) -> None:
    bank_answers, in_sequence = threading.Event(), {"sequence_key": queue, "retry": RetryPolicy.safe()}
    worker = Worker.from_credentials(orbit.credentials, queues=[queue], concurrency=1)
    worker.handler("charge")(lambda ctx, payload: bank_answers.wait(60) and "R-77")
    worker.handler("next")(lambda ctx, payload: bank_answers.is_set())
    head = orbit.submit_task(f"{queue}/1", SubmitTask(queue, "charge", None, attempt_timeout_ms=1000, **in_sequence))
    behind = orbit.submit_task(f"{queue}/2", SubmitTask(queue, "next", None, **in_sequence))
    unrelated = orbit.submit_task(f"{queue}/3", SubmitTask(queue, "next", None))

    with worker:
        assert orbit.wait_task(unrelated.task_id, timeout=30).state is TaskState.SUCCEEDED
        eventually(lambda: next(orbit.task_attempts(head.task_id)).still_running, 30)
        bank_answers.set()
        assert orbit.wait_task(behind.task_id, timeout=30).result is True

    task = orbit.get_task(head.task_id)
    assert (task.result, task.attempts) == ("R-77", 1)
