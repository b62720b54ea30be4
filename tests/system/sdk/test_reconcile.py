"""Reconcile functions decide UNKNOWN tasks and steps, on a real node and in memory."""

import asyncio
import secrets
import threading
from collections.abc import Callable, Iterator
from decimal import Decimal

import pytest

from orbit_sdk import Done, Fail, NotDone, OrbitClient, RetryPolicy, SubmitTask, Task, TaskState, Worker
from orbit_sdk.testing import InMemoryOrbit
from tests.support.fixtures import RunningOrbit, Site
from tests.support.sdk.silent_bank import time_out
from tests.support.waiting import eventually
from tests.workers_app.nodes import serving


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    """NotDone counts after half a lease at the earliest."""
    with serving(orbit_site, ORBIT_LEASE_MS="10000", ORBIT_RESERVATION_MS="8000") as running:
        yield running


@pytest.fixture
def queue(either_orbit: OrbitClient) -> str:
    return either_orbit.create_queue(f"sdk-{secrets.token_hex(6)}").name


@pytest.fixture
def worker(either_orbit: OrbitClient, queue: str) -> Worker:
    return Worker.from_credentials(either_orbit.credentials, queues=[queue])


@pytest.fixture
def run(either_orbit: OrbitClient, queue: str, worker: Worker) -> Callable[..., Task]:
    def run(**options) -> Task:
        task_id = either_orbit.submit_task(queue, SubmitTask(queue, "charge", 7, **options)).task_id
        if isinstance(either_orbit, InMemoryOrbit):
            for _ in range(2):
                either_orbit.run_pending(worker)
        else:
            with worker:
                eventually(lambda: either_orbit.get_task(task_id).finished_at)
        return either_orbit.get_task(task_id)

    return run


async def find_charge(reference, *, amount):
    return Done([reference, amount])


@pytest.mark.smoke
@pytest.mark.parametrize("process", [False, True])
def test_done_gives_the_task_its_result(worker: Worker, run, process: bool) -> None:
    worker.handler("charge", process=process, reconcile=lambda ctx, order: Done(f"R-{order}"))(time_out)

    task = run()

    assert (task.state, task.result, task.attempts) == (TaskState.SUCCEEDED, "R-7", 1)


@pytest.mark.smoke
def test_not_done_runs_the_task_again(worker: Worker, run) -> None:
    register = worker.handler("charge", reconcile=lambda ctx, order: NotDone(), reconcile_after=0)
    register(lambda ctx, order: time_out() if ctx.attempt == 1 else "R-8")

    task = run()

    assert (task.result, task.attempts) == ("R-8", 2)


def test_only_fail_fails_the_task(worker: Worker, run) -> None:
    errors = [SystemExit(1), Fail("DECLINED", "no funds", details={"order": 7})]

    async def find(ctx, order):
        raise errors.pop(0)

    worker.handler("charge", reconcile=find)(time_out)

    task = run()

    assert (task.state, task.error.code, task.error.details) == (TaskState.FAILED, "DECLINED", {"order": 7})


def test_an_async_function_shares_the_event_loop_of_its_task(worker: Worker, run) -> None:
    loops = []

    async def find(ctx, order):
        return Done(loops == [asyncio.get_running_loop()])

    @worker.handler("charge", reconcile=find)
    async def charge(ctx, order):
        loops.append(asyncio.get_running_loop())
        time_out()

    assert run().result is True


def test_a_task_that_a_client_gave_retries_is_asked_about_first(worker: Worker, run) -> None:
    @worker.handler("charge", reconcile=lambda ctx, order: Done("paid"))
    def charge(ctx, order):
        raise TimeoutError

    task = run(retry=RetryPolicy.safe(initial_backoff_ms=0))

    assert (task.result, task.attempts) == ("paid", 1)


def test_a_step_is_reconciled_with_its_original_arguments_without_running_the_task(worker: Worker, run) -> None:
    references = []

    @worker.handler("charge", steps=True)
    def checkout(ctx, order):
        references.append(secrets.token_hex())
        return repr(
            ctx.using(once=True, reconcile=find_charge).step("pay", time_out, references[-1], amount=Decimal("1.50"))
        )

    task = run(retry=RetryPolicy.safe())

    assert task.result == repr([references[0], Decimal("1.50")])
    assert len(references) == task.attempts == 2


def test_calls_that_hang_hold_up_no_task_no_other_call_and_no_shutdown(
    orbit: OrbitClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.session.inquiries.SLOW_SECONDS", 0.1)
    monkeypatch.setattr("orbit_sdk.worker.running.inquiries.CALLS_PER_HANDLER_MAX", 5)
    queue, release, hanging = orbit.create_queue("hanging").name, threading.Event(), []
    worker = Worker.from_credentials(orbit.credentials, queues=[queue], concurrency=1)
    worker.handler("hang", reconcile=lambda ctx, order: hanging.append(order) or release.wait() and None)(time_out)
    worker.handler("charge", reconcile=lambda ctx, order: Done())(time_out)
    for order in range(7):
        orbit.submit_task(f"hang-{order}", SubmitTask(queue, "hang", order))

    with worker:
        eventually(lambda: len(hanging) >= 5)
        task_id = orbit.submit_task("after-hangs", SubmitTask(queue, "charge", None)).task_id
        eventually(lambda: orbit.get_task(task_id).state is TaskState.SUCCEEDED)
    release.set()

    assert len(hanging) == 5
