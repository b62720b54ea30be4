"""Writes and reads the payload of a Django task's call, and finds the task that a name refers to.

A payload has `args`, `kwargs`, and optionally `typed`. One from the outbox also has the result's `id`, and one that an
operator has written may omit `priority`.

Do not add members. Deployed workers refuse unknown ones, and Orbit refuses a repeated call whose payload has changed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from django.conf import settings
from django.utils.module_loading import autodiscover_modules, import_string

from orbit_sdk.contract.calls import DJANGO_PRIORITIES
from orbit_sdk.contract.limits import HELLO_HANDLERS_MAX
from orbit_sdk.contrib.django.compat import DjangoTask, Task, TaskResult
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.tasks.call_types import CallTypes

VERSION = "v1"  # of the handler of every Django task
EXPECTED = 'the payload must be {"args": […], "kwargs": {…}}, with or without "priority" and "id"'
_REQUIRED = {"args", "kwargs"}

# Every validated task, by backend alias and module path. A backend cannot keep this, because each thread has its own.
DECLARED_TASKS: dict[tuple[str, str], DjangoTask] = {}

_cached_types = lru_cache(HELLO_HANDLERS_MAX)(CallTypes)


@dataclass(frozen=True)
class Call:
    """`priority` is Django's. `reference` is the id of the result, or None if the call bypassed the outbox."""

    args: list[Any]
    kwargs: dict[str, Any]
    priority: int
    reference: str | None = None
    typed: Sequence[int | str] = ()  # the positions and names of the arguments that were converted to JSON

    def as_payload(self) -> dict[str, Any]:
        members = {"args": self.args, "kwargs": self.kwargs, "priority": self.priority}
        if self.typed:
            members["typed"] = list(self.typed)
        return members if self.reference is None else {"id": self.reference, **members}


def read_payload(payload: Any) -> Call | None:
    if not isinstance(payload, dict) or payload.keys() - {"id", "priority", "typed"} != _REQUIRED:
        return None
    args, kwargs, priority = payload["args"], payload["kwargs"], payload.get("priority", 0)
    has_arguments = isinstance(args, list) and isinstance(kwargs, dict) and isinstance(payload.get("typed", []), list)
    if not has_arguments or priority not in DJANGO_PRIORITIES or not isinstance(payload.get("id", ""), str):
        return None
    return Call(args, kwargs, int(priority), payload.get("id"), payload.get("typed", ()))


def is_payload(payload: Any) -> bool:
    """Whether `payload` can only be that of a Django task. An App task's has no priority."""
    return read_payload(payload) is not None and "priority" in payload


def known_task(path: str) -> DjangoTask | None:
    """Return the task with this module path or alias, and import its module if necessary."""
    try:
        attribute = import_string(path)
    except ImportError:
        autodiscover_modules("tasks")  # The path may be an alias of a task that is not imported yet.
        return _renamed_task(path)
    if isinstance(attribute, Task):
        return attribute
    # After `later = task(function)`, the path names the plain function.
    return declared_task(path)


def declared_task(path: str) -> DjangoTask | None:
    """Like `known_task`, but imports nothing."""
    for (_backend_alias, module_path), task in DECLARED_TASKS.copy().items():
        if module_path == path:
            return task
    return _renamed_task(path)


def _renamed_task(path: str) -> DjangoTask | None:
    configured_backends = getattr(settings, "TASKS", {})
    for task in DECLARED_TASKS.copy().values():
        if task.backend in configured_backends and path in (options_of(task).aliases or ()):
            return task
    return None


def types_of(task: DjangoTask) -> CallTypes:
    return _cached_types(task.func, takes_context=task.takes_context, decimals_are_json=False)


def encoded(task: DjangoTask, call: Call) -> Call:
    """Return the call as it is stored. Raises TypeError, as Django does for an argument that is not JSON."""
    try:
        return Call(**types_of(task).payload(call.args, call.kwargs), priority=call.priority, reference=call.reference)
    except InvalidRequest as error:
        raise TypeError(f"{task.module_path}: {str(error).removeprefix('payload.')}") from None


def restore_arguments(result: TaskResult, call: Call, *, must_fit: bool = False) -> None:
    """Restore the arguments' types in place. One that does not fit stays JSON, or with `must_fit` raises Fail."""
    if call.typed:
        types = types_of(result.task)
        restore = types.arguments if must_fit else types.readable_arguments
        args, kwargs = restore(result.args, result.kwargs, call.typed)
        result.args[:] = args
        result.kwargs.update(kwargs)
