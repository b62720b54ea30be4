"""Signals of a Django task that is asked to stop. tests/system/django_contract covers the other outcomes."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.tasks.signals import task_finished
from django.test import override_settings

from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.tasks import OrbitTaskCanceled, OrbitTaskExpired
from orbit_sdk.contrib.django.worker.execution import handler_for
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.handling.handlers import Handlers

pytestmark = pytest.mark.django_db
running: list[Context] = []


def stops() -> None:
    running[-1].raise_if_cancelled()


def carries_on() -> str:
    return "done"


@pytest.fixture
def orbit() -> Iterator[InMemoryOrbit]:
    backends = {"stopping": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
    with orbit_in_memory() as orbit, override_settings(TASKS=backends):
        yield orbit


def test_run_pending_uses_the_first_orbit_backend_if_none_is_the_default(orbit: InMemoryOrbit) -> None:
    result = task(carries_on, backend="stopping").enqueue()

    assert orbit.run_pending() == 1

    result.refresh()
    assert result.return_value == "done"


def finished_signal(orbit: InMemoryOrbit, function: Any, reason: str) -> Any:
    """Run the function as a task whose worker was told to stop, and return the result that the signal carried."""
    defined = task(function, backend="stopping", retry=3)
    seen = []

    def receive(task_result: Any, **kwargs: Any) -> None:
        seen.append(task_result)

    def handle(ctx: Context, payload: Any) -> Any:
        running.append(ctx)
        ctx._cancel(reason)
        return handler_for(defined, "stopping")(ctx, payload)

    handlers = Handlers()
    handlers.add(handle, name=defined.module_path, version="v1")
    task_finished.connect(receive)  # The reference is weak and ends with this call.
    defined.enqueue()
    Relay(orbit).run_once()
    orbit.run_pending(handlers, limit=1)
    (result,) = seen
    return result


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("reason", "state", "error"),
    [("REQUESTED", "CANCELED", OrbitTaskCanceled), ("DEADLINE", "EXPIRED", OrbitTaskExpired)],
)
def test_a_task_that_stops_is_reported_as_failed(orbit: InMemoryOrbit, reason: str, state: str, error: type) -> None:
    result = finished_signal(orbit, stops, reason)

    assert (result.status, result.metadata["orbit_state"], result.metadata["will_retry"]) == ("FAILED", state, False)
    assert [item.exception_class for item in result.errors] == [error]


def test_a_task_that_ignores_a_cancel_is_reported_as_successful(orbit: InMemoryOrbit) -> None:
    assert finished_signal(orbit, carries_on, "REQUESTED").return_value == "done"


@pytest.mark.parametrize("function", [stops, carries_on])
def test_an_attempt_that_lost_its_lease_reports_no_outcome(orbit: InMemoryOrbit, function: Any) -> None:
    assert finished_signal(orbit, function, "LEASE_LOST").status == "RUNNING"
