"""Django tasks and App tasks stop after a cancel, and can undo their work."""

import asyncio
import sys

import pytest

from orbit_sdk import App, Cancelled
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from tests.support.sdk.backend import orbit as orbit

pytestmark = [pytest.mark.database, pytest.mark.django_db]

done = []
orbits = []


def cancel():
    (running,) = orbits[-1].list_tasks()
    orbits[-1].cancel_task(running.task_id, running.revision, children=True)


def blocking(context):
    try:
        context.step("reserve", cancel)
        context.step("ship", done.append, "ship")
    except Cancelled:
        context.step("release", done.append, "release")
        raise


async def coroutine(context):
    async def branch(name):
        await context.step(name, done.append, name)

    try:
        await context.step("reserve", cancel)
        await asyncio.gather(branch("charge"), branch("ship"))
    except Cancelled, asyncio.CancelledError:
        await asyncio.gather(branch("release"))
        raise


@pytest.mark.parametrize("kind", ["Django", "App"])
@pytest.mark.parametrize("function", [blocking, coroutine])
def test_a_task_that_is_canceled_during_a_step_only_undoes(function, kind, orbit, monkeypatch):
    module = sys.modules[__name__]
    monkeypatch.setattr(module, "done", [])
    monkeypatch.setattr(module, "orbits", [orbit])
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    if kind == "Django":
        monkeypatch.setattr(module, function.__name__, task(steps=True, takes_context=True)(function))
        getattr(module, function.__name__).enqueue()
        orbit.run_pending()
    else:
        app = App(client=orbit)
        app.task(steps=True, takes_context=True)(function).delay()
        orbit.run_pending(app)

    assert ([one.state for one in orbit.list_tasks()], done) == (["CANCELED"], ["release"])
