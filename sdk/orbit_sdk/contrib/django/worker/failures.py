"""Enqueues a project's `on_failure` tasks, the *followers*, with the arguments of the calls that have failed.

A call can also fail in the outbox, before Orbit has a task. `failed_entries` finds those, and they are followed too.
A refused entry can be canceled afterwards. That call has failed already, so its cancel is not followed.
"""

import logging
from collections.abc import Callable, Collection
from datetime import UTC
from functools import partial
from typing import Any, NamedTuple

from django.db import Error as DatabaseError
from django.db.models import Q

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.defining.arguments import types_of
from orbit_sdk.contrib.django.defining.on_failure import details_for, follower_of
from orbit_sdk.contrib.django.defining.payloads import declared_task, read_payload
from orbit_sdk.contrib.django.defining.submissions import unchecked_arguments
from orbit_sdk.contrib.django.defining.tenants import following
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.failed_entries import FailedEntries
from orbit_sdk.contrib.django.worker.restored_entries import RestoredEntries
from orbit_sdk.contrib.django.worker.task_worker import orbit_backend
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.errors import ConfigError, IdempotencyConflict, InvalidRequest, OrbitError, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.shared.endings import EndingKind
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.endings import Ending, Postponed, Watcher
from orbit_sdk.tasks.restore_tokens import inheriting, restore_token_of
from orbit_sdk.tasks.tags import inherited
from orbit_sdk.worker.reporting.masking.scopes import masking

_log = logging.getLogger("orbit_sdk.settled")


class _Failure(NamedTuple):
    """What an `on_failure` task is built from, whether a task in Orbit or an outbox entry has failed."""

    key: str  # the idempotency key of its `on_failure` task
    id: str  # of the task in Orbit, or the reference of the outbox entry
    handler: str
    payload: Any
    sensitive: bool
    tags: Collection[str]
    state: str
    error: dict[str, str] | None
    restore_token: str | None  # set if the follower may already have run before a restore from a backup


class FailedTasks:
    """Handles the failures of the backend `alias`. `watched` returns the names of the tasks that have `on_failure`."""

    def __init__(self, client: OrbitClient, alias: str, watched: Callable[[], Collection[str]]) -> None:
        self.watched = watched
        self._client = client
        self._backend = orbit_backend(alias)
        self._entries = FailedEntries(destination_of(alias))
        # `Postponed.attempt` enqueues an entry's follower and returns whether that worked. If not, it keeps it in
        # memory for `retry_due`. An outage of the outbox's database is raised instead.
        self._postponed = Postponed(check_outbox_database)
        self._restored = RestoredEntries(client)  # tells which followers may have run before a restore from a backup
        self._watcher = Watcher(client, EndingKind.FAILURE, watched, self._follow_task, check_outbox_database)

    def watch(self) -> None:
        """Have failures recorded from now on. Raises ConfigError if Orbit cannot do that for this worker."""
        try:
            self._watcher.unconfirmed()  # Asking for the failures starts the watches.
        except PermissionDenied as error:
            raise ConfigError(f"on_failure needs a credential with tasks:read and workers:consume: {error}") from None
        self._entries.watch(self.watched())

    def run_once(self, *, is_routine: bool = False) -> int:
        """Handle one page of Orbit's failures and those in the outbox, and return how many there were.

        A routine check leaves out the outbox if its last search was slow.
        """
        if not self.watched():
            return 0
        self._entries.watch(self.watched())
        self._restored = RestoredEntries(self._client)  # A new one asks again whether there has been a recovery.
        self._postponed.retry_due()
        count = self._watcher.run_once()
        if self._entries.is_due or not is_routine:
            for entry in self._entries.new():
                name = f"on_failure task of task {entries.reference_of(entry.key)}"
                self._postponed.attempt(name, partial(self._follow_entry, entry))
                count += 1
            # `advance` moves the stored time from which failed entries are searched. Postponed followers are lost in a
            # crash, and their entries must then be found again. So that time stays while any follower is postponed.
            if not self._postponed:
                self._entries.advance()
        return count

    def _follow_task(self, ending: Ending, task: Task) -> bool:
        entry = _entry_of_canceled(task)
        if entry is None or not entry.is_refusal_reported:
            self._follow(_failure_of_task(task, entry, self._restored))
        return True

    def _follow_entry(self, entry: OutboxEntry) -> None:
        is_canceled = entry.canceled_at is not None
        if is_canceled and entry.is_refusal_reported:
            return
        self._follow(_failure_of_entry(entry, self._restored))
        if not is_canceled:
            # The entry may have been canceled since it was read. If it was resent instead, it can fail again.
            is_not_resent = Q(updated_at=entry.updated_at) | Q(canceled_at__isnull=False)
            OutboxEntry.objects.using(entries.database()).filter(is_not_resent, pk=entry.pk).update(
                is_refusal_reported=True
            )

    def _follow(self, failure: _Failure) -> None:
        """Enqueue the failure's follower, unless the outbox has it. Raise an error only if a retry may fix it."""
        if entries.find(entries.reference_of(failure.key)) is not None:
            return
        # `masking` hides the arguments of a sensitive task in logs and error reports.
        with masking(failure.payload, when=failure.sensitive):
            try:
                self._enqueue(failure)
            except (entries.OutboxConflict, IdempotencyConflict):
                _log.info("Another version of the code has enqueued the on_failure task of task %s.", failure.id)
            except Exception as error:  # The arguments may be too large, and a key function can raise anything.
                is_permanent = isinstance(error, InvalidRequest | ConfigError)
                if isinstance(error, DatabaseError | OrbitError) and not is_permanent:
                    raise
                _log.exception("The on_failure task of task %s cannot be enqueued and is skipped.", failure.id)

    def _enqueue(self, failure: _Failure) -> None:
        """Enqueue the follower with the failed call's arguments.

        It also gets `state`, `error` and `result_id`, if it has parameters for them.
        """
        task = declared_task(failure.handler)
        if task is None:
            return
        follower = follower_of(task, self._backend)
        if follower is None:
            return
        call = read_payload(failure.payload)
        if call is None:
            _log.error("The on_failure task of task %s is skipped: its arguments are erased or invalid.", failure.id)
            return
        details = {"state": failure.state, "error": failure.error, "result_id": call.reference or failure.id}
        # `wrapped_arguments` marks the arguments that were converted to JSON for storage. `readable_arguments` then
        # converts those to the types in the follower's annotations. One that does not fit stays JSON.
        args, kwargs = types_of(follower).readable_arguments(*wrapped_arguments(call.args, call.kwargs, call.typed))
        wanted_details = {name: details[name] for name in details_for(task, follower)}
        kwargs = wanted_details | kwargs
        # `sensitive=None` keeps the follower's own option, whereas False would turn it off.
        follower = follower.using(key=failure.key, sensitive=failure.sensitive or None, tags=inherited(failure.tags))
        with (
            # Nobody would see a TypeError here. With wrong arguments, the follower fails instead and can be replayed.
            unchecked_arguments(),
            inheriting(failure.restore_token),  # With the token, Orbit is warned that the follower may repeat work.
            following(failure.key, failure.tags),  # gives the follower the tenant of the failed task
        ):
            follower.enqueue(*args, **kwargs)


def check_outbox_database() -> None:
    """Raise DatabaseError if no follow-up task can be written at present."""
    # Any cheap query will do. Its result does not matter.
    OutboxEntry.objects.using(entries.database()).filter(pk=0).exists()


def _failure_of_task(task: Task, entry: OutboxEntry | None, restored: RestoredEntries) -> _Failure:
    """Return the failure of a task in Orbit. `entry` is the result of `_entry_of_canceled`."""
    # A restore token warns Orbit that the follower may have run already. Usually the task has the token itself. But a
    # delayed call may still have been in the outbox during the recovery. Orbit then takes it for a new task and gives
    # it no token, and only the entry shows that the call is older.
    restore_token = restore_token_of(task)
    if restore_token is None and entry is not None:
        restore_token = restored.token_of(entry.request, entry.created_at)
    return _Failure(
        key=f"failed:{task.task_id}",
        id=task.task_id,
        handler=task.handler,
        payload=task.payload,
        sensitive=bool(task.sensitive),
        tags=task.tags,
        state=str(task.state),
        error=None if task.error is None else {"code": task.error.code, "message": task.error.message},
        restore_token=restore_token,
    )


def _entry_of_canceled(task: Task) -> OutboxEntry | None:
    """Return the task's outbox entry, if the task was canceled and has one."""
    if task.state is not TaskState.CANCELED:
        return None
    call = read_payload(task.payload)
    if call is None or not call.reference:
        return None
    entry = entries.find(call.reference)
    return entry if entry is not None and entry.task_id == task.task_id else None


def _failure_of_entry(entry: OutboxEntry, restored: RestoredEntries) -> _Failure:
    request, reference = decode(entry.request), entries.reference_of(entry.key)
    is_canceled = entry.has_ended_canceled
    return _Failure(
        # An entry can be resent and refused again. The time in the key gives each refusal a follower of its own.
        key=f"failed:{reference}:{entry.updated_at.astimezone(UTC):%Y%m%d%H%M%S%f}",
        id=reference,
        handler=request["handler"],
        payload=request["payload"],
        sensitive=bool(request.get("sensitive")),
        tags=request.get("tags", ()),
        state="CANCELED" if is_canceled else "REFUSED",
        error=None if is_canceled else {"code": entry.error_code, "message": entry.error_message},
        restore_token=restored.token_of(entry.request, entry.created_at),
    )
