"""Finds the follow-up task that a Django task's option `on_failure` or `on_settled` names."""

from inspect import Signature

from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining.options import HasOptions, options_of
from orbit_sdk.contrib.django.defining.payloads import known_task
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.errors import ConfigError
from orbit_sdk.tasks.follow_ups import ON_FAILURE, signature_of


def follow_up_of(task: DjangoTask, option: str, backend: HasOptions) -> OrbitTask | None:
    wanted = getattr(options_of(task, backend), option)  # a task, its dotted path or None
    if wanted is None:
        return None
    follow_up = known_task(wanted) if isinstance(wanted, str) else wanted
    if not isinstance(follow_up, OrbitTask):
        raise ConfigError(f"{option} must be a Django task on Orbit or its dotted path, not {wanted!r}")
    # A pattern in TASK_OPTIONS can match the follow-up task too, which could then follow its own failures forever.
    return None if follow_up.module_path == task.module_path and option == ON_FAILURE else follow_up


def task_signature(task: DjangoTask) -> Signature:
    return signature_of(task.func, takes_context=task.takes_context)
