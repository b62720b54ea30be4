"""Enqueues a project's `on_settled` task when an operator has reconciled a task whose outcome was unknown.

With `@task(on_settled="shop.tasks.charge_settled")`, the named task is the *follower* of the decorated one. When a
reconciliation ends the decorated task, that task is *settled*, and its follower must run. The follower gets the settled
task's arguments, `outcome` and, if it has such a parameter, `result`.

A background job reads Orbit's event feed page by page. For each reconciliation, it enqueues the follower of the Django
task or App task. Only then does it save the feed's cursor in the project's database, so a crash loses no follower. The
follower's idempotency key prevents a duplicate if an event is read twice, or by several processes.

The same job also drives `FailedTasks`, which enqueues the `on_failure` tasks.
"""

import logging
import threading
import zlib
from collections.abc import Callable, Collection
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, cast

from django.db import Error as DatabaseError
from django.db import router

from orbit_sdk.app.settled import SettledAppTasks
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.defining.arguments import types_of
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import known_task, read_payload
from orbit_sdk.contrib.django.defining.submissions import unchecked_arguments
from orbit_sdk.contrib.django.defining.task import OrbitTask
from orbit_sdk.contrib.django.defining.tenants import following
from orbit_sdk.contrib.django.destinations import MAIN, destination_of, orbit_backends
from orbit_sdk.contrib.django.leases import Lease, job_name
from orbit_sdk.contrib.django.models import FeedPosition
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.entries import OutboxConflict
from orbit_sdk.contrib.django.pooling import job_connection, release_pooled_connections
from orbit_sdk.contrib.django.worker.failures import FailedTasks, check_outbox_database
from orbit_sdk.contrib.django.worker.polling import in_turn, poll
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks, project_task
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.typed_marks import payload_of, wrapped_arguments
from orbit_sdk.encoding.typed_writing import stored
from orbit_sdk.errors import ApplicationFull, IdempotencyConflict, InvalidRequest, OrbitError, QueueFull
from orbit_sdk.models.events import Event
from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.states import EventType
from orbit_sdk.tasks.postponed import Postponed
from orbit_sdk.tasks.restore_tokens import inheriting, restore_token_of
from orbit_sdk.tasks.settled import follower_key, follower_kwargs, is_too_late, pause_after, read_feed, settled_task
from orbit_sdk.tasks.tags import inherited
from orbit_sdk.worker.reporting.masking.scopes import masking

_log = logging.getLogger("orbit_sdk.settled")
WAIT_MS = 1000  # for how long a read of the feed waits for an event
IDLE_SECONDS = 1.0
_OTHER_POSITION_IDS_FROM = 2**32  # the lowest ID of a FeedPosition of any destination but the main one


class _FollowerCall(NamedTuple):
    """A Django task's follower, and the arguments with which to enqueue it."""

    task: OrbitTask
    args: list[Any]
    kwargs: dict[str, Any]
    payload: object  # the same arguments as JSON, for hiding sensitive ones in logs


class SettledTasks:
    """Reads the feed of one namespace for one project.

    `backend` is the alias in TASKS that `client` belongs to, by default the main one.

    `has_relay` says that a relay is known to send the outbox. An App's follower can then wait there if its queue is
    full. Otherwise it might never leave the outbox, so only an App with `outbox=True` stores followers there.
    """

    def __init__(self, client: OrbitClient, *, backend: str | None = None, has_relay: bool = False) -> None:
        self._client = client
        self._has_relay = has_relay
        self._alias = backend
        self._destination = destination_of(backend)
        # `Postponed.attempt` enqueues a follower. If that fails, it keeps the follower in memory for `retry_due`.
        self._postponed = Postponed(check_outbox_database)
        self._unsaved_cursor: str | None = None  # how far the feed has been read, if that is beyond the saved cursor

    def run(
        self,
        stopping: threading.Event,
        followed: Callable[[], Collection[str]] | None = None,
        failures: FailedTasks | None = None,
    ) -> None:
        """Read events, and check `failures`, until `stopping` is set. After an error, the read is retried.

        `followed` returns the names of the tasks that have `on_settled`. It is called repeatedly, because the worker
        may import more tasks. No event is read while it returns none. Without `followed`, events are always read.
        """

        def abilities() -> list[str]:
            """Return the names of the tasks whose `on_settled` or `on_failure` task this process can enqueue."""
            with_on_failure = failures.watched() if failures else ()
            names = list(followed()) if followed else []
            return names + [f"on_failure:{name}" for name in with_on_failure]

        def read() -> float:
            """Check the failures and read one page of events. Return the seconds until the next read."""
            pause = IDLE_SECONDS
            if failures and failures.watched():
                pause = failures.check()
            needs_events = followed is None or bool(followed())
            if needs_events:
                # A pause of 0 means that more failures are due now, and a long poll would delay them.
                wait_ms = WAIT_MS if pause else None
                event_count = self.run_once(wait_ms=wait_ms)
                pause = min(pause, pause_after(event_count))
            return pause

        # Stay idle until some task has `on_settled` or `on_failure`.
        while followed is not None and not abilities():
            if stopping.wait(IDLE_SECONDS):
                return
        kind = f"on_settled:{self._destination}"
        purpose = "enqueue on_settled tasks"
        if failures and failures.watched():
            purpose += " or on_failure tasks"

        def lease_name() -> str:
            # Processes share a lease only if their abilities are the same. Otherwise, during a deploy, a process with
            # old code could keep the job from one that knows a new follower.
            return job_name(kind, self._client.credentials, abilities())

        # `poll` repeats the check until `stopping` is set. `in_turn` calls `read` unless another process has the lease.
        with closing(Lease(lease_name)) as lease:
            poll(
                stopping,
                lambda: in_turn(lease, read),
                purpose,
                release=release_pooled_connections,
                shares_connection=True,
            )

    def run_once(self, *, wait_ms: int | None = None) -> int:
        """Handle one page of events, and return how many there were."""
        position = _position_of(self._destination)  # the row with the saved cursor
        cursor = self._unsaved_cursor or position.cursor or None
        self._postponed.retry_due()
        release_pooled_connections()
        # The read may wait for events. The background jobs share one database connection, so this job lets the others
        # use it meanwhile.
        with job_connection.returned():
            page, _ = read_feed(self._client, cursor, wait_ms=wait_ms)
        for event in page.items:
            if event.type is EventType.RECONCILED:
                self._postponed.attempt(f"on_settled task of task {event.task_id}", partial(self._follow, event))
        # Postponed followers are only in memory, and a crash would lose them. So the cursor is not saved while there
        # are any, and the next process reads their events again.
        has_postponed_followers = bool(self._postponed)
        if has_postponed_followers:
            self._unsaved_cursor = page.next_cursor
        elif page.next_cursor != position.cursor or self._unsaved_cursor:
            position.cursor = page.next_cursor
            position.save()
            self._unsaved_cursor = None
        return len(page.items)

    def _follow(self, event: Event) -> None:
        """Enqueue the follower of the task that the event has settled, if that task has one."""
        # The event does not say which kind of task it is about. Each of these ignores the other kind.
        self._follow_django_task(event)
        self._follow_app_task(event)

    def _follow_app_task(self, event: Event) -> None:
        project_apps = {app for alias in orbit_backends() for app in ProjectTasks(alias).apps}
        for app in project_apps:
            may_use_outbox = self._has_relay or app.config.outbox
            submit = self._submit_or_store if may_use_outbox else self._client.submit_task
            SettledAppTasks(app).follow(self._client, event, submit)

    def _submit_or_store(self, key: str, request: SubmitTask) -> None:
        """Submit an App's follower. If Orbit has no room, store it in the outbox, so that it delays no later event."""
        # Of debounced calls, the one that arrives last runs. A direct submission could overtake an earlier call in the
        # outbox, so all go through the outbox.
        if request.debounce is not None:
            self._store(key, request)
            return
        try:
            self._client.submit_task(key, request)
        except (QueueFull, ApplicationFull):
            self._store(key, request)

    def _store(self, key: str, request: SubmitTask) -> None:
        """Add an App's follower to the outbox, unless a different request has its key already."""
        try:
            entries.add(key, request, backend=self._alias)
        except OutboxConflict:
            _log.info("Another version of the code has enqueued %s (key %s).", request.handler, key)

    def _follow_django_task(self, event: Event) -> None:
        settled = settled_task(self._client, event)  # None if the reconciliation did not end it, or if it was pruned
        if settled is None:
            return
        # `masking` hides the arguments of a sensitive task in logs and error reports.
        with masking(settled.payload, when=settled.sensitive):
            follower = self._follower(event, settled)
        if follower is None:
            return
        with (
            masking(follower.payload, when=bool(follower.task.sensitive)),
            # This tells Orbit if the follower may already have run before a restore from a backup.
            inheriting(restore_token_of(settled)),
            # This gives the follower the settled task's tenant.
            following(follower_key(event), settled.tags),
        ):
            _enqueue(follower.task, follower.args, follower.kwargs)

    def _follower(self, event: Event, settled: Task) -> _FollowerCall | None:
        """Build the call of the settled task's follower. Return None if there is none, or if it cannot be built."""
        call = read_payload(settled.payload)
        task = project_task(settled)
        on_settled = None if task is None else options_of(task).on_settled
        # No follower can be built once the task's sensitive arguments have been erased. `is_too_late` checks for that,
        # and logs an error unless the follower was enqueued earlier.
        if on_settled is None or is_too_late(self._client, event, settled) or call is None:
            return None
        follower = known_task(on_settled) if isinstance(on_settled, str) else on_settled
        if not hasattr(follower, "enqueue"):  # None, or a task of an App
            _log.error("%s.on_settled: there is no Django task %s", settled.handler, on_settled)
            return None
        follower = cast(OrbitTask, follower)

        # First build the follower's arguments in their stored form. In that form, a value that JSON lacks, such as a
        # UUID, is text with a mark.
        args, kwargs = wrapped_arguments(call.args, call.kwargs, call.typed)
        result = settled.result
        # The result keeps its Decimals only if the follower's parameter `result` is annotated with them.
        if not types_of(follower).declares_decimals_of(result, "result"):
            result = decode(encode_text(result))  # Its Decimals become plain numbers.
        # `stored` gives the result the same stored form as the arguments, because it becomes one of them.
        settled = replace(settled, result=stored(result, "result", decimals_are_json=False))
        kwargs = follower_kwargs(follower.func, args, kwargs, settled, takes_context=follower.takes_context)
        as_json = payload_of(args, kwargs)

        # Then convert the marked values to the types in the follower's annotations, as a caller would pass them.
        args, kwargs = types_of(follower).readable_arguments(args, kwargs)
        # `sensitive=None` keeps the follower's own option, whereas False would turn it off.
        task_to_enqueue = follower.using(
            key=follower_key(event), sensitive=settled.sensitive or None, tags=inherited(settled.tags)
        )
        return _FollowerCall(task_to_enqueue, args, kwargs, as_json)


def _position_of(destination: str) -> FeedPosition:
    """Return the row for one destination's cursor. A cursor is valid only in the namespace that issued it.

    The main destination has the first row, which earlier releases also use. The other ids are derived from the alias.
    """
    positions = FeedPosition.objects.using(router.db_for_write(FeedPosition))
    if destination == MAIN:
        return positions.filter(pk__lt=_OTHER_POSITION_IDS_FROM).first() or positions.get_or_create(pk=1)[0]
    return positions.get_or_create(pk=_OTHER_POSITION_IDS_FROM + zlib.crc32(destination.encode()))[0]


def _enqueue(follower: OrbitTask, args: list[Any], kwargs: dict[str, Any]) -> None:
    """Enqueue a follower. Raise an error only if a retry may fix it, and log the others."""
    try:
        # The arguments are not checked against the signature: nobody would see that TypeError, whereas a follower that
        # fails can be replayed.
        with unchecked_arguments():
            follower.enqueue(*args, **kwargs)
    except (OutboxConflict, IdempotencyConflict):
        _log.info("Another version of the code has enqueued %s (key %s).", follower.module_path, follower.key)
    except Exception as error:  # The arguments may be too large, and a `resource_key` function can raise anything.
        retry_may_help = isinstance(error, DatabaseError | OrbitError) and not isinstance(error, InvalidRequest)
        if retry_may_help:
            raise
        message = "The on_settled task %s cannot be enqueued and is skipped: %s (key %s)"
        _log.exception(message, follower.module_path, error, follower.key)
