"""Finds the failed calls of the tasks that have `on_failure`, both in Orbit and in the outbox.

A refused entry can be canceled afterwards. That call has failed already, so its cancel is not followed.
"""

from collections.abc import Callable, Collection
from datetime import UTC
from functools import partial

from django.db.models import Q

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.defining.payloads import read_payload
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.failed_entries import FailedEntries
from orbit_sdk.contrib.django.worker.restored_entries import RestoredEntries
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.endings import Postponed, Watcher
from orbit_sdk.tasks.follow_ups import ON_FAILURE, Cause


class FailedTasks:
    """Handles the failures of the backend `alias`. `watched` returns the names of the tasks that have `on_failure`."""

    def __init__(
        self, client: OrbitClient, alias: str, watched: Callable[[], Collection[str]], follow: Callable[[Cause], bool]
    ) -> None:
        self._watched = watched
        self._follow = follow
        self._client = client
        self._entries = FailedEntries(destination_of(alias))
        self._postponed = Postponed(check_outbox_database)
        self._restored = RestoredEntries(client)
        self._watcher = Watcher(client, ON_FAILURE, watched, self._follow_task, check_outbox_database)

    def watch(self) -> None:
        """Have failures recorded from now on."""
        self._watcher.start()
        self._entries.watch(self._watched())

    def run_once(self, *, is_routine: bool = False) -> int:
        """Return the number of failures handled. A routine check leaves out the outbox if its last search was slow."""
        if not self._watched():
            return 0
        self._entries.watch(self._watched())
        self._restored = RestoredEntries(self._client)  # A new one asks again whether there has been a recovery.
        self._postponed.retry_due()
        count = self._watcher.run_once()
        if self._entries.is_due or not is_routine:
            for entry in self._entries.new():
                name = f"on_failure task of task {entries.reference_of(entry.key)}"
                self._postponed.attempt(name, partial(self._follow_entry, entry))
                count += 1
            # Postponed follow-up tasks are lost in a crash, and their entries must then be found again.
            if not self._postponed:
                self._entries.advance()
        return count

    def _follow_task(self, cause: Cause) -> bool:
        entry = _entry_of_canceled(cause)
        if entry is not None and entry.is_refusal_reported:
            return True
        # A call that was in the outbox during a recovery gets no restore token. Only its entry shows that it is older.
        if entry is not None and cause.restore_token is None:
            cause = cause._replace(restore_token=self._restored.token_of(entry.request, entry.created_at))
        return self._follow(cause)

    def _follow_entry(self, entry: OutboxEntry) -> None:
        is_canceled = entry.canceled_at is not None
        if is_canceled and entry.is_refusal_reported:
            return
        self._follow(_cause_of(entry, self._restored))
        if not is_canceled:
            # The entry may have been canceled since it was read. If it was resent instead, it can fail again.
            is_not_resent = Q(updated_at=entry.updated_at) | Q(canceled_at__isnull=False)
            OutboxEntry.objects.using(entries.database()).filter(is_not_resent, pk=entry.pk).update(
                is_refusal_reported=True
            )


def check_outbox_database() -> None:
    """Raise DatabaseError if no follow-up task can be written at present."""
    OutboxEntry.objects.using(entries.database()).filter(pk=0).exists()


def _entry_of_canceled(cause: Cause) -> OutboxEntry | None:
    if cause.state != TaskState.CANCELED:
        return None
    call = read_payload(cause.payload)
    if call is None or not call.reference:
        return None
    entry = entries.find(call.reference)
    return entry if entry is not None and entry.task_id == cause.id else None


def _cause_of(entry: OutboxEntry, restored: RestoredEntries) -> Cause:
    request, reference = decode(entry.request), entries.reference_of(entry.key)
    is_canceled = entry.has_ended_canceled
    return Cause(
        option=ON_FAILURE,
        # An entry can be resent and refused again, and each refusal gets a follow-up task of its own.
        key=f"failed:{reference}:{entry.updated_at.astimezone(UTC):%Y%m%d%H%M%S%f}",
        id=reference,
        handler=request["handler"],
        handler_version=request["handler_version"],
        payload=request["payload"],
        sensitive=bool(request.get("sensitive")),
        tags=request.get("tags", ()),
        state="CANCELED" if is_canceled else "REFUSED",
        error=None if is_canceled else {"code": entry.error_code, "message": entry.error_message},
        restore_token=restored.token_of(entry.request, entry.created_at),
    )
