"""Finds the failed calls of the *watched* tasks, those that have `on_failure`, and enqueues their follow-up tasks.

Each failure takes one of two paths:

- If Orbit has the task, it records an ending, which `_follow_task` handles. That includes an accepted tombstone.
- Otherwise the entry stays REFUSED, and `_follow_entry` handles it. Orbit has refused either the call or its tombstone.

A refused call can be canceled after it was followed up. Its entry has `is_refusal_reported` by then, which keeps both
paths from following it up again.

Refused entries are never deleted, so each watched task has a *position*: a time before which its entries are ignored.
It stays well behind the present, because an entry's transaction can commit late.
So this process remembers which recent entries it has handled.
"""

import hashlib
import time
from collections.abc import Callable, Collection, Iterator
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial

from django.db import router
from django.db.models import Q

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.limits import WATCH_PERIOD
from orbit_sdk.contrib.django.defining.payloads import read_payload
from orbit_sdk.contrib.django.models import FeedPosition, OutboxEntry
from orbit_sdk.contrib.django.outbox import clock, entries
from orbit_sdk.contrib.django.outbox.entries import database, decode_request, refused_entries
from orbit_sdk.contrib.django.relay.relay import ProjectTable
from orbit_sdk.contrib.django.results.building import project_time
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.wire import Answer, get
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.states import TaskState
from orbit_sdk.tasks.endings import Postponed, Watcher
from orbit_sdk.tasks.follow_ups import ON_FAILURE, Cause

# How far a position stays behind. Without USE_TZ, times go back by an hour when daylight saving time ends.
OVERLAP = timedelta(hours=2)
PAUSE_RATIO = 100  # A search may read all canceled entries, so the next one waits this many times as long as it took.
PAUSE_SECONDS_MAX = 60.0
# `FeedPosition` is named after the feed cursors that releases before 2.0 kept there, under lower primary keys.
_POSITION_IDS_FROM = 2**34


class FailedTasks:
    """`watched` returns the names of the watched tasks.

    `follow` enqueues a follow-up task, or returns False if this process does not know the failed task.
    """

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
            # `_postponed` retries failed follow-ups from memory. After a crash, their entries must be found again.
            if not self._postponed:
                self._entries.advance()
        return count

    def _follow_task(self, cause: Cause) -> bool:
        entry = _entry_of_canceled(cause)
        if entry is not None and entry.is_refusal_reported:
            return True
        # A call that was still in the outbox during a recovery looks new to Orbit, and gets no restore token. Only its
        # entry shows that it is older.
        if entry is not None and cause.restore_token is None:
            cause = cause._replace(restore_token=self._restored.token_of(entry.request, entry.created_at))
        return self._follow(cause)

    def _follow_entry(self, entry: OutboxEntry) -> None:
        is_canceled = entry.canceled_at is not None
        if is_canceled and entry.is_refusal_reported:
            return
        self._follow(_cause_of(entry, self._restored))
        if not is_canceled:
            # Mark the entry even if it was canceled since it was read, but not if it was resent, and so can fail again.
            is_not_resent = Q(updated_at=entry.updated_at) | Q(canceled_at__isnull=False)
            OutboxEntry.objects.using(entries.database()).filter(is_not_resent, pk=entry.pk).update(
                is_refusal_reported=True
            )


def check_outbox_database() -> None:
    """Raise DatabaseError in an outage, so that it is not taken for the error of one follow-up task."""
    OutboxEntry.objects.using(entries.database()).filter(pk=0).exists()


def _entry_of_canceled(cause: Cause) -> OutboxEntry | None:
    """Return the outbox entry of a canceled task, or None if the task ended otherwise or has no entry."""
    if cause.state != TaskState.CANCELED:
        return None
    call = read_payload(cause.payload)
    if call is None or not call.reference:
        return None
    entry = entries.find(call.reference)
    return entry if entry is not None and entry.task_id == cause.id else None


def _cause_of(entry: OutboxEntry, restored: RestoredEntries) -> Cause:
    request, reference = decode(entry.request), entries.reference_of(entry.key)
    is_canceled = entry.has_ended_canceled  # A cancel that Orbit did not permit counts as a refusal.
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


class FailedEntries:
    """Finds the refused entries of watched tasks, and keeps those tasks' positions."""

    def __init__(self, destination: str) -> None:
        self._destination = destination
        self._table = ProjectTable(database(), destination)
        self._since: dict[str, datetime] = {}  # the position of each watched task
        self._seen: set[tuple[int, datetime]] = set()  # the ID and `updated_at` of each handled entry
        self._searched_at: datetime | None = None
        self._due_at = 0.0  # when the next routine search may begin, in monotonic seconds

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def watch(self, handlers: Collection[str]) -> None:
        """Load each new handler's position. One that has never been watched gets the current time."""
        stored_positions = FeedPosition.objects.using(router.db_for_write(FeedPosition))
        for handler in sorted(set(handlers) - self._since.keys()):
            now = datetime.fromtimestamp(clock.now_seconds(database()), UTC)
            position, _ = stored_positions.get_or_create(
                pk=self._position_id(handler), defaults={"cursor": now.isoformat()}
            )
            # Orbit likewise stops recording a task's failures if nobody has asked for them for WATCH_PERIOD.
            self._since[handler] = max(datetime.fromisoformat(position.cursor), now - WATCH_PERIOD)

    def new(self) -> Iterator[OutboxEntry]:
        """Yield the watched entries that this process has not handled.

        An entry counts as handled when the caller asks for the next one, so it is yielded again after an error.
        """
        self._searched_at, started_at = self._table.now().astimezone(UTC), time.monotonic()
        since = project_time(min(self._since.values()))
        failed = refused_entries(database(), self._destination).filter(updated_at__gte=since)
        failed_now = set(failed.values_list("pk", "updated_at"))
        search_seconds = time.monotonic() - started_at
        self._due_at = started_at + min(search_seconds * PAUSE_RATIO, PAUSE_SECONDS_MAX)
        self._seen &= failed_now
        for pk, updated_at in sorted(failed_now - self._seen):
            yield from filter(self._is_watched, failed.filter(pk=pk, updated_at=updated_at))
            self._seen.add((pk, updated_at))

    def _is_watched(self, entry: OutboxEntry) -> bool:
        try:
            position = self._since.get(decode_request(entry.request).handler)
        except InvalidRequest:  # A damaged entry names no task. The relay has reported it.
            return False
        return position is not None and entry.updated_at >= project_time(position)

    def advance(self) -> None:
        """Move the positions forward, in large steps so that writes are rare."""
        if self._searched_at is None:
            return
        new_position = self._searched_at - OVERLAP
        lagging_handlers = [handler for handler, position in self._since.items() if position < new_position - OVERLAP]
        if lagging_handlers:
            FeedPosition.objects.filter(pk__in=map(self._position_id, lagging_handlers)).update(
                cursor=new_position.isoformat()
            )
            self._since.update(dict.fromkeys(lagging_handlers, new_position))

    def _position_id(self, handler: str) -> int:
        digest = hashlib.sha256(f"{self._destination}\n{handler}".encode()).digest()
        return _POSITION_IDS_FROM + int.from_bytes(digest[:6])


class RestoredEntries:
    """Finds the entries whose refusal or cancel may have been handled before a restore from a backup.

    If an entry is older than the last recovery, its follow-up tasks get the time of that recovery as their restore
    token. An instance asks Orbit about the recovery only once, so use a new one for each batch.
    """

    def __init__(self, client: OrbitClient) -> None:
        self._client = client

    def token_of(self, request: str, created_at: datetime) -> str | None:
        token = self._last_recovery
        if token is None:
            return None
        recovered_at = datetime.fromtimestamp(int(token) / 1_000_000, UTC)
        if created_at < project_time(recovered_at):
            return token
        # The entry is newer than the recovery. It has a token only if the task that enqueued it had one.
        inherited: str | None = decode(request).get("restore_token")
        return inherited

    @cached_property
    def _last_recovery(self) -> str | None:
        return self._client.call(get("/v1/recovery", _read_token))


def _read_token(answer: Answer) -> str | None:
    token: str | None = answer.member("restore_token", str | None)
    return token
