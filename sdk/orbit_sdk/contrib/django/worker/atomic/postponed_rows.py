"""Postpones the outbox rows that an early callback wrote, until the late callbacks before it have run.

The rows commit with the work, so a relay could otherwise send them out of the order of the callbacks. Relays of every
release leave a row alone until it is due, so the worker keeps moving the rows' dates into the future. After a crash,
they become due by themselves.
"""

import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from itertools import batched
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections, transaction
from django.db.models import F, QuerySet, Value
from django.db.models.signals import post_save

from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import clock, controls
from orbit_sdk.contrib.django.outbox.batches import KEYS_PER_QUERY
from orbit_sdk.contrib.django.outbox.wakeups import wake_relay_on_commit
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.workflows.caller import Caller

POSTPONE_SECONDS = 30.0
RENEW_SECONDS = 5.0
_INSERTS_ENTRIES = re.compile(rf"INSERT INTO \W{OutboxEntry._meta.db_table}\W")
_KEY_DIGEST = re.compile("[0-9a-f]{64}")
_NOT_UPDATED = "the outbox cannot be updated, so what on_commit callbacks wrote to it will be sent within %d s: %s"


class PostponedRows:
    """Postpones one transaction's rows.

    `add` runs an early callback, and postpones what it wrote. Each `release_next` releases the rows of one callback, in
    the order of the calls of `add`.
    """

    def __init__(self, ctx: Caller, alias: str) -> None:
        self._ctx = ctx
        self._alias = alias
        self._postponed: deque[_CallbackRows] = deque()
        self._renew_at = time.monotonic() + RENEW_SECONDS

    def add(self, callback: Callable[[], object]) -> None:
        rows = _CallbackRows(self._alias)
        with rows.collecting():
            callback()
        if not connections[self._alias].needs_rollback:  # A broken transaction allows no more queries.
            rows.postpone()
        self._postponed.append(rows)

    def release_next(self) -> None:
        with self._logging_errors():
            self._postponed.popleft().release()

    @contextmanager
    def renewed(self) -> Iterator[None]:
        """Keep the rows postponed during the block, however long it takes."""
        if not self._postponed:
            yield
            return
        has_ended = threading.Event()
        thread = threading.Thread(target=self._renew_until, args=[has_ended], name="orbit-postponed-rows", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()  # A late renewal would undo a release.

    def _renew_until(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(self._renew_at - time.monotonic()):
            with self._logging_errors():
                for rows in self._postponed:
                    rows.make_due_in(POSTPONE_SECONDS)
            release_connections()
            self._renew_at = time.monotonic() + RENEW_SECONDS

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        # The work is committed, so a database error must not fail it.
        try:
            with own_statements():
                yield
        except DatabaseError as error:
            self._ctx.log.warning(_NOT_UPDATED, POSTPONE_SECONDS, error)


class _CallbackRows:
    """The entries and commands that one callback has written. `collecting` finds them while it runs."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._connection = connections[alias]
        self._digests: list[str] = []
        self._command_ids: list[int] = []
        self._destinations: set[str] = set()

    @contextmanager
    def collecting(self) -> Iterator[None]:
        post_save.connect(self._note_command, OutboxCommand)
        controls.cancels_stored.connect(self._note_cancels, self._connection)
        try:
            with self._connection.execute_wrapper(self._note_entries):
                yield
        finally:
            post_save.disconnect(self._note_command, OutboxCommand)
            controls.cancels_stored.disconnect(self._note_cancels, self._connection)

    def postpone(self) -> None:
        for entries in self._entries():
            self._destinations.update(entries.values_list("destination", flat=True))
        self.make_due_in(POSTPONE_SECONDS)

    def release(self) -> None:
        with transaction.atomic(self._alias):
            self.make_due_in(0)
            for destination in self._destinations:
                wake_relay_on_commit(self._alias, destination)

    def make_due_in(self, seconds: float) -> None:
        """Redate the rows. `created_at` moves too, because delays, expiry and the order of cancels count from it."""
        moment = clock.now(self._alias) + timedelta(seconds=seconds)
        # The entries of a batch can be due microseconds before `created_at`, to keep their order. Preserve that lead.
        lead = F("created_at") - F("next_attempt_at")
        for entries in self._entries():
            # `created_at` must come last: MySQL assigns from left to right, and `lead` needs the old value.
            entries.update(next_attempt_at=Value(moment) - lead, created_at=moment)
        commands = OutboxCommand.objects.using(self._alias).filter(pk__in=self._command_ids, attempts=0)
        commands.update(next_attempt_at=moment, created_at=moment)

    def _entries(self) -> Iterator[QuerySet[OutboxEntry]]:
        """Yield the collected entries in batches, except those that a relay has already tried to send."""
        untried = OutboxEntry.objects.using(self._alias).filter(attempts=0, task_id="")
        for digests in batched(self._digests, KEYS_PER_QUERY, strict=False):
            yield untried.filter(key_digest__in=digests)

    def _note_command(self, instance: OutboxCommand, using: str, **signal_arguments: object) -> None:
        if connections[using] is self._connection:  # Other threads send the signal too.
            self._command_ids.append(instance.pk)
            self._destinations.add(instance.destination)

    def _note_cancels(self, references: list[str], created_at: datetime, **signal_arguments: object) -> None:
        for command in OutboxCommand.objects.using(self._alias).filter(reference__in=references, created_at=created_at):
            self._note_command(command, self._alias)

    def _note_entries(self, execute: Callable[..., Any], sql: object, params: Any, many: bool, context: Any) -> Any:
        """Note the key digests among the parameters of an INSERT of entries, because plain SQL sends no signal."""
        result = execute(sql, params, many, context)
        if _INSERTS_ENTRIES.search(str(sql)):
            rows = params if many else [params]
            for row in rows:
                self._digests += [value for value in row if isinstance(value, str) and _KEY_DIGEST.fullmatch(value)]
        return result
