"""Finds the outbox entries whose results have failed without a task in Orbit, whichever relay sent them.

Such entries are never deleted, so a row of `FeedPosition` for each watched task says from when they count. It stays
well behind the present, because entries have the times of their relays' clocks, and can commit late.
"""

import hashlib
import time
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta

from django.db import router

from orbit_sdk.contrib.django.models import CANCELING, FeedPosition, OutboxEntry
from orbit_sdk.contrib.django.outbox.entries import database, decode_request
from orbit_sdk.contrib.django.outbox.old_refusals import refused_entries
from orbit_sdk.contrib.django.results.building import project_time
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.shared.failures import WATCH_PERIOD

OVERLAP = timedelta(hours=2)  # Without USE_TZ, the end of daylight saving time repeats an hour.
PAUSE_RATIO = 100  # of the pause after a search to its duration, because it may also read all canceled entries
PAUSE_SECONDS_MAX = 60.0
_POSITION_IDS_FROM = 2**34  # above those of `on_settled` and Celery


class FailedEntries:
    """The refused and canceled entries of one destination."""

    def __init__(self, destination: str) -> None:
        self._destination = destination
        self._since: dict[str, datetime] = {}  # by handler
        self._seen: set[tuple[int, datetime]] = set()
        self._searched_at = datetime.now(UTC)
        self._due_at = 0.0

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def watch(self, handlers: Collection[str]) -> None:
        """Load the positions of the handlers. A new one starts now."""
        positions, now = FeedPosition.objects.using(router.db_for_write(FeedPosition)), datetime.now(UTC)
        for handler in sorted(set(handlers) - self._since.keys()):
            position, _ = positions.get_or_create(pk=self._position_id(handler), defaults={"cursor": now.isoformat()})
            self._since[handler] = max(datetime.fromisoformat(position.cursor), now - WATCH_PERIOD)

    def new(self) -> Iterator[OutboxEntry]:
        """Yield the watched entries that this process has not handled. One is handled when the next is requested."""
        self._searched_at, started_at = datetime.now(UTC), time.monotonic()
        since = project_time(min(self._since.values()))
        failed = refused_entries(database(), self._destination).filter(updated_at__gte=since)
        current = set(failed.exclude(error_code=CANCELING).values_list("pk", "updated_at"))
        self._due_at = started_at + min((time.monotonic() - started_at) * PAUSE_RATIO, PAUSE_SECONDS_MAX)
        self._seen &= current
        for pk, updated_at in sorted(current - self._seen):
            yield from filter(self._is_watched, failed.filter(pk=pk, updated_at=updated_at))
            self._seen.add((pk, updated_at))

    def _is_watched(self, entry: OutboxEntry) -> bool:
        try:
            since = self._since.get(decode_request(entry.request).handler)
        except InvalidRequest:  # A damaged entry names no task. The relay has reported it.
            return False
        return since is not None and entry.updated_at >= project_time(since)

    def advance(self) -> None:
        """Save that every entry which `new` has yielded has its follow-up task."""
        to = self._searched_at - OVERLAP
        if behind := [handler for handler, since in self._since.items() if since < to - OVERLAP]:
            FeedPosition.objects.filter(pk__in=map(self._position_id, behind)).update(cursor=to.isoformat())
            self._since.update(dict.fromkeys(behind, to))

    def _position_id(self, handler: str) -> int:
        digest = hashlib.sha256(f"{self._destination}\n{handler}".encode()).digest()
        return _POSITION_IDS_FROM + int.from_bytes(digest[:6])
