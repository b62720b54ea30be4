"""Finds the `on_failure` task of a Django task, and checks its parameters.

That task is the *follower*. It receives the failed task's arguments, and those *details* of the failure (`state`,
`error` and `result_id`) for which it has parameters.
"""

from inspect import Parameter, Signature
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
    """Return the task's `on_failure` task, if it has one. Raises ConfigError."""
    wanted = options_of(task, backend).on_failure  # a task, its dotted path or None
    if wanted is None:
        return None
    follower = known_task(wanted) if isinstance(wanted, str) else wanted
    if not isinstance(follower, OrbitTask):
        raise ConfigError(f"on_failure must be a Django task on Orbit or its dotted path, not {wanted!r}")
    # A pattern in TASK_OPTIONS can match the follower too. As its own follower, it could fail and follow forever.
    return None if follower.module_path == task.module_path else follower


def details_for(task: "DjangoTask", follower: OrbitTask) -> list[str]:
    """Return the names of the details that `follower` takes. A parameter that `task` has too keeps its argument."""
    task_parameters = _signature(task).parameters
    follower_parameters = _signature(follower).parameters
    return [name for name in _DETAILS if name in follower_parameters and name not in task_parameters]


def signature_warning(task: "DjangoTask", follower: OrbitTask) -> str | None:
    """Describe the mismatch if `follower` cannot take the task's arguments."""
    passes = _signature(task)
    takes = _signature(follower)
    details = details_for(task, follower)
    other_parameters = [parameter for parameter in takes.parameters.values() if parameter.name not in details]
    takes_arguments = can_take_calls(passes, takes.replace(parameters=other_parameters))
    # Details are passed by keyword, so the task's positional arguments must not fill their parameters.
    filled_by_position = _positional_names(takes)[: len(_positional_names(passes))]
    if takes_arguments and set(details).isdisjoint(filled_by_position):
        return None
    return f"The on_failure task {follower.module_path}{takes} cannot take the arguments of {task.module_path}{passes}."


def _signature(task: "DjangoTask") -> Signature:
    return signature_of(task.func, takes_context=task.takes_context)


def _positional_names(signature: Signature) -> list[str]:
    parameters = signature.parameters.values()
    # The kinds are ordered, so this also includes positional-only parameters.
    return [parameter.name for parameter in parameters if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD]
