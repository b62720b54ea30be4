"""The calls that a task makes in other threads and in process pools have its tenant, and never another's."""

import asyncio
import multiprocessing
import queue
import subprocess
import sys
import threading
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from multiprocessing.pool import ThreadPool
from unittest.mock import patch

import pytest

from orbit_sdk import App, Config
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.defining import tenants
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of
from tests.support.sdk.tenants import OPTIONS, current_tenant, use_tenant

pytestmark = pytest.mark.django_db
TENANTS = ["acme", "globex", None]
SEEN = []
WORK = []


@pytest.fixture(autouse=True)
def project(orbit, settings):
    settings.TASKS = settings_of(**OPTIONS, SUBMIT_SECONDS=1)  # Other threads cannot share the test's transaction.
    SEEN.clear()
    WORK.clear()
    with patch.dict(OrbitBackend.known_tasks, clear=True):
        task(unique=True)(see)
        yield


def see():
    SEEN.append(current_tenant())


def enqueue(*ignored):
    task(unique=True)(see).enqueue()


def work():
    WORK.pop(0)()


async def work_in_coroutine():
    work()


def run_for(orbit, owners, function, kind="django"):
    """Call `function` in a task of each tenant, and return the tenants of the tasks that it has enqueued."""
    app = App(Config())
    body = work_in_coroutine if kind.startswith("async") else work
    send = app.task(body).delay if kind.endswith("app") else task(body).enqueue
    ids = []
    for tenant in owners:
        WORK.append(function)
        with use_tenant(tenant):
            ids.append(send().id)
    if kind.endswith("app"):
        orbit.run_pending(app)
    orbit.run_pending()
    assert [orbit.get_task(task_id).error for task_id in ids] == [None] * len(ids)
    return sorted(SEEN, key=lambda tenant: tenant or "~")


def joined(thread):
    thread.start()
    thread.join()


def in_thread(function):
    joined(threading.Thread(target=function))


def in_subclass(function):
    class Sender(threading.Thread):
        def run(self):
            function()

    joined(Sender())


def in_timer(function):
    joined(threading.Timer(0, function))


def in_executor(function):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()


def in_done_callback(function):
    may_end = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(may_end.wait).add_done_callback(function)
        may_end.set()


def in_thread_pool(function):
    with ThreadPool(1) as pool:
        pool.apply(function)


def in_new_event_loop(function):
    in_thread(lambda: asyncio.run(asyncio.to_thread(function)))


ELSEWHERE = [
    in_thread,
    in_subclass,
    in_timer,
    in_executor,
    in_done_callback,
    in_thread_pool,
    in_new_event_loop,
    lambda function: in_thread(partial(in_thread, function)),
    lambda function: in_thread(partial(in_executor, function)),
    lambda function: in_executor(partial(in_thread, function)),
]


@pytest.mark.parametrize("kind", ["django", "async django", "app", "async app"])
@pytest.mark.parametrize("elsewhere", ELSEWHERE)
def test_each_tenant_gets_its_own_task(orbit, elsewhere, kind):
    assert run_for(orbit, TENANTS, partial(elsewhere, enqueue), kind) == TENANTS


@pytest.mark.parametrize("kind", ["django", "async django", "app", "async app"])
@pytest.mark.parametrize("owner", [None, "initech"])
@pytest.mark.parametrize("elsewhere", [in_thread, in_executor, in_thread_pool])
def test_a_tenant_that_the_task_activates_is_passed_on(orbit, elsewhere, owner, kind):
    def for_each_tenant():
        for tenant in ("acme", "globex"):
            with use_tenant(tenant):
                elsewhere(enqueue)

    assert run_for(orbit, [owner], for_each_tenant, kind) == ["acme", "globex"]


@pytest.mark.parametrize(
    "use",
    [
        lambda pool: pool.apply(enqueue),
        lambda pool: pool.apply_async(func=enqueue).get(),
        lambda pool: pool.apply_async(int, callback=enqueue).get(),
        lambda pool: pool.apply_async(int, ["x"], {}, None, enqueue).wait(),
        lambda pool: pool.map(enqueue, [1]),
        lambda pool: pool.map_async(enqueue, [1]).get(),
        lambda pool: pool.starmap(enqueue, [[1]]),
        lambda pool: pool.starmap_async(enqueue, [[1]]).get(),
        lambda pool: list(pool.imap(enqueue, [1])),
        lambda pool: list(pool.imap_unordered(enqueue, [1])),
    ],
)
def test_a_pool_that_one_task_has_created_serves_the_others_with_their_tenants(orbit, use):
    pools = []

    def use_shared_pool():
        if not pools:
            pools.append(ThreadPool(1))
        use(pools[0])

    try:
        assert run_for(orbit, TENANTS, use_shared_pool) == TENANTS
    finally:
        pools[0].terminate()


def test_a_thread_that_outlives_its_task_must_name_the_tenant(orbit):
    jobs, failures = queue.SimpleQueue(), []

    def serve():
        for tenant in iter(jobs.get, "stop"):
            try:
                with nullcontext() if tenant is None else use_tenant(tenant):
                    enqueue()
            except Exception as error:
                failures.append(str(error))

    thread = threading.Thread(target=serve)
    run_for(orbit, ["acme"], thread.start)
    for job in (None, "globex", "stop"):
        jobs.put(job)
    thread.join()
    orbit.run_pending()

    assert SEEN == ["globex"]
    assert ["has outlived the task of the tenant 'acme'" in failure for failure in failures] == [True]


def test_a_timer_and_a_callback_keep_the_tenant_after_the_task(orbit):
    has_ended, future = threading.Event(), Future()
    timer = threading.Timer(0, lambda: has_ended.wait() and enqueue())
    run_for(orbit, ["acme"], timer.start)
    run_for(orbit, ["globex"], partial(future.add_done_callback, enqueue))

    has_ended.set()
    timer.join()
    future.set_result(None)
    orbit.run_pending()

    assert SEEN == ["acme", "globex"]


def test_a_thread_starts_if_sentry_has_patched_it_first():
    program = """
import threading
from sentry_sdk.integrations.threading import ThreadingIntegration
from orbit_sdk.models import attempt_scope, scope_values

ThreadingIntegration.setup_once()
with attempt_scope.entered(attempt_scope.Scope(tenancy=scope_values.Tenancy("acme", lambda: None, None, None))):
    threading.Thread(target=lambda: print(attempt_scope.current().default_tenant)).start()
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "acme\n"


@pytest.mark.slow
@pytest.mark.parametrize("is_executor", [False, True])
def test_the_calls_in_a_process_pool_have_the_tenant(orbit, is_executor):
    spawning = multiprocessing.get_context("spawn")
    # The function is given as source, because a new process could not import this module without Django's setup.
    source = f"__import__('importlib').import_module({tenants.__name__!r}).current_scope({OPTIONS!r}).tenant"
    with ProcessPoolExecutor(1, spawning) if is_executor else spawning.Pool(1) as pool:
        assert run_for(orbit, TENANTS, lambda: SEEN.extend(pool.map(eval, [source]))) == TENANTS
