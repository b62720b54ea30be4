"""Which tasks wait after an outage has interrupted them. `test_failover.py` has real outages."""

from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from django.db import OperationalError
from django.test import override_settings

from orbit_sdk import App, Config, RetryPolicy
from orbit_sdk.contrib.django import task
from orbit_sdk.errors import OrbitError
from orbit_sdk.testing import orbit_in_memory

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def orbit(monkeypatch: pytest.MonkeyPatch) -> Iterator[object]:
    """An in-memory Orbit that acts as a worker in which every error comes from an outage."""
    outages = Mock(**{"is_unusable.return_value": False})
    monkeypatch.setattr("orbit_sdk.tasks.database_waits.outages", outages)
    monkeypatch.setattr(
        "orbit_sdk.contrib.django.worker.atomic.records.is_caused_by_outage", outages.is_caused_by_outage
    )
    for module in ("tasks.database_waits", "contrib.django.worker.atomic.records"):
        monkeypatch.setattr(f"orbit_sdk.{module}.borrowed_blocks", lambda alias: None)
    backends = {"memory": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
    with orbit_in_memory() as orbit, override_settings(TASKS=backends):
        yield orbit


def interrupted() -> None:
    raise OperationalError("the connection is lost")


def attempts(orbit) -> list[str]:
    (row,) = orbit.store.tasks.values()
    return [attempt["state"] for attempt in row.history]


@pytest.mark.parametrize(("retry", "outcome"), [(RetryPolicy.never(), "FAILED"), (RetryPolicy.safe(), "WAITING")])
@pytest.mark.parametrize("kind", ["django", "call", "unreadable"])
def test_an_atomic_task_repeats_only_if_its_policy_allows(orbit, monkeypatch, kind, retry, outcome):
    app = App(Config())
    if kind == "django":
        task(interrupted, backend="memory", atomic=True, retry=retry).enqueue()
    elif kind == "call":
        app.task(atomic=True)(interrupted).apply_async(retry=retry)
    else:
        app.task(atomic=True, retry=retry)(interrupted).delay()
        monkeypatch.setattr(orbit, "get_task", Mock(side_effect=OrbitError("Orbit has the same outage")))

    orbit.run_pending(*([] if kind == "django" else [app]), limit=1)

    assert attempts(orbit) == [outcome]


@pytest.mark.parametrize("reason", ["REQUESTED", "DEADLINE"])
def test_a_stopped_task_that_cannot_undo_its_work_reports_the_error(orbit, reason):
    app = App(Config())

    @app.task(name="book", steps=True)
    def book(ctx):
        ctx._cancel(reason)
        interrupted()

    book.delay()
    orbit.run_pending(app, limit=1)

    assert attempts(orbit) == ["FAILED"]


def test_an_async_task_runs_its_interrupted_step_again_after_a_cleanup(orbit):
    app, errors = App(Config()), [OperationalError("the connection is lost")]

    def write():
        if errors:
            raise errors.pop()

    @app.task(name="book", steps=True)
    async def book(ctx):
        try:
            await ctx.step("write", write)
        finally:
            await ctx.step("clean up", list)

    book.delay()
    for _ in range(2):
        orbit.run_pending(app, limit=1)
        orbit.advance(60)

    assert attempts(orbit) == ["WAITING", "SUCCEEDED"]
