"""A worker that is shutting down leaves the remaining steps of a task to another worker."""

import asyncio
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from orbit_sdk import SubmitTask, Worker
from tests.support.waiting import eventually

pytestmark = pytest.mark.processes
NAMES = "abc"


def in_sequence(ctx, work):
    return [ctx.using(once=True).step(name, work, name) for name in NAMES]


def with_cleanup(ctx, work):
    try:
        results = [ctx.step(name, work, name) for name in "ab"]
    finally:
        last = ctx.step("c", work, "c")
    return [*results, last]


def inside_a_step(ctx, work):
    return ctx.step("all", in_sequence, ctx, work)


async def in_a_coroutine(ctx, work):
    return [await ctx.using(once=True).step(name, work, name) for name in NAMES]


async def in_branches(ctx, work):
    results = await asyncio.gather(
        *(ctx.using(once=True).step(name, work, name) for name in NAMES), return_exceptions=True
    )
    assert results == list(NAMES)
    return results


async def in_a_task_group(ctx, work):
    async with asyncio.TaskGroup() as group:
        branches = [group.create_task(ctx.using(once=True).step(name, work, name)) for name in NAMES]
    return [branch.result() for branch in branches]


def inside_a_once_step(ctx, work):
    return ctx.using(once=True).step("all", with_cleanup, ctx, work)


def in_a_thread(ctx, work):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(in_sequence, ctx, work).result()


@pytest.fixture
def deploy(orbit, queue, caplog):
    """Replaces the worker during the first step of a task that has no retries. Returns who ran each step."""
    caplog.set_level("INFO", "orbit_sdk")
    calls, may_finish = [], threading.Event()

    def new_worker(release, function):
        def work(name):
            calls.append(f"{release} {name}")
            assert may_finish.wait(60)
            return name

        async def coroutine(ctx, payload):
            return await function(ctx, work)

        worker = Worker.from_credentials(orbit.credentials, queues=[queue], drain_timeout=60)
        is_async = inspect.iscoroutinefunction(function)
        worker.handler("flow", steps=True)(coroutine if is_async else lambda ctx, payload: function(ctx, work))
        return worker

    def run(function, **options):
        task_id = orbit.submit_task(queue, SubmitTask(queue, "flow", None, **options)).task_id
        with new_worker("old", function) as old:
            eventually(lambda: calls)
            old.stop()
            eventually(lambda: "draining: 1 running" in caplog.text)
            may_finish.set()
            with new_worker("new", function):
                task = orbit.wait_task(task_id, timeout=60)
        assert (task.error, task.result) == (None, list(NAMES))
        return calls

    return run


@pytest.mark.parametrize(
    "function", [in_sequence, with_cleanup, inside_a_step, in_a_coroutine, in_branches, in_a_task_group]
)
def test_another_worker_continues_after_the_current_step_without_a_retry(deploy, function):
    assert deploy(function) == ["old a", "new b", "new c"]


@pytest.mark.parametrize(
    ("function", "options"),
    [(inside_a_once_step, {}), (in_a_thread, {}), (in_sequence, {"resource_key": "hand-back"})],
)
def test_a_task_that_a_wait_would_harm_stays_with_its_worker(deploy, function, options):
    assert deploy(function, **options) == ["old a", "old b", "old c"]


def test_a_task_with_a_resource_key_is_handed_back_late_in_the_drain(deploy, monkeypatch):
    monkeypatch.setattr("orbit_sdk.worker.runtime.RESOURCE_KEY_SHARE", 0)

    assert deploy(in_sequence, resource_key="late-hand-back") == ["old a", "new b", "new c"]
