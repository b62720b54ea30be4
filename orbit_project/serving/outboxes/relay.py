"""Sends the outboxes of Django projects from inside a node, so that a project needs no process for it.

`ORBIT_OUTBOXES` lists the projects' databases, and each gets a loop that calls `Outbox.send`. One *round* of it reads a
batch of due entries, submits them, records their outcomes, delivers commands, and deletes old entries. Only the entries
of the project's main `TASKS` alias are sent.

An entry stays PENDING until its outcome is known, and its idempotency key prevents duplicates when it is sent again. It
becomes SENT, or REFUSED after a permanent error. An error is not permanent if this server is only too old to understand
the entry (`too_old`), because an upgrade will end it.

The table belongs to `orbit_sdk.contrib.django`, whose own relay follows the same rules
(docs/internals/decisions/two-relays.md). The server is upgraded before the project migrates, so this relay uses only
the columns and indexes that the last release has too.
"""

import itertools
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import ConnectionHandler

from orbit_project.config.databases import database_settings
from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes.commands import LONGEST_DELAY_SECONDS, Commands
from orbit_project.serving.outboxes.entries import KEY_INDEX, Entry, EntryTable
from orbit_project.serving.outboxes.forms import equivalent_forms, placeholder_of, same_call_of
from orbit_project.serving.outboxes.wakeups import WakeUp, address_of
from tasks_app.domain.tasks.cancels.standing_cancels import clock_correction
from tasks_app.domain.tasks.queries import reads
from tasks_app.domain.tasks.submission.outbox_requests import submission_of
from tasks_app.domain.tasks.submission.submission import Outcome, accept_some
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.domain.upkeep.retention import generated_keys
from tasks_app.errors import (
    FailedPrecondition,
    IdempotencyConflict,
    InvalidArgument,
    NotFound,
    OrbitError,
    PayloadTooLarge,
    PermissionDenied,
)
from tasks_app.instants import from_datetime
from tasks_app.models import Namespace
from tasks_app.observability import telemetry
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop
from tasks_app.shared.outbox import too_old
from tasks_app.shared.outbox.bursts import Bursts, NewerTask
from tasks_app.shared.outbox.commands import prune_refused
from tasks_app.shared.outbox.exports import ExportedEntry
from tasks_app.shared.outbox.key_rotation import KeyRotation, counts_from_acceptance
from tasks_app.shared.outbox.pruning import Pruner, SentEntry, sent_query
from tasks_app.shared.outbox.sequences import Sequences
from tasks_app.shared.outbox.statements import Changes, by_index, delete, delete_tags_and_places
from tasks_app.shared.outbox.superseded_scan import SupersededScan
from tasks_app.shared.outbox.table import ENTRY_TABLE as TABLE
from tasks_app.states import NOT_STARTED
from tasks_app.wire.trace_context import read_traceparent

ENTRIES: Final = 32  # in one batch
POLL_SECONDS: Final = 0.2
ATTEMPTS_BEFORE_WARNING: Final = 3  # a queue that is full for a moment is not worth a warning
WARNING_SECONDS: Final = 60.0  # between two warnings about postponed entries
PRUNE_SECONDS: Final = 600.0
PRUNE_ENTRIES: Final = 500
EXPORT_ENTRIES: Final = 500
DUE_INDEX: Final = "orbit_outbox_due"
URGENT_INDEX: Final = "orbit_outbox_urgent"
_MAIN_DESTINATION: Final = ""  # the value of the column `destination` for the project's main `TASKS` alias
_IS_MAIN: Final = "destination = ''"
BY_PRIORITY: Final = "priority DESC, next_attempt_at, id"
BY_AGE: Final = "next_attempt_at, id"
# The sort orders of successive batches. Every fourth batch takes the oldest entries, so that none starves.
ORDERS: Final = (BY_PRIORITY, BY_PRIORITY, BY_PRIORITY, BY_AGE)
# Errors that a retry would not fix. The entry becomes REFUSED.
_PERMANENT: Final = (
    InvalidArgument,
    PayloadTooLarge,
    NotFound,
    PermissionDenied,
    IdempotencyConflict,
    FailedPrecondition,
)


def loops(load: Load = UNLOADED) -> list[Loop]:
    """Return one loop per outbox, so that a project whose database is down does not delay the others."""
    return [loop_for(config, load) for config in settings.ORBIT.outboxes]


def loop_for(config: OutboxConfig, load: Load = UNLOADED) -> Loop:
    # A Django process on this machine sends a datagram after it commits an entry, which starts a round at once.
    wake = WakeUp(address_of(config.database, base=_base_of(config)))
    name = f"outbox {config.namespace}"
    outbox = Outbox(config)
    return Loop(name, POLL_SECONDS, lambda: outbox.send(was_woken=wake.was_woken), wake=wake, load=load)


def _base_of(config: OutboxConfig) -> Path:
    """Return the directory at which a relative SQLite path starts.

    A database that exists under BASE_DIR stays in use, so that none of its entries is left behind.
    """
    base: Path = settings.BASE_DIR if (settings.BASE_DIR / config.database.name).is_file() else settings.DATA_DIR
    return base


class Outbox:
    """The outbox of one project, for one namespace.

    The rules for choosing and deleting entries are in helper objects, which the SDK's relay uses too. The helpers reach
    the project's database through this object's public methods, such as `execute` and `sent`. In their names and in the
    table, a *burst* is a debounce group.
    """

    def __init__(self, config: OutboxConfig) -> None:
        self._config = config
        database = database_settings(config.database, base=_base_of(config))
        if config.database.engine != "sqlite":
            # Every statement commits by itself, so the level changes no result. Unlike READ COMMITTED, it also works
            # on a server with binlog_format=STATEMENT.
            database["OPTIONS"]["isolation_level"] = "repeatable read"
        self._databases = ConnectionHandler({"default": {**database, "BELONGS_TO_PROJECT": True}})
        self._orders = itertools.cycle(ORDERS)
        self._prune_at = 0.0
        self._warn_at = 0.0
        self._commands = Commands(self, self._principal)
        self._table = EntryTable(self)
        self._rotation = KeyRotation(self._table)  # shares full batches among queues and fairness keys
        self._bursts = Bursts(self._table, self._read_newer_task)  # picks each debounce group's entry to send
        self._sequences = Sequences(self._table, lambda: self.connection)  # sends each sequence's entries in order
        self._superseded = SupersededScan(self.execute, self._adapted)  # finds old entries that debouncing replaced
        # The pruner deletes sent entries in two ways. An entry goes early if `generated_keys.release` says that Orbit
        # no longer needs its idempotency key. Every other entry goes at a greater age, through `_expire`.
        self._pruner = Pruner(self, lambda keys: generated_keys.release(self._principal(), keys), self._expire)

    def send(self, *, was_woken: bool = False) -> bool:
        """Send some of what is due and delete some of what has expired. Return whether there may be more.

        True makes the loop run another round at once. `was_woken` means that the project has started this round with a
        datagram. It will do so after its next commit too, so a round that has sent everything need not look again.
        """
        # Django does not manage this connection, because it is not in DATABASES.
        self.connection.close_if_unusable_or_obsolete()
        return self._send(was_woken=was_woken)

    def export(self) -> Iterator[ExportedEntry]:
        """Yield the sent and pending entries, for a recovery."""
        try:
            statement = (
                f"SELECT id, {self.quoted('key')}, request, task_id, created_at, fairness_hash"
                f" FROM {self.by_index('PRIMARY')} WHERE id > %s AND state <> 'REFUSED' AND {_IS_MAIN}"
                f" ORDER BY id LIMIT {EXPORT_ENTRIES}"
            )
            last_id = 0
            while rows := self.execute(statement, last_id):
                for _, key, request, task_id, created_at, fairness_hash in rows:
                    enqueued_at = created_at.replace(tzinfo=UTC).isoformat()
                    yield ExportedEntry(key, request, task_id, enqueued_at, counts_from_acceptance(fairness_hash))
                last_id = rows[-1][0]
        finally:
            self._databases.close_all()

    def _send(self, *, was_woken: bool) -> bool:
        """Run one round: submit a batch of entries, deliver commands, and prune. Return whether there may be more."""
        entries = self._due(next(self._orders))
        # A sequence must be sent in order, so its entries in the batch are replaced with its oldest pending ones.
        # Entries that must wait until a cancel is delivered are left out.
        sendable = self._sequences.choose(entries)
        # Only one entry of each debounce group is sent now. `choice.waiting` lists the groups that also have a newer
        # entry. `followers` returns those newer entries once the first ones have been sent.
        choice = self._bursts.choose(sendable)
        unsent = self._submit(choice.entries)
        self._rotation.put_back(unsent)  # The fairness keys of unsent entries keep their turn.
        self._submit(self._bursts.followers(choice))
        had_commands = self._commands.deliver_due()
        has_more_to_prune = self._prune_if_due()

        read_all = len(entries) < ENTRIES
        chose_all = len(choice.entries) == len(entries) and not choice.waiting
        sent_all = read_all and chose_all and not unsent
        can_wait_for_wakeup = was_woken and sent_all
        may_have_more_entries = bool(entries) and not can_wait_for_wakeup
        return has_more_to_prune or had_commands or may_have_more_entries

    def _due(self, order: str) -> list[Entry]:
        """Return the next batch of due entries. If it is full, it is shared among the queues and fairness keys."""
        pending = f"WHERE state = 'PENDING' AND {_IS_MAIN}"
        by_key = f"FROM {self.by_index(KEY_INDEX)} {pending}"
        # This is the same in every row: whether the pending entries have more than one queue or fairness key.
        keys_differ = f"(SELECT MIN(fairness_hash) {by_key}) < (SELECT MAX(fairness_hash) {by_key})"
        columns = ", ".join(map(self.quoted, Entry._fields))
        statement = (
            f"SELECT {keys_differ}, {columns} FROM {self._table_for(order)} {pending} AND next_attempt_at <= %s"
            f" ORDER BY {order} LIMIT {ENTRIES}"
        )
        rows = self.execute(statement, self.timestamp())
        entries = [Entry._make(values) for _, *values in rows]
        keys_compete = len(rows) == ENTRIES and rows[0][0]
        return self._rotation.share(entries) if keys_compete else entries

    def _table_for(self, order: str) -> str:
        """Return the table's name, with a hint for the indexes that have this sort order.

        Without the hint, a database whose statistics are missing or stale would sort the whole backlog.
        """
        if self.connection.vendor == "sqlite":
            return self.by_index(URGENT_INDEX) if order == BY_PRIORITY else TABLE
        # Either index can be faster: most pending entries may be postponed, or belong to another destination.
        return self.by_index(f"{DUE_INDEX}, {URGENT_INDEX}")

    def _prune_if_due(self) -> bool:
        """Delete some entries that are no longer needed. Return whether there may be more."""
        if time.monotonic() < self._prune_at:
            return False
        if self._pruner.step():
            return True
        self._prune_at = time.monotonic() + PRUNE_SECONDS
        return False

    def _expire(self, age: timedelta) -> bool:
        """Delete some entries that were sent or superseded more than `age` ago. Return whether there may be more."""
        cutoff = self.timestamp(seconds=-age.total_seconds())
        # `updated_at` is when the entry was sent. The condition on `next_attempt_at` only lets the query use the index.
        # It excludes nothing more, because an entry is sent no earlier than its `next_attempt_at`.
        age_condition = (
            f"AND {_IS_MAIN} AND next_attempt_at < %s AND updated_at < %s ORDER BY {BY_AGE} LIMIT {PRUNE_ENTRIES}"
        )
        table = self.by_index(DUE_INDEX)
        sent_rows = self.execute(f"SELECT id FROM {table} WHERE state = 'SENT' {age_condition}", cutoff, cutoff)
        sent_ids = [entry_id for (entry_id,) in sent_rows]
        # A superseded entry is one that a newer entry of its debounce group replaced before it was sent. These are
        # deleted first, because `Pruner` stops calling this method once no old sent entry is left.
        superseded = self._superseded.expired(table, _MAIN_DESTINATION, datetime.now(UTC) - age, PRUNE_ENTRIES)
        ids_to_delete = [*superseded, *sent_ids][:PRUNE_ENTRIES]
        if ids_to_delete:
            self.delete(ids_to_delete)
        prune_refused(self, _MAIN_DESTINATION, cutoff)
        return len(ids_to_delete) == PRUNE_ENTRIES

    def sent(self, age: timedelta, after: SentEntry | None, limit: int) -> list[SentEntry]:
        """Return a page of the entries that were sent more than `age` ago, for the `Pruner`."""
        condition_and_order, values = sent_query(self.timestamp(seconds=-age.total_seconds()), after, limit)
        source = f"SELECT {', '.join(map(self.quoted, SentEntry._fields))} FROM {self.by_index(DUE_INDEX)}"
        rows = self.execute(f"{source} WHERE {_IS_MAIN} AND {condition_and_order}", *values)
        return [SentEntry._make(row) for row in rows]

    def delete(self, ids: Sequence[int]) -> None:
        delete_tags_and_places(self.connection, ids)
        delete(self.connection, ids)

    def _submit(self, entries: list[Entry]) -> list[int]:
        """Submit the entries and record their outcomes. Return the IDs of those that got none, which stay due."""
        if not entries:
            return []
        principal = self._principal()
        queue_ids = queues_by_name(principal.namespace_id)
        parsed = []  # each entry whose request is valid, with its submission
        changes: dict[int, Changes] = {}
        # This converts the entries' times from this machine's clock to that of Orbit's database.
        correction = clock_correction(from_datetime(datetime.now(UTC)))
        for entry in entries:
            if self._sequences.must_wait(entry.id):  # An earlier entry of its sequence stays pending.
                continue
            enqueued_at = from_datetime(entry.created_at.replace(tzinfo=UTC)) + correction
            try:
                submission = submission_of(principal, queue_ids, entry.key, entry.request)
                submission = replace(
                    submission,
                    traceparent=read_traceparent(entry.traceparent),
                    enqueued_at=enqueued_at,
                    # For entries of SDKs before 1.6, the delay and the deadline count from the acceptance. The form of
                    # the hash shows which SDK wrote the entry.
                    from_acceptance=counts_from_acceptance(entry.fairness_hash),
                )
                parsed.append((entry, submission))
            except OrbitError as error:
                changes[entry.id] = self._changes(entry.id, entry.attempts, error)

        if parsed:
            # This handles only as many as fit into one transaction, so there may be fewer outcomes than submissions.
            outcomes = accept_some(principal, [submission for _, submission in parsed])
            for (entry, submission), outcome in zip(parsed, outcomes, strict=False):
                is_deleted = isinstance(outcome, NotFound) and any("deleted" in detail for detail in outcome.details)
                if is_deleted and submission.request.queue_id in queue_ids.values():
                    continue  # The queue was deleted during this round. The next round creates it again.
                resolved = self._resolve_conflict(outcome, principal, queue_ids, submission.key, entry.request)
                changes[entry.id] = self._changes(entry.id, entry.attempts, resolved)

        self._table.update_pending(changes)
        self._sequences.remove_sent(changes)  # Deletes the sent entries' places in their sequences.
        return [entry.id for entry in entries if entry.id not in changes]

    def submit_one(self, principal: Principal, key: str, request: str, *, any_form: bool) -> Outcome:
        """Submit one request. With `any_form`, the same call in another form is no conflict. Raises OrbitError."""
        queue_ids = queues_by_name(principal.namespace_id)
        (outcome,) = accept_some(principal, [submission_of(principal, queue_ids, key, request)])
        return self._resolve_conflict(outcome, principal, queue_ids, key, request) if any_form else outcome

    def _resolve_conflict(
        self, outcome: Outcome, principal: Principal, queue_ids: dict[str, str], key: str, request: str
    ) -> Outcome:
        """Turn an idempotency conflict into the earlier task's receipt, if that task is really the same call.

        One call can have several *forms* of request, because its payload and priority depend on how it was sent. Any
        other outcome is returned unchanged.
        """
        if not isinstance(outcome, IdempotencyConflict):
            return outcome
        same_call = self._same_call(principal, queue_ids, key, request)
        return outcome if same_call is None else same_call

    def _same_call(self, principal: Principal, queue_ids: dict[str, str], key: str, request: str) -> Outcome | None:
        """Submit each form of the request with `key`. Return the outcome of the form that matches, or None.

        The key is already in use, so no task is created. A form that matches gets the earlier task's receipt.
        """
        # If the call was canceled in the outbox, a placeholder has its key.
        for form in (*(equivalent_forms(request) or [request]), placeholder_of(request)):
            try:
                submission = submission_of(principal, queue_ids, key, form)
            except InvalidArgument:  # a priority that this namespace does not have
                continue
            for outcome in accept_some(principal, [submission]):
                if not isinstance(outcome, IdempotencyConflict | InvalidArgument):
                    return outcome
                if (earlier := same_call_of(outcome)) is not None:  # It differs only in its options.
                    return earlier
        return None

    def _read_newer_task(self, _entry_id: int, task_id: str) -> NewerTask:
        """Tell `Bursts` whether the task of a debounce group's newer entry may have started.

        It asks when an older entry was committed late. That entry is dropped only if the task has not started.
        """
        task = reads.find(self._principal(), task_id)
        has_yet_to_start = task is not None and task.state in NOT_STARTED and not task.attempts
        return NewerTask.NOT_STARTED if has_yet_to_start else NewerTask.MAY_HAVE_STARTED

    def _principal(self) -> Principal:
        """Return the principal as which the relay acts: an operator of the outbox's namespace."""
        application, _, namespace = self._config.namespace.partition("/")
        namespace_row = Namespace.objects.filter(application__name=application, name=namespace).first()
        if namespace_row is None:
            raise NotFound(f"ORBIT_OUTBOXES: there is no namespace {self._config.namespace}")
        return operator_of(namespace_row.namespace_id)

    def _changes(self, entry_id: int, attempts: int, outcome: Outcome) -> Changes:
        """Count the outcome in the metrics, and return the values that record it in the entry."""
        if not isinstance(outcome, OrbitError):
            telemetry.outbox_entry("sent")
            changes: Changes = {"state": "SENT", "task_id": outcome.receipt.task_id}
            changes |= {"error_code": "", "error_message": ""}
        elif isinstance(outcome, _PERMANENT) and not too_old.is_too_old(outcome.code, outcome.message):
            telemetry.outbox_entry("refused", entry=f"{self._config.namespace} {entry_id}", code=outcome.code)
            changes = {"state": "REFUSED", "error_code": outcome.code, "error_message": outcome.message}
        else:
            telemetry.outbox_entry("later")
            changes = self._postpone(entry_id, attempts, outcome)
        return changes | {"updated_at": self.timestamp()}

    def _postpone(self, entry_id: int, attempts: int, error: OrbitError) -> Changes:
        """Stop the entry's sequence, warn if the entry keeps failing, and return the values that schedule its retry."""
        self._sequences.stop_at(entry_id)
        code, message = error.code, error.message
        if too_old.is_too_old(code, message):
            code, message = too_old.CODE, too_old.explanation(message)
        if attempts + 1 >= ATTEMPTS_BEFORE_WARNING and time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + WARNING_SECONDS
            telemetry.outbox_entries_postponed(self._config.namespace, code, message)
        backoff = min(2**attempts, LONGEST_DELAY_SECONDS)
        later = self.timestamp(seconds=max(backoff, (error.retry_after_ms or 0) / 1000))
        return {"attempts": attempts + 1, "next_attempt_at": later, "error_code": code, "error_message": message}

    @property
    def connection(self) -> BaseDatabaseWrapper:
        return self._databases["default"]

    def by_index(self, name: str) -> str:
        """Return the outbox table's name for a FROM clause, with a hint to use the index `name`."""
        return by_index(self.connection, name)

    def quoted(self, column: str) -> str:
        return self.connection.ops.quote_name(column)

    def timestamp(self, *, seconds: float = 0.0) -> Any:
        """Return the time `seconds` from now, as a parameter for the project's database."""
        return self._adapted(datetime.now(UTC) + timedelta(seconds=seconds))

    def _adapted(self, moment: datetime) -> Any:
        return self.connection.ops.adapt_datetimefield_value(moment)

    def execute(self, statement: str, *values: Any) -> list[Any]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, values)
            return list(cursor.fetchall()) if cursor.description else []
