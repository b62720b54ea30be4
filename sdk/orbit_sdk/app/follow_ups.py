"""Submits the `on_failure` and `on_settled` tasks (`OPTIONS`) of an App. Every worker of the App does this.

A follow-up task gets the arguments of its *cause*, the task that has failed or was *settled* after being UNKNOWN.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from orbit_sdk.app import sending
from orbit_sdk.app.tasks import AppTask, TaskRegistry
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.endings import CHECK_SECONDS, Watcher, enqueueing
from orbit_sdk.tasks.follow_ups import ON_FAILURE, OPTIONS, Cause, follow_up_kwargs, signature_warning
from orbit_sdk.tasks.keys import inherited
lazy from orbit_sdk.client.blocking import OrbitClient

_log = logging.getLogger("orbit_sdk.settled")


class AppFollowUps:
    """Reads the endings of an App's tasks through `client`. Raises ConfigError if an option names no task."""

    def __init__(self, app: TaskRegistry, client: OrbitClient) -> None:
        self._warnings = [warning for _, warning in signature_warnings(app)]
        follow_directly = partial(follow, app, client.submit_task)
        self._watchers = {
            option: Watcher(client, option, partial(names_with, app, option), follow_directly) for option in OPTIONS
        }

    def watch(self) -> None:
        """Have Orbit record failures before the first task runs. Raises ConfigError if the credential may not."""
        try:
            self._watchers[ON_FAILURE].start()
        except OrbitError as error:
            if not error.outcome_unknown:
                raise
            _log.warning("This worker cannot watch for failures yet: %s. It will retry.", error)

    def run(self, stopping: threading.Event) -> None:
        for warning in self._warnings:
            _log.warning("%s", warning)
        pause, last_failure = 0.0, None
        while not stopping.wait(pause):
            try:
                pause = 0.0 if self.run_once() else CHECK_SECONDS
                last_failure = None
            except OrbitError as error:
                if last_failure is not type(error):
                    message = "This worker cannot submit on_settled tasks or on_failure tasks: %s. It will retry."
                    _log.error(message, error)
                pause, last_failure = CHECK_SECONDS, type(error)

    def run_once(self) -> int:
        """Handle one page of endings for each option, and return their number."""
        return sum(watcher.run_once() for watcher in self._watchers.values())

    def catch_up(self) -> None:
        while self.run_once():
            pass


def names_with(app: TaskRegistry, option: str) -> set[str]:
    return {name for task in app.tasks.values() if getattr(task.options, option) is not None for name in task.names}


def follow(
    app: TaskRegistry,
    submit: Callable[[str, SubmitTask], object],
    cause: Cause,
    may_pass: tuple[type[Exception], ...] = (),
) -> bool:
    """Submit the follow-up task of `cause`, if any.

    Returns False if this App does not define the cause's task, which leaves it to another worker. Errors in `may_pass`
    are temporary, and are raised for a retry.
    """
    of_version = (task for task in app.tasks.values() if task.version == cause.handler_version)
    task = next((task for task in of_version if cause.handler in task.names), None)
    if task is None:
        return False
    if (follow_up := _follow_up_of(app, task, cause.option)) is not None:
        with (
            enqueueing(cause, follow_up.name, is_sensitive=bool(follow_up.options.sensitive), may_pass=may_pass),
            sending.tenants().activated(cause.tags),
        ):
            submit(cause.key, _request(cause, task, follow_up))
    return True


def _request(cause: Cause, task: AppTask[Any, Any], follow_up: AppTask[Any, Any]) -> SubmitTask:
    # The ended task's annotations restore tuples and enum members. The follow-up task's annotations convert the values
    # that `typed` lists, such as UUIDs.
    args, kwargs = task._restored_arguments(cause.payload["args"], cause.payload["kwargs"])
    args, kwargs = wrapped_arguments(args, kwargs, cause.payload.get("typed", ()))
    kwargs = follow_up_kwargs(cause, task._signature, follow_up._signature, args, kwargs)
    args, kwargs = follow_up._types.readable_arguments(args, kwargs)
    # The arguments of a sensitive task make the follow-up task sensitive too. None keeps its own option.
    return follow_up.request(args, kwargs, sensitive=cause.sensitive or None, tags=inherited(cause.tags))


def signature_warnings(app: TaskRegistry) -> Iterator[tuple[str, str]]:
    """Yield the option and a description of each follow-up task that could not be called. Raises ConfigError."""
    for task in app.tasks.values():
        for option in OPTIONS:
            if (follow_up := _follow_up_of(app, task, option)) is not None:
                warning = signature_warning(option, task.name, task._signature, follow_up.name, follow_up._signature)
                if warning is not None:
                    yield option, warning


def _follow_up_of(app: TaskRegistry, task: AppTask[Any, Any], option: str) -> AppTask[Any, Any] | None:
    """Return the task that the option names. Of several versions with that name, the last registered one wins."""
    wanted = getattr(task.options, option)
    if wanted is None:
        return None
    named = (other for other in reversed(app.tasks.values()) if wanted in other.names)
    follow_up = wanted if isinstance(wanted, AppTask) else next(named, None)
    if follow_up is None:
        raise ConfigError(f"task {task.name!r}: {option} must be a task of this App or its name, not {wanted!r}")
    # As its own follow-up task, a task could fail and follow forever.
    return None if follow_up is task and option == ON_FAILURE else follow_up
