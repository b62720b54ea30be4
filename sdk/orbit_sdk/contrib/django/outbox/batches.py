"""Writes the calls of tasks to the outbox, all or none, and stores changes of schedules.

Start with `write_call` and `write_calls`. They use plain SQL, because model instances would be slow.

A repeat of a call under its key gets the earlier entry. `definition` says which differences still count as a repeat.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import batched
from typing import Any, NamedTuple

from django.db import IntegrityError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contract.limits import KIB, PAYLOAD_BYTES_MAX
from orbit_sdk.contract.outbox.sequences import sequence_key_in
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import clock
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.indexes import (
    NO_KEYS,
    EntryKeys,
    add_related_rows,
    has_related_members,
    keys_of,
    needs_related_rows,
)
from orbit_sdk.contrib.django.outbox.wakeups import due_time_of_command, wake_relay_on_commit
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode_text
from orbit_sdk.encoding.wire import current_traceparent
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.calls import Definition, Outgoing, prefix_call_index
from orbit_sdk.tasks.named_schedules import ScheduleChange

ROWS_PER_STATEMENT = 1000
STATEMENT_BYTES = 450 * KIB  # Escaping can double it, and it then still fits a `max_allowed_packet` of 1 MiB.
KEYS_PER_QUERY = 900  # Old SQLite takes at most 999 parameters.
TEMPLATES_KEPT = 256
_ROW_BYTES = 520  # more than a row needs besides its request
_COLUMNS = (
    *("key", "key_digest", "request", "priority", "destination", "fairness_hash", "burst", "traceparent"),
    *("next_attempt_at", "created_at", "updated_at"),
    *("state", "attempts", "task_id", "error_code", "error_message"),
)
_insert_by_vendor: dict[str, str] = {}


class NewEntry(NamedTuple):
    """An entry to write. `is_new` is true for a generated key, which cannot be in the outbox yet."""

    key: str
    is_new: bool
    request: str
    priority: int
    keys: EntryKeys = NO_KEYS  # its fairness hash and debounce group; `key` is its idempotency key
    due_at: datetime | None = None  # by default, the time of the write


class Statement(NamedTuple):
    sql: str
    values: list[Any]


class Written(NamedTuple):
    """`earlier` has, for each call, the entry that already had its key, or None."""

    created_at: datetime
    earlier: list[OutboxEntry | None]


class _EntryTemplate:
    """A faster `new_entry` for submissions that differ from `template` only in their payload."""

    def __init__(self, template: SubmitTask) -> None:
        # The payload is the last member of a request, so the text before its value is the same for every call.
        self._before_payload = outbox.encode_request(replace(template, payload=None)).removesuffix("null}")
        self._priority, self._keys = outbox.sending_priority(template), keys_of(template)

    def entry_of(self, call: Outgoing, *, is_alone: bool) -> NewEntry:
        """Raises InvalidRequest. For a call that `is_alone`, it names the place of a value that is not JSON."""
        try:
            text = encode_text(call.payload, level=2)
        except InvalidJson as error:
            raise outbox.not_json(error, call.payload if is_alone else None) from None
        if _size(text) > PAYLOAD_BYTES_MAX:
            raise InvalidRequest("task.payload", f"must be at most {PAYLOAD_BYTES_MAX} bytes")
        return NewEntry(call.key, call.is_new, f"{self._before_payload}{text}}}", self._priority, self._keys)


def _entry_template(template: SubmitTask) -> _EntryTemplate:
    """`template` must have passed `check_submission`, because 1 equals 1.0 and True, whose texts differ."""
    if template.available_at is not None:  # It is rarely repeated, and two instants can be equal as local times.
        return _EntryTemplate(template)
    return _kept_template(template, attempt_scope.current().restore_token)


@lru_cache(TEMPLATES_KEPT)
def _kept_template(template: SubmitTask, restore_token: str | None) -> _EntryTemplate:
    """The current `restore_token` is part of the cache's key, because a request contains it."""
    return _EntryTemplate(template)


def new_entry(generated_key: str, task: SubmitTask) -> NewEntry:
    return NewEntry(generated_key, True, outbox.encode_request(task), outbox.sending_priority(task), keys_of(task))


def add_many(
    entries: Sequence[NewEntry], definition: Definition | None = None, *, backend: str | None = None
) -> Written:
    """Write the entries. If a key is taken by another call, raise OutboxConflict."""
    alias, destination = outbox.database(), destination_of(backend)
    now = clock.now(alias)
    with transaction.atomic(using=alias):
        existing_by_key = _stored([entry.key for entry in entries if not entry.is_new], alias)
        first_with_key: dict[str, NewEntry] = {}
        for entry in entries:
            first_with_key.setdefault(entry.key, entry)
        to_insert = [entry for key, entry in first_with_key.items() if key not in existing_by_key]
        existing_by_key |= _insert_unless_taken(to_insert, alias, destination, now)
        inserted = [entry for entry in to_insert if entry.key not in existing_by_key]
        # The related rows contain the entries' IDs, so those entries are read back.
        with_related_rows = _stored([entry.key for entry in inserted if has_related_members(entry.request)], alias)
        add_related_rows(with_related_rows.values(), alias)

        earlier: list[OutboxEntry | None] = []
        for index, entry in enumerate(entries):
            existing = existing_by_key.get(entry.key)
            repeats_key_in_batch = first_with_key[entry.key] is not entry
            if existing is None and repeats_key_in_batch:
                existing = _model(first_with_key[entry.key], destination, now)
            if existing is not None:
                try:
                    outbox.require_same_call(existing, _model(entry, destination, now), definition)
                except outbox.OutboxConflict as conflict:
                    prefix_call_index(conflict, index)
                    raise
            earlier.append(existing)
    if to_insert:
        wake_relay_on_commit(alias, destination)
    return Written(now, earlier)


def add_new(
    key: str, task: SubmitTask, *, backend: str | None = None, together_with: Statement | None = None
) -> datetime:
    """Write one entry with a generated key, and return its time. `task` must have passed `check_submission`.

    `together_with` is an INSERT that must commit with the entry. On PostgreSQL, both are one statement, which needs no
    round trips for a transaction.
    """
    return _write_new(Outgoing(key, True, replace(task, payload=None), task.payload), backend, together_with)


def _write_new(call: Outgoing, backend: str | None, together_with: Statement | None = None) -> datetime:
    alias = outbox.database()
    connection, has_related_rows = connections[alias], needs_related_rows(call.template)
    if together_with is not None and (has_related_rows or connection.vendor != "postgresql"):
        with transaction.atomic(using=alias, savepoint=False):
            with connection.cursor() as cursor:
                cursor.execute(*together_with)
            return _write_new(call, backend)
    if has_related_rows:  # Rows in other tables need the entry's ID, which the plain INSERT does not return.
        return outbox.add(call.key, call.submission, is_new=True, backend=backend).created_at
    destination, entry = destination_of(backend), _entry_template(call.template).entry_of(call, is_alone=True)
    with transaction.mark_for_rollback_on_error(alias):  # as `Model.save()` does
        created_at = _insert_one(entry, connection, destination, together_with)
    wake_relay_on_commit(alias, destination)
    return created_at


def _stored(keys: Sequence[str], alias: str) -> dict[str, OutboxEntry]:
    if keys:
        outbox.begin_writing(alias)  # On SQLite, a transaction that reads first cannot wait for the write lock.
    entry_by_key: dict[str, OutboxEntry] = {}
    for digests in batched(map(outbox.digest_of, keys), KEYS_PER_QUERY, strict=False):
        entry_by_key |= {entry.key: entry for entry in OutboxEntry.objects.using(alias).filter(key_digest__in=digests)}
    return entry_by_key


def _insert_unless_taken(
    entries: Sequence[NewEntry], alias: str, destination: str, now: datetime
) -> dict[str, OutboxEntry]:
    """Insert the entries. Return, by key, those that other transactions have inserted with the same keys meanwhile."""
    if all(entry.is_new for entry in entries):
        _insert(entries, alias, destination, now)
        return {}
    # SQLite has one writer at a time, so its transactions cannot deadlock.
    ordered = entries if connections[alias].vendor == "sqlite" else _in_lock_order(entries, now)
    rival_by_key: dict[str, OutboxEntry] = {}
    try:
        with transaction.atomic(using=alias):
            _insert(ordered, alias, destination, now)
    except IntegrityError:  # Another transaction has one of the keys.
        models = [_model(entry, destination, now) for entry in ordered]
        for model in models:
            stored = outbox.get_or_insert(model, alias)
            if stored is not model:
                rival_by_key[model.key] = stored
    if ordered is not entries:
        _number_in_order_of_calls(
            [entry for entry in entries if entry.keys.debounce_group and entry.key not in rival_by_key], alias
        )
    return rival_by_key


def _in_lock_order(entries: Sequence[NewEntry], now: datetime) -> list[NewEntry]:
    """Sort the entries by the digests of their keys, so that transactions that insert the same keys do not deadlock.

    The relay should still send them in the order of the calls, so they get due times that are a microsecond apart. The
    calls of a sequence, however, are sent in the order of their IDs. They all sort by their sequence key, so that the
    stable sort keeps their order.
    """
    with_due_times = [
        entry._replace(due_at=now - timedelta(microseconds=len(entries) - number))
        for number, entry in enumerate(entries, start=1)
    ]
    return sorted(with_due_times, key=lambda entry: outbox.digest_of(sequence_key_in(entry.request) or entry.key))


def _number_in_order_of_calls(debounced: Sequence[NewEntry], alias: str) -> None:
    """Assign the entries' sorted IDs to their `position`, in the order of the calls.

    Orbit runs the last call of a debounce group, but the IDs themselves are in lock order.
    """
    if len({entry.keys.debounce_group for entry in debounced}) == len(debounced):  # None compete.
        return
    stored = _stored([entry.key for entry in debounced], alias)
    for entry, position in zip(debounced, sorted(row.pk for row in stored.values()), strict=True):
        stored[entry.key].position = position
    OutboxEntry.objects.using(alias).bulk_update(stored.values(), ["position"], batch_size=ROWS_PER_STATEMENT)


def _insert_one(
    entry: NewEntry, connection: BaseDatabaseWrapper, destination: str, together_with: Statement | None
) -> datetime:
    """Insert the entry and return its time. Where it can, the INSERT reads the clock, which saves a round trip."""
    now_sql = clock.now_sql(connection.alias)
    values = _values(entry, destination, current_traceparent())
    prefix = Statement("", [])
    if together_with is not None:
        prefix = Statement(f"WITH other AS ({together_with.sql}) ", together_with.values)
    insert = prefix.sql + _insert_into(connection)
    with connection.cursor() as cursor:
        if now_sql is None or not connection.features.can_return_columns_from_insert:
            now = clock.now(connection.alias)
            times = [connection.ops.adapt_datetimefield_value(now)] * 3
            cursor.execute(insert + _row("%s"), [*prefix.values, *values, *times])
            return now
        cursor.execute(f"{insert}{_row(now_sql)} RETURNING created_at", [*prefix.values, *values])
        created_at: datetime = cursor.fetchone()[0]
    return created_at if created_at.tzinfo else created_at.replace(tzinfo=connection.timezone)


def _insert(entries: Sequence[NewEntry], alias: str, destination: str, now: datetime) -> None:
    connection = connections[alias]
    adapt = connection.ops.adapt_datetimefield_value
    moment, traceparent = adapt(now), current_traceparent()
    statement, row_sql = _insert_into(connection), _row("%s")
    with connection.cursor() as cursor:
        for part in _statement_parts(entries):
            rows = []
            for entry in part:
                due_at = moment if entry.due_at is None else adapt(entry.due_at)
                rows.append((*_values(entry, destination, traceparent), due_at, moment, moment))
            if connection.vendor in ("mysql", "postgresql") or len(rows) == 1:
                cursor.execute(statement + ", ".join([row_sql] * len(rows)), [value for row in rows for value in row])
            else:  # SQLite limits the parameters of a statement, and repeats a prepared one quickly.
                cursor.executemany(statement + row_sql, rows)


def _insert_into(connection: BaseDatabaseWrapper) -> str:
    if connection.vendor not in _insert_by_vendor:
        quote = connection.ops.quote_name
        table, columns = quote(OutboxEntry._meta.db_table), ", ".join(map(quote, _COLUMNS))
        _insert_by_vendor[connection.vendor] = f"INSERT INTO {table} ({columns}) VALUES "
    return _insert_by_vendor[connection.vendor]


def _row(time_sql: str) -> str:
    """Return the SQL of one row. It takes `_values`, and has `time_sql` for each of the three times."""
    times = ", ".join([time_sql] * 3)
    return f"(%s, %s, %s, %s, %s, %s, %s, %s, {times}, '{OutboxState.PENDING.value}', 0, '', '', '')"


def _values(entry: NewEntry, destination: str, traceparent: str | None) -> tuple[Any, ...]:
    return entry.key, outbox.digest_of(entry.key), entry.request, entry.priority, destination, *entry.keys, traceparent


def _statement_parts(entries: Sequence[NewEntry]) -> Iterator[list[NewEntry]]:
    part: list[NewEntry] = []
    bytes_left = STATEMENT_BYTES
    for entry in entries:
        size = _size(entry.request) + _ROW_BYTES
        if part and (len(part) == ROWS_PER_STATEMENT or size > bytes_left):
            yield part
            part, bytes_left = [], STATEMENT_BYTES
        part.append(entry)
        bytes_left -= size
    if part:
        yield part


def _model(entry: NewEntry, destination: str, now: datetime) -> OutboxEntry:
    model = outbox.new_entry(entry.key, entry.request, entry.priority, destination, now, entry.keys)
    model.next_attempt_at = entry.due_at or now
    return model


def _size(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode())


def write_call(call: Outgoing, definition: Definition, backend: str | None = None) -> Written:
    """Write one call, with fewer statements than `write_calls`."""
    if call.is_new:
        return Written(_write_new(call, backend), [None])
    entry, is_created = outbox.get_or_add(call.key, call.submission, definition, backend=backend)
    return Written(entry.created_at, [None if is_created else entry])


def write_calls(calls: Sequence[Outgoing], definition: Definition, backend: str | None = None) -> Written:
    new_entries = []
    template = None
    for index, call in enumerate(calls):
        try:
            if call.template is not template:
                template, entry_template = call.template, _EntryTemplate(call.template)
            new_entries.append(entry_template.entry_of(call, is_alone=False))
        except InvalidRequest as error:
            prefix_call_index(error, index)
            raise
    return add_many(new_entries, definition, backend=backend)


def store_schedule_change(name: str, change: ScheduleChange, *, backend: str | None = None) -> None:
    """Store the change as a command.

    `name` is the schedule's own name, while `change.name` also includes its task's. Changes are grouped by `name`, so
    that they stay in order if the task is renamed.
    """
    alias, destination = outbox.database(), destination_of(backend)
    now = clock.now(alias)
    request = None if change.task is None else outbox.encode_request(change.task)
    # The command concerns no task, so its reference is a digest that groups the changes of one schedule.
    reference = outbox.reference_of(f"schedule\0{name}")
    members: dict[str, object] = {"deleted": change.deleted, "times": change.times, "request": request}
    if change.own_options is not None:
        members["own_options"] = change.own_options
    OutboxCommand.objects.using(alias).create(
        reference=reference,
        destination=destination,
        action=OutboxCommand.Action.SCHEDULE,
        name=change.name,
        payload=json.dumps(members),
        next_attempt_at=due_time_of_command(alias, now),
        created_at=now,
    )
    wake_relay_on_commit(alias, destination)
