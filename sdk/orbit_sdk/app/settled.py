"""Submits an App task's `on_settled` task when an operator or a worker has resolved its unknown outcome.

Every worker of the App does this. An idempotency key prevents duplicates.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from orbit_sdk.app.tasks import AppTask
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.errors import ConfigError, IdempotencyConflict, InvalidRequest, OrbitError, PayloadTooLarge
from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.shared.endings import EndingKind
from orbit_sdk.tasks.endings import CHECK_SECONDS, Ending, Watcher
from orbit_sdk.tasks.restore_tokens import inheriting, restore_token_of
from orbit_sdk.tasks.settled import SIGNATURE_WARNING, can_follow, follower_key, follower_kwargs, is_too_late
from orbit_sdk.worker.reporting.masking.scopes import masking

if TYPE_CHECKING:
    from orbit_sdk.app.app import App

_log = logging.getLogger("orbit_sdk.settled")


class SettledAppTasks:
    """Follows up the settled tasks of one App. Raises ConfigError if an `on_settled` names no task."""

    def __init__(self, app: App) -> None:
        # Maps the name or alias, and the version, of each task with `on_settled` to its follower.
        self._followers: dict[tuple[str, str], AppTask[Any, Any]] = {
            (name, task.version): _follower_of(task)
            for task in app.tasks.values()
            if task.options.on_settled is not None
            for name in task.names
        }
        self._app = app

    def run(self, stopping: threading.Event) -> None:
        """Check for settled tasks until `stopping` is set. A persistent failure is logged once, and retried."""
        for warning in signature_warnings(self._app):
            _log.warning("%s", warning)
        if not self._followers:
            return
        watcher = self.watcher(self._app.client)
        pause, last_failure = 0.0, None
        while not stopping.wait(pause):
            try:
                pause = 0.0 if watcher.run_once() else CHECK_SECONDS
                last_failure = None
            except OrbitError as error:
                if last_failure is not type(error):
                    _log.error("This worker cannot submit on_settled tasks: %s. It will retry.", error)
                pause, last_failure = CHECK_SECONDS, type(error)

    def watcher(self, client: OrbitClient) -> Watcher:
        """Return the object that reads the App's settlements, and submits their followers through `client`."""
        names = {name for name, _ in self._followers}
        follow = partial(self.follow, client, client.submit_task)
        return Watcher(client, EndingKind.SETTLEMENT, lambda: names, follow)

    def follow(
        self, client: OrbitClient, submit: Callable[[str, SubmitTask], object], ending: Ending, settled: Task
    ) -> bool:
        """Call `submit` with the follower's key and request. Return False if the App has none. Raises OrbitError.

        The worker of a Django project passes a `submit` that can use the outbox.
        """
        follower = self._followers.get((settled.handler, settled.handler_version))
        if follower is None:
            return False
        if is_too_late(client, ending, settled):
            return True
        try:
            request = self._request(follower, settled)
        except Exception:  # A key function can raise anything, and must not block later endings.
            with masking(settled.payload, when=settled.sensitive):
                _log.exception("The on_settled task %s of task %s is skipped.", follower.name, settled.task_id)
            return True
        try:
            # If Orbit was restored from a backup, it may have forgotten that the follower has run. It marks a settled
            # task for which that is possible with a *restore token*, and `inheriting` copies the token to the follower.
            # Orbit then makes the follower UNKNOWN instead of starting it, unless it is safe to run twice.
            with inheriting(restore_token_of(settled)):
                submit(follower_key(ending), request)
        except IdempotencyConflict:
            _log.debug("Another version of the code has submitted %s for task %s.", follower.name, settled.task_id)
        except (InvalidRequest, PayloadTooLarge) as error:  # A retry would fail too.
            _log.error("The on_settled task %s of task %s is skipped: %r", follower.name, settled.task_id, error)
        return True

    def _request(self, follower: AppTask[Any, Any], settled: Task) -> SubmitTask:
        """Build the follower's submission from the arguments and the outcome of the settled task."""
        original = next(
            task
            for task in self._app.tasks.values()
            if settled.handler in task.names and task.version == settled.handler_version
        )
        # The stored arguments are JSON, and two kinds must be converted back.
        # 1. Tuples and enum members were stored as lists and plain values. The settled task's annotations restore them.
        args, kwargs = original._restored_arguments(settled.payload["args"], settled.payload["kwargs"])
        # 2. Other values, such as a UUID, were stored as text, and `typed` lists their positions and names. This wraps
        # each in a marker, because `readable_arguments` below converts only wrapped values.
        args, kwargs = wrapped_arguments(args, kwargs, settled.payload.get("typed", ()))
        # This adds `outcome`, and `result` if the follower takes it.
        kwargs = follower_kwargs(follower.function, args, kwargs, settled, takes_context=follower._takes_context)
        # Each wrapped value becomes the type in the follower's annotation: in the example, the text becomes a UUID.
        args, kwargs = follower._types.readable_arguments(args, kwargs)
        # The arguments of a sensitive task make the follower sensitive too. None keeps the follower's own option.
        return follower.request(args, kwargs, sensitive=settled.sensitive or None)


def signature_warnings(app: App) -> Iterator[str]:
    """Describe each `on_settled` task that could not be called. Raises ConfigError if one names no task."""
    for task in app.tasks.values():
        follower = None if task.options.on_settled is None else _follower_of(task)
        if follower is not None and not can_follow(task._signature, follower._signature):
            yield SIGNATURE_WARNING.format(
                task=task.name, passes=task._signature, follower=follower.name, takes=follower._signature
            )


def _follower_of(task: AppTask[Any, Any]) -> AppTask[Any, Any]:
    """Return the task that `on_settled` names. Of several versions with that name, the last registered one wins."""
    task_or_name = task.options.on_settled
    if isinstance(task_or_name, AppTask):
        return task_or_name
    for candidate in reversed(task.app.tasks.values()):
        if task_or_name in candidate.names:
            return candidate
    raise ConfigError(f"task {task.name!r}: on_settled must be a task of this App or its name, not {task_or_name!r}")
