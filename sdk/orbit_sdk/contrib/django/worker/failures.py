"""Enqueues a project's `on_failure` tasks (docs/internals/decisions/on-failure.md).

A worker *watches* the names of the tasks that have the option, which makes Orbit record their failures. A background
job then calls `FailedTasks.check` regularly, which does this for each failure:

1. It reads the failed task, with its arguments.
2. It *follows* the failure: it enqueues the `on_failure` task, the *follower*, with the same arguments.
3. It confirms the failure, so that Orbit stops listing it.

The follower's idempotency key prevents a duplicate after a crash, or when several processes handle the same failure.

A call can also fail in the outbox, before Orbit has a task. `failed_entries` finds those, and they are followed too.
A refused entry can be canceled afterwards. That call has failed already, so its cancel is not followed.
"""

import logging
import time
from collections.abc import Callable, Collection
from datetime import UTC
from functools import partial
from typing import Any, NamedTuple

from django.db import Error as DatabaseError
from django.db.models import Q

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contrib.django.defining.arguments import types_of
from orbit_sdk.contrib.django.defining.on_failure import details_for, follower_of
from orbit_sdk.contrib.django.defining.payloads import declared_task, read_payload
from orbit_sdk.contrib.django.defining.submissions import unchecked_arguments
from orbit_sdk.contrib.django.defining.tenants import following
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import CANCEL_REFUSED, CANCELED, CANCELING, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.failed_entries import FailedEntries
from orbit_sdk.contrib.django.worker.restored_entries import RestoredEntries
from orbit_sdk.contrib.django.worker.task_worker import orbit_backend
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.encoding.wire import Answer, post, without_none
from orbit_sdk.errors import ConfigError, IdempotencyConflict, InvalidRequest, NotFound, OrbitError, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.shared.failures import FAILURES_MAX, HANDLERS_MAX
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.postponed import Postponed
from orbit_sdk.tasks.restore_tokens import inheriting, restore_token_of
from orbit_sdk.tasks.tags import inherited
from orbit_sdk.worker.reporting.masking.scopes import masking

_log = logging.getLogger("orbit_sdk.settled")
# The time between two checks. Only the process that holds the job's lease checks, and the lease lasts longer than this.
CHECK_SECONDS = 3.0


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
        # `Postponed.attempt` enqueues a follower and returns whether that worked. If not, it keeps the follower in
        # memory for `retry_due`. An outage of the outbox's database is raised instead.
        self._postponed = Postponed(check_outbox_database)
        self._due_at = 0.0

    def watch(self) -> None:
        """Have failures recorded from now on. Raises ConfigError if Orbit cannot do that for this worker."""
        try:
            self._unconfirmed()  # Asking for the failures starts the watches.
        except PermissionDenied as error:
            raise ConfigError(f"on_failure needs a credential with tasks:read and workers:consume: {error}") from None

    def check(self) -> float:
        """Handle some failures if that is due, and return the seconds until the next check."""
        now = time.monotonic()
        if now >= self._due_at:
            count = self.run_once(with_outbox=self._entries.is_due)
            if count < FAILURES_MAX:  # After a full page, the next check is due at once.
                self._due_at = now + CHECK_SECONDS
        return max(0.0, self._due_at - time.monotonic())

    def catch_up(self) -> None:
        """Handle failures until no full page is left."""
        while self.run_once() >= FAILURES_MAX:
            pass

    def run_once(self, *, with_outbox: bool = True) -> int:
        """Handle one page of Orbit's failures and those in the outbox, and return how many there were."""
        if not self.watched():
            return 0
        restored = RestoredEntries(self._client)  # tells which followers may have run before a restore from a backup
        self._postponed.retry_due()
        count = self._follow_tasks(restored)
        if with_outbox:
            for entry in self._entries.new():
                name = _follower_name(entries.reference_of(entry.key))
                self._postponed.attempt(name, partial(self._follow_entry, entry, restored))
                count += 1
            # `advance` moves the stored time from which failed entries are searched. Postponed followers are lost in a
            # crash, and their entries must then be found again. So that time stays while any follower is postponed.
            if not self._postponed:
                self._entries.advance()
        return count

    def _follow_tasks(self, restored: RestoredEntries) -> int:
        """Enqueue the followers for one page of Orbit's failures. Return the page's length, or 0 if nothing was new.

        A failure whose follower had to be postponed stays unconfirmed, so Orbit keeps listing it. Pages that have only
        such failures are skipped, or they would hide the newer ones.
        """
        page = self._unconfirmed()
        while len(page) == FAILURES_MAX and all(map(self._is_postponed, page)):
            page = self._unconfirmed(after=page[-1])
        new_ids = [task_id for task_id in page if not self._is_postponed(task_id)]
        followed_ids = []
        for task_id in new_ids:
            enqueue_follower = partial(self._follow_task, task_id, restored)
            if self._postponed.attempt(_follower_name(task_id), enqueue_follower):
                followed_ids.append(task_id)
        if followed_ids:
            self._client.call(post("/v1/failures:confirm", {"task_ids": followed_ids}, lambda answer: None))
        return len(page) if new_ids else 0

    def _is_postponed(self, task_id: str) -> bool:
        return _follower_name(task_id) in self._postponed

    def _follow_task(self, task_id: str, restored: RestoredEntries) -> None:
        try:
            task = task_with_payload(self._client, task_id)
        except NotFound:
            _log.error("The on_failure task of task %s is skipped: retention has deleted that task.", task_id)
            return
        entry = _entry_of_canceled(task)
        if entry is None or not entry.is_refusal_reported:
            self._follow(_failure_of_task(task, entry, restored))

    def _follow_entry(self, entry: OutboxEntry, restored: RestoredEntries) -> None:
        is_canceled = entry.error_code in (CANCELED, CANCEL_REFUSED)
        if is_canceled and entry.is_refusal_reported:
            return
        self._follow(_failure_of_entry(entry, restored))
        if not is_canceled:
            # The entry may have been canceled since it was read. If it was resent instead, it can fail again.
            is_not_resent = Q(updated_at=entry.updated_at) | Q(error_code__in=(CANCELING, CANCELED, CANCEL_REFUSED))
            OutboxEntry.objects.using(entries.database()).filter(is_not_resent, pk=entry.pk).update(
                is_refusal_reported=True
            )

    def _unconfirmed(self, *, after: str | None = None) -> list[str]:
        """Start or renew the watches, and return a page of the IDs of failed tasks that no worker has confirmed."""
        names = sorted(self.watched())
        task_ids = []
        for first in range(0, len(names), HANDLERS_MAX):
            document = without_none({"handlers": names[first : first + HANDLERS_MAX], "after": after})
            task_ids += self._client.call(post("/v1/failures:watch", document, _read_task_ids))
        self._entries.watch(names)  # Watch for failures in the outbox too.
        return sorted(task_ids)[:FAILURES_MAX]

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


def _follower_name(failure_id: str) -> str:
    """Return the name under which `Postponed` keeps and logs a failure's follower."""
    return f"on_failure task of task {failure_id}"


def check_outbox_database() -> None:
    """Raise DatabaseError if no follow-up task can be written at present."""
    # Any cheap query will do. Its result does not matter.
    OutboxEntry.objects.using(entries.database()).filter(pk=0).exists()


def _read_task_ids(answer: Answer) -> list[str]:
    task_ids: list[str] = answer.member("task_ids", list[str])
    return task_ids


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
    is_canceled = entry.error_code == CANCELED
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
