"""Turns the call of a Django task into a submission."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime

from django.conf import settings
from django.utils import timezone

from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining.options import HasOptions, options_of
from orbit_sdk.contrib.django.defining.payloads import VERSION, Call, declared_task, encoded
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import Policy
from orbit_sdk.tasks.calls import NO_TENANTS, CallBuilder, Definition, Scope
from orbit_sdk.tasks.options import CALL_NAMES, TaskOptions
from orbit_sdk.tasks.parameters import Parameters, parameters_of

_checks_arguments = ContextVar("orbit_checks_arguments", default=True)

_LEVEL_STARTS = (1, 2, 5, 10, 20, 30, 50, 75, 95)  # the Django priority at which each level from 1 to 9 begins
_AGED_DEFAULT = 1


def submission_of(
    task: DjangoTask, call: Call, policy: Policy | None, options: TaskOptions | None = None
) -> SubmitTask:
    payload = encoded(task, call).as_payload()
    template = call_builder(task, policy, options or options_of(task)).template(call.args, call.kwargs)
    return replace(template, payload=payload)


def call_builder(
    task: DjangoTask, policy: Policy | None, options: TaskOptions, scope: Scope = NO_TENANTS
) -> CallBuilder:
    priority = orbit_priority(task.priority, policy)
    base = SubmitTask(
        task.queue_name, task.module_path, None, VERSION, priority=priority, available_at=aware_run_after(task)
    )
    parameters = task_parameters(task)
    # The key of `unique=True` depends on which parameter gets each argument, and middleware can insert arguments.
    if options.unique is True and task.get_backend().options.get("MIDDLEWARE"):
        parameters = parameters.behind_middleware()
    return CallBuilder(base, options, parameters, scope)


def task_parameters(task: DjangoTask) -> Parameters:
    return parameters_of(task.func, takes_context=task.takes_context)


def check_arguments(
    task: DjangoTask, backend: HasOptions, args: Sequence[object], kwargs: Mapping[str, object]
) -> None:
    if not _checks_arguments.get():
        return
    # `call` comes from another module only if a subclass of Django's task has overridden it.
    has_own_call = type(task).call.__module__ not in ("django.tasks.base", "django_tasks.base")
    if has_own_call or backend.options.get("MIDDLEWARE"):  # Either can change the arguments in any way.
        return
    try:
        task_parameters(task).check(args, kwargs)
    except TypeError as error:
        raise TypeError(f"{task.module_path} does not accept these arguments: {error}") from None


def unchecked_arguments() -> AbstractContextManager[object]:
    """Skip `check_arguments` when a worker enqueues a follow-up task.

    A TypeError there would lose the call. Without the check, the task fails when it runs, and can be replayed.
    """
    return _checks_arguments.set(False)


def aware_run_after(task: DjangoTask) -> datetime | None:
    if task.run_after is None or timezone.is_aware(task.run_after):
        return task.run_after
    return timezone.make_aware(task.run_after, timezone.get_default_timezone())


def definition_of(task: DjangoTask, options: TaskOptions) -> Definition:
    """Return the task's aliases, and the options that this call has set with `using()`.

    Under a repeated key, only the options of `using()` can conflict, because a deploy may have changed the others.
    """
    declared = declared_task(task.module_path) or task
    overridden = []
    if declared is not task:
        declared_options = options_of(declared, task.get_backend())
        overridden += [name for name in CALL_NAMES if getattr(options, name) != getattr(declared_options, name)]
    if task.queue_name != declared.queue_name:
        overridden.append("queue")
    if task.priority != declared.priority:
        overridden.append("priority")
    return Definition(options.aliases or (), overridden)


def aliases_of(handler: str) -> Sequence[str]:
    """Return the former names of a Django task, if this process has imported it."""
    declared = declared_task(handler)
    if declared is None or declared.backend not in getattr(settings, "TASKS", {}):
        return ()
    return options_of(declared).aliases or ()


def orbit_priority(priority: int, policy: Policy | None) -> int:
    """Map Django's priority, −100 to 100, to a level: −9 to 9 under STRICT, and 0 to 9 under AGED.

    The steps are finest near 0, because projects mostly use small numbers. Under AGED, the default is level 1, which
    leaves level 0 for negative priorities. If the policy is not known, the default stays at 0: under STRICT, level 1
    would always outrank the default of every other client.
    """
    level = bisect_right(_LEVEL_STARTS, abs(priority))
    if policy is Policy.STRICT:
        return level if priority >= 0 else -level
    if priority > 0:
        return max(level, _AGED_DEFAULT + 1)  # A positive priority must outrank the default.
    return _AGED_DEFAULT if priority == 0 and policy is Policy.AGED else 0
