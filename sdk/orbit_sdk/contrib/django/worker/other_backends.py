"""Lets a project's tests run tasks with Orbit's options on Django's own backends."""

from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

from orbit_sdk.contrib.django.compat import DjangoTask, TaskResult, package
from orbit_sdk.contrib.django.defining.task import OrbitTask

if TYPE_CHECKING:
    from django.tasks.backends.immediate import ImmediateBackend


def patch_test_backends() -> None:
    """Make Django's ImmediateBackend and DummyBackend accept Orbit's options, and the first provide its context."""
    for module, name in (("immediate", "ImmediateBackend"), ("dummy", "DummyBackend")):
        getattr(import_module(f"{package}.backends.{module}"), name).task_class = OrbitTask
    import_module(f"{package}.backends.immediate").ImmediateBackend.enqueue = _enqueue_immediately


def _enqueue_immediately(
    self: "ImmediateBackend", task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> TaskResult:
    # Imported on first use, so that only projects which use this backend load the simulation.
    from orbit_sdk.contrib.django.worker import immediate

    return immediate.enqueue(self, task, args, kwargs)
