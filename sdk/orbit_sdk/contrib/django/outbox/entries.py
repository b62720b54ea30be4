"""Writes, finds and retries outbox entries."""

import hashlib
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import datetime
from typing import Any

from django.db import DatabaseError, IntegrityError, connections, router, transaction
from django.db.models import BigIntegerField, Exists, Expression, OuterRef, QuerySet
from django.db.models.functions import Coalesce

from orbit_sdk.client.repeating import poll_pauses
from orbit_sdk.contract.idempotency_keys import is_workflow_key
from orbit_sdk.contract.limits import AGED_PRIORITY_MAX, PAYLOAD_BYTES_MAX
from orbit_sdk.contract.outbox import erasures
from orbit_sdk.contract.outbox.rows import TOO_OLD
from orbit_sdk.contract.outbox.statements import escaped, is_character_error
from orbit_sdk.contract.outbox.table import BEFORE_ALL_KEYS
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import clock
from orbit_sdk.contrib.django.outbox.indexes import NO_KEYS, EntryKeys, add_related_rows, keys_of, needs_related_rows
from orbit_sdk.contrib.django.outbox.repeats import conflicting_members
from orbit_sdk.contrib.django.outbox.wakeups import wake_relay_on_commit
from orbit_sdk.contrib.django.sharing.destinations import MAIN, alias_in, destination_of, main_policy
from orbit_sdk.encoding.jsoncodec import (
    InvalidJson,
    Numbers,
    decode,
    encode_text,
    invalid_value_path,
)
from orbit_sdk.encoding.names import reference_of as reference_of
from orbit_sdk.encoding.typed_json import TypeMismatch, read
from orbit_sdk.encoding.wire import check_key, current_traceparent
from orbit_sdk.errors import ApiError, InvalidRequest, OrbitError, WaitTimeout, api_error, whole_wait_timeout
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.calls import Definition
from orbit_sdk.tasks.submission_rules import check_request

CANCELED_MESSAGE = "The task was canceled before it left the outbox."
# An entry does not store the HTTP status of its refusal.
_STATUSES = {"INVALID_ARGUMENT": 400, "PERMISSION_DENIED": 403, "NOT_FOUND": 404, "PAYLOAD_TOO_LARGE": 413}
_WAITS_FOR_BY_CODE = {
    "QUEUE_FULL": "room in its queue",
    "APPLICATION_FULL": "room in its application's quota",
    TOO_OLD: "you to upgrade the server, and then the relay",
}


class OutboxConflict(OrbitError):
    """The outbox already has an entry with this key and different content."""

    __module__ = "orbit_sdk.contrib.django.outbox"  # Stored errors contain the public path.

    entry: OutboxEntry | None = None  # the entry that has the key; None if that entry is for another destination


def database() -> str:
    """Return the alias of the outbox's database. Reads use it too, because a replica may not have an entry yet."""
    alias: str = router.db_for_write(OutboxEntry)
    return alias


def submit(key: str, task: SubmitTask, *, using: str | None = None) -> OutboxEntry:
    """Write a submission to the outbox in the current transaction. The same key and content reuse the entry.

    Call it inside `atomic()` on the database `using` (default: the outbox's database). Delays and deadlines count from
    this call.

    Raises TransactionManagementError outside a transaction, InvalidRequest for an invalid task, and OutboxConflict if
    the key was used with different content.
    """
    alias = using or database()
    if not transaction.get_connection(alias).in_atomic_block:
        raise transaction.TransactionManagementError("outbox.submit() must be called inside transaction.atomic()")
    check_key(key)
    # The task is validated after a round trip through JSON, which is how the relay will read it.
    check_request(decode_request(encode_request(task)), main_policy)
    return add(key, task, using=alias)


def add(
    key: str, task: SubmitTask, *, using: str | None = None, is_new: bool = False, backend: str | None = None
) -> OutboxEntry:
    """Write a submission. Set `is_new` only if the key has never been used."""
    return get_or_add(key, task, using=using, is_new=is_new, backend=backend)[0]


def get_or_add(
    key: str,
    task: SubmitTask,
    definition: Definition | None = None,
    *,
    using: str | None = None,
    is_new: bool = False,
    backend: str | None = None,
) -> tuple[OutboxEntry, bool]:
    alias = using or database()
    request = encode_request(task)
    destination = destination_of(backend)
    entry = new_entry(key, request, sending_priority(task), destination, clock.now_for_insert(alias), keys_of(task))
    has_related_rows = needs_related_rows(task)
    with transaction.atomic(using=alias) if has_related_rows else nullcontext():
        if is_new:
            entry.save(using=alias, force_insert=True)
            stored = entry
        else:
            stored = get_or_insert(entry, alias)
            require_same_call(stored, entry, definition)
        is_created = stored is entry
        if is_created and has_related_rows:
            add_related_rows([entry], alias)
    if is_created:
        wake_relay_on_commit(alias, entry.destination)
    return stored, is_created


def new_entry(
    key: str, request: str, priority: int, destination: str, now: datetime | Expression, keys: EntryKeys = NO_KEYS
) -> OutboxEntry:
    return OutboxEntry(
        key=key,
        key_digest=digest_of(key),
        request=request,
        priority=priority,
        destination=destination,
        fairness_hash=keys.fairness_hash,
        burst=keys.debounce_group,
        traceparent=current_traceparent(),
        next_attempt_at=now,
        created_at=now,
        updated_at=now,
    )


def require_same_call(stored: OutboxEntry, entry: OutboxEntry, definition: Definition | None) -> None:
    """Raise OutboxConflict unless `entry` repeats the call that has its key."""
    if is_workflow_key(entry.key):  # The key alone says which of a workflow's calls this is.
        return
    if alias_in(stored.destination) != alias_in(entry.destination):
        raise OutboxConflict(f"the key {entry.key!r} is already in the outbox for another alias in TASKS")
    if names := ", ".join(conflicting_members(stored, entry.request, definition)):
        conflict = OutboxConflict(f"the key {entry.key!r} is already in the outbox with different content: {names}")
        conflict.entry = stored
        raise conflict


def sending_priority(task: SubmitTask) -> int:
    """Return the priority by which relays order the entry. An invalid one is made to fit, and Orbit refuses it."""
    if not isinstance(task.priority, int):
        return 0
    return max(-AGED_PRIORITY_MAX, min(task.priority, AGED_PRIORITY_MAX))


def get_or_insert(entry: OutboxEntry, alias: str) -> OutboxEntry:
    """Return the entry that has this key, inserting `entry` if there is none.

    If another open transaction has inserted the key, the unique index makes this one wait for its end.
    """
    vendor = connections[alias].vendor
    same_key = OutboxEntry.objects.using(alias).filter(key_digest=entry.key_digest)
    # On SQLite, the insert comes first: a transaction that has read fails instead of waiting for another writer.
    if vendor != "sqlite":
        stored = same_key.first()
        if stored is not None:
            return stored
    try:
        _insert(entry, alias)
    except IntegrityError:
        stored = same_key.first()
        if stored is None and vendor == "mysql":
            stored = _read_past_snapshot(entry.key_digest, alias)
        if stored is None:
            raise
        return stored
    return entry


def _insert(entry: OutboxEntry, alias: str) -> None:
    try:
        with transaction.atomic(using=alias):  # The savepoint keeps the caller's transaction usable.
            entry.save(using=alias, force_insert=True)
    except (DatabaseError, UnicodeEncodeError) as error:
        if not is_character_error(error) or entry.request.isascii():
            raise
        # The database's character set lacks a character, so store the same JSON in ASCII.
        entry.request = escaped(entry.request)
        _insert(entry, alias)


def begin_writing(alias: str) -> None:
    """Take SQLite's write lock now. Once a transaction has read, it fails instead of waiting for another writer."""
    if connections[alias].vendor == "sqlite":
        OutboxEntry.objects.using(alias).filter(pk=0).update(attempts=0)  # No row has this ID.


def _read_past_snapshot(digest: str, alias: str) -> OutboxEntry | None:
    """Read an entry that was committed after this REPEATABLE READ transaction began, on MySQL and MariaDB."""
    # Not select_for_update(): every failed insert holds a shared lock, and two that upgrade theirs would deadlock.
    statement = "SELECT * FROM orbit_outbox_outboxentry WHERE key_digest = %s LOCK IN SHARE MODE"
    return next(iter(OutboxEntry.objects.raw(statement, [digest], using=alias)), None)


def find(reference: str) -> OutboxEntry | None:
    # Not first(): its ORDER BY id could make the planner scan the primary key.
    return next(iter(with_reference(reference)), None)


def superseded_by(reference: str) -> str | None:
    entry = find(reference)
    return None if entry is None else entry.superseded_by


def with_reference(reference: str) -> QuerySet[OutboxEntry]:
    alias = database()
    # Each engine needs its own form of this prefix search to use an index. A range is safe only on SQLite, because it
    # depends on the collation: in Danish, "aa" sorts after "z". The letter g follows every hexadecimal digit.
    if connections[alias].vendor == "sqlite":  # compares bytes, and has no index for LIKE
        has_prefix = {"key_digest__gte": reference, "key_digest__lt": f"{reference}g"}
    elif connections[alias].vendor == "mysql":  # `startswith` is LIKE BINARY, which cannot use the index
        has_prefix = {"key_digest__istartswith": reference}
    else:  # On PostgreSQL, the unique index is a pattern index.
        has_prefix = {"key_digest__startswith": reference}
    return OutboxEntry.objects.using(alias).filter(**has_prefix)


def refused_entries(alias: str, destination: str) -> QuerySet[OutboxEntry]:
    """Return the entries that Orbit has refused, including those that were canceled too."""
    return _refused_by_orbit(OutboxEntry.objects.using(alias).filter(destination=destination))


def resendable(entries: QuerySet[OutboxEntry]) -> QuerySet[OutboxEntry]:
    # The last condition follows from the others. PostgreSQL needs it to use the index `orbit_outbox_refused`.
    return _refused_by_orbit(entries).filter(canceled_at=None).exclude(error_code="CANCELED")


def _refused_by_orbit(entries: QuerySet[OutboxEntry]) -> QuerySet[OutboxEntry]:
    # Superseded entries have the lowest `fairness_hash`, so an index can skip them.
    return entries.filter(state=OutboxState.REFUSED, fairness_hash__gt=BEFORE_ALL_KEYS, superseded_by=None)


def wait_until_sent(reference: str, *, timeout: float | None) -> tuple[str, float | None]:
    """Return the task's ID and the remainder of `timeout`. Raises WaitTimeout, or ApiError if Orbit refused it."""
    deadline = None if timeout is None else time.monotonic() + timeout
    pauses = poll_pauses(longest=0.25)
    while True:
        entry = find(reference)
        if entry is not None and entry.state == OutboxState.SENT:
            seconds_left = None if deadline is None else max(0.0, deadline - time.monotonic())
            return entry.task_id, seconds_left
        if entry is not None and entry.has_ended_canceled:
            raise api_error(code="CANCELED", status=409, message=canceled_message(entry))
        if entry is not None and entry.state == OutboxState.REFUSED:
            raise api_error(
                code=entry.error_code, status=_STATUSES.get(entry.error_code, 409), message=entry.error_message
            )
        if transaction.get_connection(database()).in_atomic_block:
            advice = "Wait after the atomic block. In a test, use orbit_in_memory() and call run_pending() first"
            raise transaction.TransactionManagementError(
                f"cannot wait here: the task is sent when this transaction commits. {advice}"
            )
        if deadline is not None and time.monotonic() >= deadline:
            raise _still_in_outbox(reference, entry, timeout or 0.0)
        time.sleep(next(pauses))


def canceled_message(entry: OutboxEntry) -> str:
    return entry.error_message if entry.superseded_by else CANCELED_MESSAGE


def _still_in_outbox(reference: str, entry: OutboxEntry | None, seconds: float) -> WaitTimeout:
    if entry is None:
        commit = "the commit of its transaction, which may have been rolled back"
        return WaitTimeout(reference, "not in the outbox", seconds, held_back_by="COMMIT", waits_for=commit)
    code = entry.error_code
    if code in _WAITS_FOR_BY_CODE:
        return WaitTimeout(reference, "in the outbox", seconds, held_back_by=code, waits_for=_WAITS_FOR_BY_CODE[code])
    return WaitTimeout(reference, "in the outbox", seconds, held_back_by="manage.py orbit")


@contextmanager
def reporting_whole_timeout(timeout: float | None) -> Iterator[None]:
    """Make a WaitTimeout report `timeout`, and not the remainder that `wait_until_sent` returned."""
    try:
        yield
    except WaitTimeout as error:
        raise whole_wait_timeout(error, timeout or 0.0) from None


def retry(entry: OutboxEntry) -> bool:
    """Requeue a refused entry with the same key and content. Return whether it was requeued.

    Use this after you fix the cause, for example by creating a queue or granting a permission. An entry is not requeued
    if it was canceled, or if a later call with its debounce key has been sent.
    """
    # The query uses the database that the entry came from, because another may have an entry with the same ID.
    return retry_all(OutboxEntry.objects.using(entry._state.db).filter(pk=entry.pk), entry.destination) == 1


def retry_all(entries: QuerySet[OutboxEntry], destination: str = MAIN) -> int:
    refused = resendable(entries)
    # The IDs are read first, because MySQL cannot update a table that a subquery reads.
    refused = refused.exclude(pk__in=list(outdated(refused).values_list("pk", flat=True)))
    now = clock.now_expression(refused.db)
    count = refused.update(
        state=OutboxState.PENDING, attempts=0, next_attempt_at=now, updated_at=now, is_refusal_reported=None
    )
    if count:
        wake_relay_on_commit(refused.db, destination)
    return count


def outdated(entries: QuerySet[OutboxEntry]) -> QuerySet[OutboxEntry]:
    """Return the debounced entries whose key has had a later call, over whose work they would write."""
    number = Coalesce("position", "id", output_field=BigIntegerField())
    of_group = OutboxEntry.objects.filter(burst=OuterRef("burst"), destination=OuterRef("destination"))
    later = of_group.alias(number=number).filter(number__gt=OuterRef("number"))
    is_outdated = Exists(later.filter(state=OutboxState.SENT, canceled_at=None))
    return entries.alias(number=number).filter(is_outdated, burst__isnull=False)


def encode_request(task: SubmitTask) -> str:
    try:
        request = encode_text(task.members())
        may_be_too_large = len(request.encode()) > PAYLOAD_BYTES_MAX
        if may_be_too_large and len(encode_text(task.payload).encode()) > PAYLOAD_BYTES_MAX:
            raise InvalidRequest("task.payload", f"must be at most {PAYLOAD_BYTES_MAX} bytes")
        return request
    except InvalidJson as error:
        raise not_json(error, task.payload) from None


def not_json(error: InvalidJson, payload: Any) -> InvalidRequest:
    place = invalid_value_path({"payload": payload})
    return InvalidRequest("task", f"{place}: {error}" if place else str(error))


def decode_request(text: str) -> SubmitTask:
    # Numbers in the payload keep every digit.
    try:
        members = decode(text)
        if isinstance(members, dict) and "payload" in members:
            members["payload"] = decode(text, numbers=Numbers.LITERAL)["payload"]
            members.pop(erasures.ERASED, None)  # This digest is no field of a task.
        task: SubmitTask = read(SubmitTask, members, "task")
    except InvalidJson as error:
        raise InvalidRequest("task", str(error)) from None
    except TypeMismatch as error:
        raise InvalidRequest(error.place, error.reason) from None
    return task


def digest_of(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()


def describe(error: OrbitError) -> tuple[str, str]:
    """Return the error's code and message, as an entry stores them."""
    if isinstance(error, ApiError):
        return error.code, error.message
    return "INVALID_ARGUMENT" if isinstance(error, InvalidRequest) else type(error).__name__, str(error)
