"""Finds the outbox entries that were refused or canceled before Orbit had a task, for their `on_failure`.

Failed entries are never deleted, so each watched task has a *position*: a time before which its failures are ignored.
It stays well behind the present, because an entry's time comes from its relay's clock, and its transaction can commit
late. So this process remembers which recent entries it has handled.
"""

import hashlib
import time
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta

from django.db import router

from orbit_sdk.contract.endings import WATCH_PERIOD
from orbit_sdk.contrib.django.models import FeedPosition, OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import database, decode_request, refused_entries
from orbit_sdk.contrib.django.results.building import project_time
from orbit_sdk.errors import InvalidRequest

# How far a position stays behind. Without USE_TZ, times go back by an hour when daylight saving time ends.
OVERLAP = timedelta(hours=2)
PAUSE_RATIO = 100  # A search may read all canceled entries, so the next one waits this many times as long as it took.
PAUSE_SECONDS_MAX = 60.0
# The rows of `FeedPosition` with lower primary keys are unused cursors of releases before 2.0.
_POSITION_IDS_FROM = 2**34


class FailedEntries:
    def __init__(self, destination: str) -> None:
        self._destination = destination
        self._since: dict[str, datetime] = {}
        self._seen: set[tuple[int, datetime]] = set()  # the ID and `updated_at` of each handled entry
        self._searched_at = datetime.now(UTC)
        self._due_at = 0.0  # by the monotonic clock

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def watch(self, handlers: Collection[str]) -> None:
        stored_positions, now = FeedPosition.objects.using(router.db_for_write(FeedPosition)), datetime.now(UTC)
        for handler in sorted(set(handlers) - self._since.keys()):
            position, _ = stored_positions.get_or_create(
                pk=self._position_id(handler), defaults={"cursor": now.isoformat()}
            )
            # Orbit likewise stops recording a task's failures if nobody has asked for them for WATCH_PERIOD.
            self._since[handler] = max(datetime.fromisoformat(position.cursor), now - WATCH_PERIOD)

    def new(self) -> Iterator[OutboxEntry]:
        """Yield the watched entries that this process has not handled.

        An entry counts as handled when the caller asks for the next one, so it is yielded again after an error.
        """
        self._searched_at, started_at = datetime.now(UTC), time.monotonic()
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
        """Move the positions, once every yielded entry is followed up. Large steps keep the writes rare."""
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
