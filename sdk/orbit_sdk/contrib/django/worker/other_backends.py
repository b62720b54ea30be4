"""Makes Django's ImmediateBackend and DummyBackend accept Orbit's options and typed arguments, for tests."""

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import partialmethod
from typing import Any

from django.tasks.backends import immediate
from django.tasks.backends.dummy import DummyBackend
from django.tasks.backends.immediate import ImmediateBackend

from orbit_sdk.contrib.django.compat import DjangoTask, TaskResult
from orbit_sdk.contrib.django.defining.payloads import Call, encoded, restore_arguments, types_of
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.worker.internals.django import check_django, convert_return_values
from orbit_sdk.worker.outcomes import Fail
lazy from orbit_sdk.contrib.django.worker.immediate import run_call  # It loads the simulation.

_immediate_task: ContextVar[DjangoTask | None] = ContextVar("orbit_immediate_task", default=None)


def patch_test_backends() -> None:
    if ImmediateBackend.task_class is OrbitTask:
        return
    check_django()
    convert_return_values(immediate, _converted)  # replaces `normalize_json`
    enqueue_in_dummy = partialmethod(_enqueue_in_dummy, DummyBackend.enqueue)
    for backend, enqueue in ((ImmediateBackend, _enqueue_immediately), (DummyBackend, enqueue_in_dummy)):
        backend.task_class = OrbitTask
        backend.enqueue = enqueue  # type: ignore[method-assign, assignment]


def _enqueue_immediately(
    self: ImmediateBackend, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> TaskResult:
    with _immediate_task.set(task):
        return run_call(self, task, args, kwargs)


def _converted(normalize: Callable[[object], object], value: object) -> object:
    """Convert a return value for ImmediateBackend, whose hook does not get the task. `_immediate_task` supplies it."""
    task = _immediate_task.get()
    if task is None:
        return normalize(value)
    try:
        return normalize(types_of(task).stored_result(value, decimals_are_json=False))
    except Fail as error:
        raise TypeError(error.message) from None


def _enqueue_in_dummy(
    self: DummyBackend,
    enqueue: Callable[..., TaskResult],
    task: DjangoTask,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> TaskResult:
    call = encoded(task, Call(list(args), dict(kwargs), task.priority))
    result = enqueue(self, task, call.args, call.kwargs)
    # The backend keeps one result and returns a copy, so the arguments are converted back in both.
    if call.typed:
        restore_arguments(result, call)
        restore_arguments(self.get_result(result.id), call)
    return result
