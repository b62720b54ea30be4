"""Finds the outbox entries that were refused or canceled before Orbit had a task, whichever relay sent them.

The module `failures` enqueues their `on_failure` tasks. Such entries are never deleted, so a search must skip the old
ones. For that, each task function with `on_failure` has a *position*: a time, stored in `FeedPosition`, before which
its entries are ignored. An entry has the time of its relay's clock and can commit late, so the position stays well
behind the present.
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

# How far a position stays behind the present. Without USE_TZ, the entries' times go back by an hour when daylight
# saving time ends, so the overlap must be longer than that.
OVERLAP = timedelta(hours=2)
PAUSE_RATIO = 100  # A search may read all canceled entries, so the next one waits this many times as long as it took.
PAUSE_SECONDS_MAX = 60.0
# `on_settled` and the Celery integration also keep rows in `FeedPosition`. Their primary keys are below this one.
_POSITION_IDS_FROM = 2**34


class FailedEntries:
    """The refused and canceled entries of one destination."""

    def __init__(self, destination: str) -> None:
        self._destination = destination
        self._positions: dict[str, datetime] = {}  # the position of each watched handler, which is a task's name
        self._handled: set[tuple[int, datetime]] = set()  # the ID and `updated_at` of each handled entry
        self._searched_at = datetime.now(UTC)
        self._due_at = 0.0

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def watch(self, handlers: Collection[str]) -> None:
        """Load the positions of the handlers. A new one starts now."""
        stored_positions, now = FeedPosition.objects.using(router.db_for_write(FeedPosition)), datetime.now(UTC)
        for handler in sorted(set(handlers) - self._positions.keys()):
            position, _ = stored_positions.get_or_create(
                pk=self._position_id(handler), defaults={"cursor": now.isoformat()}
            )
            # Like Orbit's own record of failures, the search goes back at most WATCH_PERIOD.
            self._positions[handler] = max(datetime.fromisoformat(position.cursor), now - WATCH_PERIOD)

    def new(self) -> Iterator[OutboxEntry]:
        """Yield the watched entries that this process has not handled.

        An entry counts as handled when the caller asks for the next one, so it is yielded again after an error.
        """
        self._searched_at, started_at = datetime.now(UTC), time.monotonic()
        # `project_time` makes the time naive if the project lacks USE_TZ, as the entries' times then are.
        since = project_time(min(self._positions.values()))
        failed = refused_entries(database(), self._destination).filter(updated_at__gte=since)
        # A CANCELING entry has not failed yet. A relay may have sent it before the cancel, and only the delivery of
        # the cancel command will show whether Orbit has the task.
        current = set(failed.exclude(error_code=CANCELING).values_list("pk", "updated_at"))
        search_seconds = time.monotonic() - started_at
        self._due_at = started_at + min(search_seconds * PAUSE_RATIO, PAUSE_SECONDS_MAX)
        self._handled &= current
        for pk, updated_at in sorted(current - self._handled):
            yield from filter(self._is_watched, failed.filter(pk=pk, updated_at=updated_at))
            self._handled.add((pk, updated_at))

    def _is_watched(self, entry: OutboxEntry) -> bool:
        """Return whether the entry's task has `on_failure`, and the entry failed after that task's position."""
        try:
            position = self._positions.get(decode_request(entry.request).handler)
        except InvalidRequest:  # A damaged entry names no task. The relay has reported it.
            return False
        return position is not None and entry.updated_at >= project_time(position)

    def advance(self) -> None:
        """Move the positions forward. Call it once every entry that `new` has yielded has its follow-up task.

        A position is saved only if it would move by more than OVERLAP.
        """
        new_position = self._searched_at - OVERLAP
        behind = [handler for handler, position in self._positions.items() if position < new_position - OVERLAP]
        if behind:
            FeedPosition.objects.filter(pk__in=map(self._position_id, behind)).update(cursor=new_position.isoformat())
            self._positions.update(dict.fromkeys(behind, new_position))

    def _position_id(self, handler: str) -> int:
        digest = hashlib.sha256(f"{self._destination}\n{handler}".encode()).digest()
        return _POSITION_IDS_FROM + int.from_bytes(digest[:6])
