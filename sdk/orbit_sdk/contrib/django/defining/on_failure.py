"""Finds the `on_failure` task of a Django task, and the details of a failure that it takes."""

from typing import TYPE_CHECKING

from orbit_sdk.contrib.django.defining.options import HasOptions, options_of
from orbit_sdk.contrib.django.defining.payloads import known_task
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.errors import ConfigError
from orbit_sdk.tasks.settled import can_take_calls, signature_of

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.compat import DjangoTask

_DETAILS = ("state", "error", "result_id")


def follower_of(task: "DjangoTask", backend: HasOptions) -> OrbitTask | None:
    """The task's `on_failure` task, if it has one. Raises ConfigError."""
    if (wanted := options_of(task, backend).on_failure) is None:
        return None
    follower = known_task(wanted) if isinstance(wanted, str) else wanted
    if not isinstance(follower, OrbitTask):
        raise ConfigError(f"on_failure must be a Django task on Orbit or its dotted path, not {wanted!r}")
    # A pattern in TASK_OPTIONS can match the follower too, whose failures would then never end.
    return None if follower.module_path == task.module_path else follower


def details_for(task: "DjangoTask", follower: OrbitTask) -> list[str]:
    """The names of the details that `follower` takes. A parameter that `task` has too keeps the task's argument."""
    passes, takes = (signature_of(one.func, takes_context=one.takes_context) for one in (task, follower))
    return [name for name in _DETAILS if name in takes.parameters and name not in passes.parameters]


def signature_warning(task: "DjangoTask", follower: OrbitTask) -> str | None:
    """Describe the mismatch if `follower` cannot take the task's arguments."""
    passes, takes = (signature_of(one.func, takes_context=one.takes_context) for one in (task, follower))
    details = details_for(task, follower)
    others = [one for one in takes.parameters.values() if one.name not in details]
    positional = sum(one.kind <= one.POSITIONAL_OR_KEYWORD for one in passes.parameters.values())
    by_position = [one.name for one in takes.parameters.values() if one.kind <= one.POSITIONAL_OR_KEYWORD][:positional]
    if can_take_calls(passes, takes.replace(parameters=others)) and set(details).isdisjoint(by_position):
        return None
    return f"The on_failure task {follower.module_path}{takes} cannot take the arguments of {task.module_path}{passes}."
