"""An App can be used and tested from coroutines."""

import asyncio
import threading
from contextlib import suppress
from contextvars import ContextVar
from types import SimpleNamespace

import pytest

from orbit_sdk import App, Config, ConfigError, ConnectionLost, Fail, Unknown, WaitTimeout, chain
from orbit_sdk.app import TaskFailed
from orbit_sdk.client import async_polling, repeating
from tests.sdk.fake_api import accepted_object
from tests.support.python import run_python
from tests.support.waiting import eventually


async def double(n: int) -> int:
    await asyncio.sleep(0)
    if n < 0:
        raise Fail("NEGATIVE")
    return n * 2


@pytest.fixture
def app(orbit):
    return App(Config(default_queue="reports"), client=orbit)


async def test_tasks_and_flows_are_sent_run_and_awaited(app, orbit):
    task = app.task(double)
    handles = [await task.adelay(1), await task.aapply_async((2,), key="k"), await chain(task.s(3), task.s()).adelay()]
    waiting = asyncio.gather(*(handle.aget(30) for handle in handles))
    await asyncio.sleep(0)

    orbit.run_pending(app)

    assert await waiting == [2, 4, 12]
    assert (await handles[0].astate(), (await handles[0].atask()).result) == ("SUCCEEDED", 2)


async def test_aget_raises_what_get_raises(app, orbit):
    handle = await app.task(double).adelay(-1)
    with pytest.raises(WaitTimeout, match=r"after 0\.05 s"):
        await handle.aget(0.05)

    orbit.run_pending(app)

    with pytest.raises(TaskFailed, match="NEGATIVE"):
        await handle.aget(30)


async def test_aget_pauses_for_a_tenth_of_its_wait(app, monkeypatch):
    handle = await app.task(double).adelay(1)
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    for module in (async_polling, repeating):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: sum(pauses)))
    monkeypatch.setattr(asyncio, "sleep", sleep)

    with pytest.raises(WaitTimeout):
        await handle.aget(20)

    assert all(pause <= min(1, max(0.02, sum(pauses[:index]) / 10)) for index, pause in enumerate(pauses))
    assert len(pauses) < 70


async def test_aget_outlasts_a_lost_response(app, orbit):
    handle = await app.task(double).adelay(1)
    orbit.run_pending(app)
    orbit.lose_next_answer()

    assert await handle.aget(30) == 2


async def test_the_event_loop_runs_while_adelay_waits_for_orbit(api, client):
    task = App(Config(default_queue="reports"), client=client).task(double)
    api.always = lambda seen: None  # no response

    sending = asyncio.create_task(task.adelay(1))
    await asyncio.to_thread(eventually, lambda: api.seen)
    assert not sending.done()
    api.success(accepted_object(), 201)

    assert (await sending).task_id


def test_run_pending_asks_for_the_app_outside_django(tmp_path):
    program = "from orbit_sdk.testing import InMemoryOrbit; InMemoryOrbit().run_pending()"

    done = run_python("-c", program, env={}, cwd=tmp_path, timeout=60)

    assert f"{ConfigError.__name__}: outside a Django project, pass your App" in done.stderr


async def test_aget_gives_up_on_a_silent_server_soon_after_its_timeout(api, client, monkeypatch):
    monkeypatch.setattr("orbit_sdk.client.async_polling.OVERRUN_SECONDS_MAX", 0.0)
    api.success(accepted_object(), 201)
    handle = await App(Config(default_queue="reports"), client=client).task(double).adelay(1)
    released = threading.Event()
    api.always = lambda seen: released.wait() and None

    try:
        with pytest.raises(ConnectionLost, match="before the timeout"):
            await handle.aget(0.05)
    finally:
        released.set()


def test_an_async_task_leaves_no_context_variable_behind(app, orbit):
    tenant = ContextVar("tenant", default=None)

    @app.task
    async def enter():
        tenant.set("shop")

    enter.delay()

    assert (orbit.run_pending(app), tenant.get()) == (1, None)


def test_an_unknown_that_the_task_caught_does_not_replace_its_wait(app, orbit):
    def lookup():
        raise Unknown("no answer")

    @app.task(steps=True)
    async def check(ctx):
        with suppress(Unknown):
            await ctx.step("lookup", lookup)
        await ctx.sleep("later", 60)

    handle = check.delay()
    orbit.run_pending(app)

    assert handle.state == "SCHEDULED"
