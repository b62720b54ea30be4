"""Decides which debounced entries the relay sends, so that the newest entry of each burst wins.

Orbit keeps the task that it accepted last, so an older entry must never be accepted after a newer one. A relay marks an
entry as *tried* (`attempts` > 0) before it sends it. Then, in each burst:

- No relay can be sending an untried entry, so a newer entry supersedes it in the outbox.
- A tried entry may be in the request of a stalled relay. Newer entries wait until Orbit has its idempotency key, after
  which a late request replaces nothing.
- An untried entry that is older than a sent one was committed late. It is superseded if that task has not started, and
  otherwise begins a new burst, because the task could not see what the late transaction wrote.

`orbit_project.serving.outboxes.bursts` follows the same rules (docs/internals/decisions/two-relays.md).
"""

import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from django.utils import timezone

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.models import OutboxState
from orbit_sdk.contrib.django.outbox.entries import superseded_columns
from orbit_sdk.contrib.django.outbox.relay.command_relay import FIRST_DELAY_SECONDS
from orbit_sdk.contrib.django.outbox.relay.outages import ATTEMPTS_BEFORE_PROBE, Outage
from orbit_sdk.contrib.django.outbox.relay.outbox_table import BurstEntry, DueEntry, OutboxTable
from orbit_sdk.errors import NotFound, OrbitError, PermissionDenied

_log = logging.getLogger("orbit_sdk.outbox")
BURST_ENTRIES = 500  # the most entries of one burst that are superseded at a time


class Choice(NamedTuple):
    """The entries to send now, and the bursts in which a newer entry waits for one of them."""

    entries: list[DueEntry]
    waiting: list[str]


class Bursts:
    """The debounced entries of one database and destination."""

    def __init__(self, client: OrbitClient, table: OutboxTable, outage: Outage) -> None:
        self._outage = outage
        self._client = client
        self._table = table

    def choose(self, batch: Sequence[DueEntry]) -> Choice:
        """Replace the entries of each burst in the batch with the one that is next, if any."""
        next_entries = []
        waiting = []
        for burst in dict.fromkeys(entry.burst for entry in batch if entry.burst is not None):
            entries = self._collapse(burst)
            tried, untried = _pending(entries, tried=True), _pending(entries, tried=False)
            if tried:
                next_entries.append(tried[0])
                if len(tried) + len(untried) > 1:
                    waiting.append(burst)
            elif (newest := self._newest(entries)) is not None:
                next_entries.append(newest)
        marked = self._mark(next_entries)
        chosen = (entry if entry.burst is None else marked.pop(entry.burst, None) for entry in batch)
        return Choice([entry for entry in chosen if entry is not None], waiting)

    def followers(self, choice: Choice) -> list[DueEntry]:
        """After a choice was sent, the entries that waited for it. They are held while a tried entry is pending."""
        next_entries = []
        for burst in choice.waiting:
            entries = self._collapse(burst)
            tried, untried = _pending(entries, tried=True), _pending(entries, tried=False)
            if tried:
                self._hold(untried, until=tried[0].next_attempt_at)
            elif (newest := self._newest(entries)) is not None:
                next_entries.append(newest)
        return list(self._mark(next_entries).values())

    def _collapse(self, burst: str) -> list[BurstEntry]:
        """Supersede the older untried entries, and return what then decides the burst's next step."""
        entries = self._table.burst_entries(burst, BURST_ENTRIES)
        untried = _pending(entries, tried=False)
        if len(untried) <= 1:
            return entries
        self._supersede(untried[:-1], by=untried[-1])
        current = self._table.burst_entries(burst, BURST_ENTRIES)  # Another relay may have tried one of them first.
        if len(untried) + len(_pending(entries, tried=True)) == BURST_ENTRIES:
            return current
        # Entries that arrived meanwhile are left for the next batch, or a steady stream would never be sent.
        arrived = {entry.id for entry in _pending(current, tried=False) if entry.id > untried[-1].id}
        return [entry for entry in current if entry.id not in arrived]

    def _newest(self, entries: Sequence[BurstEntry]) -> BurstEntry | None:
        """The only pending entry of a burst, if it can be sent now."""
        untried = _pending(entries, tried=False)
        if len(untried) != 1:
            return None
        if any(entry.state == OutboxState.REFUSED for entry in entries):  # A cancel has yet to take its entry's key.
            self._hold(untried, until=self._soon())
            return None
        sent = next((entry for entry in entries if entry.state == OutboxState.SENT), None)
        if sent is None or sent.id < untried[0].id:
            return untried[0]
        try:
            if not self._has_yet_to_start(sent.task_id):
                return untried[0]
        except OrbitError as error:
            _log.info("The outbox entry %s waits, because a newer task cannot be read: %s", untried[0].id, error)
            if not self._outage.explains(error, ATTEMPTS_BEFORE_PROBE):  # These failures are not counted.
                self._hold(untried, until=self._soon())
            return None
        self._supersede(untried, by=sent)
        return None

    def _has_yet_to_start(self, task_id: str) -> bool:
        try:
            task = self._client.get_task(task_id)
        except (NotFound, PermissionDenied):  # If in doubt, the entry is sent.
            return False
        return not task.ended and not task.attempts

    def _mark(self, entries: Sequence[BurstEntry]) -> dict[str | None, DueEntry]:
        """Mark the entries as tried, and return those that are still pending, by burst."""
        self._table.update_pending({entry.id: {"attempts": 1} for entry in entries}, only_untried=True)
        # The mark stands for the attempt that follows, so a failure of that attempt must not count twice.
        attempts = {entry.id: entry.attempts for entry in entries}
        marked = self._table.entries(list(attempts))
        return {entry.burst: entry._replace(attempts=attempts[entry.id]) for entry in marked}

    def _supersede(self, entries: Sequence[BurstEntry], *, by: BurstEntry) -> None:
        changes = {**superseded_columns(by.key_digest), "updated_at": self._table.moment(timezone.now())}
        self._table.update_pending({entry.id: changes for entry in entries}, only_untried=True)

    def _hold(self, entries: Sequence[BurstEntry], *, until: Any) -> None:
        self._table.update_pending({entry.id: {"next_attempt_at": until} for entry in entries}, only_untried=True)

    def _soon(self) -> Any:
        return self._table.moment(timezone.now() + timedelta(seconds=FIRST_DELAY_SECONDS))


def _pending(entries: Sequence[BurstEntry], *, tried: bool) -> list[BurstEntry]:
    return [entry for entry in entries if entry.state == OutboxState.PENDING and bool(entry.attempts) == tried]
