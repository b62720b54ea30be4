"""Settings and tasks for tests of the Django tasks backend."""

import importlib
from collections.abc import Iterator
from typing import Any

import pytest
from django.test import override_settings

from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory

BACKEND = "orbit_sdk.contrib.django.OrbitBackend"


def settings_of(backend: str = BACKEND, **options: Any) -> dict[str, Any]:
    return {"default": {"BACKEND": backend, "QUEUES": ["default", "email"], "OPTIONS": options}}


def fresh_tasks() -> Any:
    """The module of tasks, made on the backend of this test."""
    from tests.sdk.contrib import tasks as module

    OrbitBackend.known_tasks.clear()
    return importlib.reload(module)


def sent(orbit: InMemoryOrbit, result: Any) -> str:
    """The id in Orbit of what was enqueued, once the outbox has been sent."""
    Relay(orbit).run_once()
    result.refresh()
    return str(result.metadata["task_id"])


@pytest.fixture
def orbit() -> Iterator[InMemoryOrbit]:
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit


def aliases(**options_by_alias: dict[str, Any]) -> dict[str, Any]:
    backend = "orbit_sdk.contrib.django.OrbitBackend"
    return {alias: {"BACKEND": backend, "OPTIONS": options} for alias, options in options_by_alias.items()}
