"""Sends a project's outbox for `manage.py orbit --burst`."""

import time
from collections.abc import Callable
from datetime import datetime, timedelta

from django.db import Error as DatabaseError
from django.db import close_old_connections
from django.db.models import Exists, Max, OuterRef
from django.utils import timezone

from orbit_sdk.contract.outbox.orbit import LONGEST_DELAY_SECONDS
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox.entries import database
from orbit_sdk.contrib.django.outbox.relay.relay import Relay
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.errors import OrbitError
from orbit_sdk.worker.databases.guard import guard_connections, own_statements

SEND_SECONDS = 2.0
# A relay postpones an entry that it cannot send. This is how far ahead `send` waits for such entries, and how long
# after the last one's due time it gives up.
POSTPONED_MAX = timedelta(seconds=2 * LONGEST_DELAY_SECONDS)


class BurstOutbox:
    """Sends the outbox, and decides whether the command must still wait for it.

    An entry that Orbit keeps turning away gets one more try after the last task has ended, which may have made room.
    Commands must all be delivered, unless they wait for an entry that stays unsent.
    """

    def __init__(self, relay: Relay, alias: str) -> None:
        self._relay = relay
        entries = OutboxEntry.objects.using(database())
        self._pending = entries.filter(destination=destination_of(alias), state=OutboxState.PENDING)
        # A cancel or signal waits until its entry is sent, unless the entry was canceled.
        unsent = entries.exclude(state=OutboxState.SENT).filter(canceled_at=None, superseded_by=None)
        self._commands = OutboxCommand.objects.using(database()).filter(
            ~Exists(unsent.filter(pk=OuterRef("entry_id"))),
            state=OutboxState.PENDING,
            destination=destination_of(alias),
        )
        self._last_try_at: datetime | None = None  # when the last postponed entry gets its one more try

    def send(self, has_tasks: bool) -> bool:
        """Send what is due, and return whether anything was sent or still has a try to come."""
        made_progress = False
        ends_at = time.monotonic() + SEND_SECONDS
        while time.monotonic() < ends_at and self._relay.catch_up():
            made_progress = True
        if made_progress or has_tasks:
            self._last_try_at = None  # There may be room again later, so the last tries have not begun.
            return made_progress
        return self._awaits_last_tries()

    def _awaits_last_tries(self) -> bool:
        """Whether a command is undelivered, or a postponed entry has yet to get its last try.

        The first call fixes `_last_try_at`. An entry that fails again is postponed beyond that time, and no longer
        counts.
        """
        now = timezone.now()
        if self._last_try_at is None:
            due_soon = self._pending.filter(next_attempt_at__lte=now + POSTPONED_MAX)
            last_due_at = due_soon.aggregate(last=Max("next_attempt_at"))["last"]
            self._last_try_at = max(now, last_due_at or now)
        awaiting_try = self._pending.filter(next_attempt_at__lte=self._last_try_at)
        is_waiting = awaiting_try.exists() or self._commands.exists()
        if is_waiting and now > self._last_try_at + POSTPONED_MAX:
            raise OrbitError("the outbox has tasks, cancels, signals or changes of schedules that cannot be sent")
        return is_waiting


def with_database[T](function: Callable[..., T], *args: object) -> T:
    guard_connections()
    try:
        with own_statements():
            return function(*args)
    except DatabaseError as error:
        close_old_connections()
        raise OrbitError(f"the project's database cannot be used: {error}") from error
    finally:
        release_pooled_connections()
