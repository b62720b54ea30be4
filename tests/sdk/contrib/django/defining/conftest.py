from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from orbit_sdk import App, Config
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.sdk.backend import settings_of


@dataclass
class Tasks:
    """Defines and runs either Django tasks or the tasks of an App."""

    orbit: InMemoryOrbit
    define: Callable[..., Any]

    def send(self, defined: Any, *args: Any, **kwargs: Any) -> Any:
        return (getattr(defined, "enqueue", None) or defined.delay)(*args, **kwargs)

    def value_of(self, result: Any) -> Any:
        self.orbit.run_pending()
        if hasattr(result, "get"):
            return result.get(0)
        result.refresh()
        return result.return_value

    def error_of(self, result: Any) -> Any:
        self.orbit.run_pending()
        return self.orbit.get_task(result.id).error


def unused() -> None: ...


@pytest.fixture(params=["django", "app"])
def either_kind(request, settings, monkeypatch, db):
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    settings.TASKS = settings_of()
    with orbit_in_memory() as orbit:
        if request.param == "django":
            yield Tasks(orbit, task)
        else:
            # The worker finds an App in a module that has a Django task.
            task(unused)
            monkeypatch.setitem(globals(), "project_app", app := App(Config(outbox=True)))
            yield Tasks(orbit, app.task)
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)
