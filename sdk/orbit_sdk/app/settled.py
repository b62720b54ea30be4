"""Submits an App task's `on_settled` task when an operator or a worker has resolved its unknown outcome.

A task is *settled* when its unknown outcome is resolved, which the event RECONCILED reports. Its *follower* is the task
that `on_settled` names. Every worker of the App reads Orbit's event feed and submits the followers. An idempotency key
prevents duplicates, so reading an event again is harmless.

A new worker must know where to start reading, but an App has no database to store a *cursor* (a position in the feed).
So a worker periodically saves its cursor in Orbit, as the payload of a canceled task: a *checkpoint*. A new worker
starts at the newest checkpoint. If there is none, it starts LOOK_BACK_EVENTS before the end of the feed.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from orbit_sdk.app.tasks import AppTask
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.errors import ConfigError, IdempotencyConflict, InvalidRequest, OrbitError, PayloadTooLarge
from orbit_sdk.models.events import Event
from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.states import EventType
from orbit_sdk.tasks.controls import DirectControl
from orbit_sdk.tasks.postponed import Postponed
from orbit_sdk.tasks.restore_tokens import inheriting, restore_token_of
from orbit_sdk.tasks.settled import (
    SIGNATURE_WARNING,
    can_follow,
    follower_key,
    follower_kwargs,
    is_too_late,
    pause_after,
    read_feed,
    settled_task,
)
from orbit_sdk.worker.reporting.masking.scopes import masking

if TYPE_CHECKING:
    from orbit_sdk.app.app import App

_log = logging.getLogger("orbit_sdk.settled")
WAIT_MS = 1000  # how long one request waits for new events
FAILURE_SECONDS = 5.0  # the pause after a failed read
EVENTS_PER_CHECKPOINT = 20_000
# Without a checkpoint, a worker starts this many events before the end. Releases before 1.10.0 stored their first
# checkpoint only after 20,000 events, so that many may be unread although none is stored.
LOOK_BACK_EVENTS = 20_000
_CHECKPOINT_DELAY_MS = 86_400_000  # A day, so that a checkpoint's task is canceled long before it could start.


class SettledAppTasks:
    """Follows the event feed for one App. Raises ConfigError if an `on_settled` names no task."""

    def __init__(self, app: App) -> None:
        # Maps the name or alias, and the version, of each task with `on_settled` to its follower.
        self._followers: dict[tuple[str, str], AppTask[Any, Any]] = {
            (name, task.version): _follower_of(task)
            for task in app.tasks.values()
            if task.options.on_settled is not None
            for name in task.names
        }
        self._app = app
        # A checkpoint's task name includes a digest of the followed tasks. If another task gets `on_settled`, the old
        # checkpoints are no longer found. They would skip events of that task that nobody has handled.
        digest = hashlib.sha256(repr(sorted(self._followers)).encode()).hexdigest()[:16]
        self._checkpoint_handler = f"orbit.settled.{digest}"
        self._cursor: str | None = None
        self._unsaved_events = 0
        # Whether to save a checkpoint at once if there is none. Only `run`, a long-lived worker's loop, turns this on.
        # The simulation for tests, and the last read of a `--burst` worker, call `run_once` directly.
        self._saves_first_position = False
        self._postponed = Postponed()  # retries the failed submissions of followers; falsy while there are none

    def run(self, stopping: threading.Event) -> None:
        """Read events until `stopping` is set. A persistent failure is logged once, and retried."""
        for warning in signature_warnings(self._app):
            _log.warning("%s", warning)
        # Save a checkpoint right after the first read. If this worker stopped without one, and more than
        # LOOK_BACK_EVENTS events followed, the next worker would miss the oldest of them.
        self._saves_first_position = True
        pause = 0.0
        last_failure = None
        while self._followers and not stopping.wait(pause):
            try:
                event_count = self.run_once(self._app.client, wait_ms=WAIT_MS)
                pause = pause_after(event_count)  # Lets events gather, so that a busy feed needs fewer requests.
                last_failure = None
            except OrbitError as error:
                if last_failure is not type(error):
                    _log.error("This worker cannot submit on_settled tasks: %s. It will retry.", error)
                pause = FAILURE_SECONDS
                last_failure = type(error)

    def run_once(self, client: OrbitClient, *, wait_ms: int | None = None) -> int:
        """Handle one page of events, and return how many there were."""
        if not self._followers:
            return 0
        self._postponed.retry_due()
        cursor = self._cursor or self._saved_cursor(client)
        page, was_cursor_rejected = read_feed(client, cursor, wait_ms=wait_ms, look_back=LOOK_BACK_EVENTS)
        for event in page.items:
            if event.type is EventType.RECONCILED:
                follow = partial(self.follow, client, event, client.submit_task)
                # This calls `follow` now, and keeps it for a retry if it fails.
                self._postponed.attempt(f"on_settled task of task {event.task_id}", follow)
        self._cursor = page.next_cursor
        self._unsaved_events += len(page.items)
        if self._needs_checkpoint(had_cursor=cursor is not None, was_cursor_rejected=was_cursor_rejected):
            self._unsaved_events = 0  # This is reset first, so that a failed save is not repeated for every page.
            self._save_cursor(client)
        return len(page.items)

    def _needs_checkpoint(self, *, had_cursor: bool, was_cursor_rejected: bool) -> bool:
        """Whether to save the cursor after the page that was just read."""
        # Postponed followers are only in memory. If this worker dies, the next one must read their events again.
        if self._postponed:
            return False
        if self._unsaved_events >= EVENTS_PER_CHECKPOINT:
            return True
        if not had_cursor:
            return self._saves_first_position
        return was_cursor_rejected  # The checkpoint has a useless cursor then, and must be replaced.

    def follow(self, client: OrbitClient, event: Event, submit: Callable[[str, SubmitTask], object]) -> None:
        """If the event settles a task of the App, call `submit` with the follower's key and request. Raises OrbitError.

        The worker of a Django project reads the feed itself, and calls this with a `submit` that can use the outbox.
        """
        settled = settled_task(client, event)
        follower = None if settled is None else self._followers.get((settled.handler, settled.handler_version))
        # It is too late if the settled task's arguments, which the follower needs, have been erased.
        if settled is None or follower is None or is_too_late(client, event, settled):
            return
        try:
            request = self._request(follower, settled)
        except Exception:  # A key function can raise anything, and must not block later events.
            with masking(settled.payload, when=settled.sensitive):
                _log.exception("The on_settled task %s of task %s is skipped.", follower.name, settled.task_id)
            return
        try:
            # If Orbit was restored from a backup, it may have forgotten that the follower has run. It marks a settled
            # task for which that is possible with a *restore token*, and `inheriting` copies the token to the follower.
            # Orbit then makes the follower UNKNOWN instead of starting it, unless it is safe to run twice.
            with inheriting(restore_token_of(settled)):
                submit(follower_key(event), request)
        except IdempotencyConflict:
            _log.debug("Another version of the code has submitted %s for task %s.", follower.name, settled.task_id)
        except (InvalidRequest, PayloadTooLarge) as error:  # A retry would fail too.
            _log.error("The on_settled task %s of task %s is skipped: %r", follower.name, settled.task_id, error)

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

    def _saved_cursor(self, client: OrbitClient) -> str | None:
        """Return the cursor in the newest checkpoint, or None if there is none."""
        newest = next(client.list_tasks(handler=self._checkpoint_handler, page_size=1), None)
        return None if newest is None else str(client.get_task(newest.task_id).payload)

    def _save_cursor(self, client: OrbitClient) -> None:
        """Save a checkpoint: submit a delayed task whose payload is the cursor, and cancel it."""
        queue = next(iter(self._followers.values())).queue
        delay_ms = _CHECKPOINT_DELAY_MS
        # If the cancel fails, the task expires as soon as it is due.
        checkpoint = SubmitTask(
            queue, self._checkpoint_handler, self._cursor, delay_ms=delay_ms, expires_in_ms=delay_ms + 1
        )
        accepted = client.submit_task(f"settled:{secrets.token_hex(16)}", checkpoint)
        DirectControl(client, accepted.task_id).cancel("This task only records how far on_settled has read the events.")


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
