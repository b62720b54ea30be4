"""Reads Orbit's options for a Celery task from its attribute `orbit` and from `acks_late`."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from celery import Task

from orbit_sdk.contrib.celery import internals
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import RetryPolicy
from orbit_sdk.states import RetryMode
from orbit_sdk.tasks.options import TaskOptions, refuse_unknown

NAMES = (
    "retry",
    "atomic",
    "unique",
    "reconcile",
    "reconcile_after",
    "fairness_key",
    "resource_key",
    "sensitive",
    "tags",
)
CHORD_UNLOCK = "celery.chord_unlock"
# Celery's built-in tasks that may run again after a crash.
_SAFE_TO_REPEAT = (CHORD_UNLOCK, "celery.accumulate", "celery.backend_cleanup")


def options_of(task: Task) -> TaskOptions:
    """Return the task's options. An annotation changes only those that it names. Raises ConfigError."""
    try:
        options = TaskOptions(**_merged(task))
        options.check_for(task.run, takes_context=False)
        if options.retry is not None and options.retry.mode == RetryMode.ON_REQUEST:
            raise ConfigError("retry cannot be RetryPolicy.on_request(): self.retry() does that without an option")
    except ConfigError as error:
        raise ConfigError(f"{task.name}: orbit: {error}") from error
    return options


def submission_options(task: Task) -> TaskOptions:
    """Return the options, with a safe retry policy if Celery would run the task again after a crash."""
    options = options_of(task)
    if _may_repeat(task) and options.retry is None and options.reconcile is None:
        return replace(options, retry=RetryPolicy.safe())
    return options


def option_sources(task: Task) -> object:
    """Return a snapshot of what `submission_options` reads. A task's attributes can change at any time."""
    declared = [dict(value) if isinstance(value, Mapping) else value for value in internals.values_of(task, "orbit")]
    return declared, _may_repeat(task)


def _may_repeat(task: Task) -> bool:
    return bool(task.acks_late or getattr(task, "retry_on_worker_lost", False) or task.name in _SAFE_TO_REPEAT)


def retries_after_loss(task: Task) -> int | None:
    """Return `max_retries` if `retry_on_worker_lost` makes it the limit, and no option of Orbit overrides that."""
    if not getattr(task, "retry_on_worker_lost", False):
        return None
    options = options_of(task)
    return None if options.retry or options.atomic or options.reconcile else task.max_retries


def has_safe_policy(options: TaskOptions) -> bool:
    return options.retry is not None and options.retry.mode == RetryMode.SAFE


def is_sensitive(task: Task) -> bool:
    """Read only this option, because a mistake in a chain's later task must not keep the first from being sent."""
    for orbit_options in reversed(internals.values_of(task, "orbit")):
        if isinstance(orbit_options, Mapping) and "sensitive" in orbit_options:
            return bool(orbit_options["sensitive"])
    return False


def _merged(task: Task) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    for orbit_options in internals.values_of(task, "orbit"):
        if not isinstance(orbit_options, Mapping):
            raise ConfigError(f"must be a dictionary, not {orbit_options!r}")
        merged.update(orbit_options)
    refuse_unknown(merged, NAMES)
    return merged
