"""Cancels and signals a task through the project's database, so that the request commits with the transaction.

A task without an entry counts as sent: it was submitted directly, or its entry was pruned.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from django.db import connections, transaction
from django.db.models import QuerySet
from django.dispatch import Signal

from orbit_sdk.client.restarts import without_retries
from orbit_sdk.contract.outbox import tree_cancels
from orbit_sdk.contract.outbox.rows import CANCEL_REFUSED, Answer
from orbit_sdk.contract.outbox.statements import COMMAND_TABLE, ENTRY_TABLE, by_index, id_list
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import clock, entries
from orbit_sdk.contrib.django.outbox.indexes import tags_in
from orbit_sdk.contrib.django.outbox.wakeups import due_time_of_command, wake_relay_on_commit
from orbit_sdk.contrib.django.sharing.destinations import MAIN
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode_text
from orbit_sdk.errors import FailedPrecondition, OrbitError, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.models.workflow_calls import SentCall
from orbit_sdk.tasks.controls import DirectControl, Refusal, already_signaled
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.tasks.reading import TaskReader

_log = logging.getLogger("orbit_sdk.outbox")
# Relays leave a command alone for this long if its caller delivers it, so that Orbit does not get it twice.
_OWN_DELIVERY_TIME = timedelta(seconds=1)

# Tells `worker/atomic/postponed_rows.py` about new commands, because plain SQL sends no `post_save`.
cancels_stored = Signal()


class OutboxControl:
    """Stores each request as a command, and delivers it at once if there is no open transaction and Orbit has the task.

    `client` is called only for that delivery, because a web process may have no credentials.
    """

    def __init__(self, reference: str, client: Callable[[], OrbitClient], destination: str = MAIN) -> None:
        self._reference = reference
        self._client = client
        self._destination = destination
        self._alias = entries.database()

    def cancel(self, reason: str | None, *, children: bool | None = None) -> Task | None:
        """Cancel the task, and its descendants unless `children` is False. Return the task, or None if left to a relay.

        With `children=None`, Orbit refuses the cancel if the task and all its descendants have ended. With True, it
        does not.
        """
        # Several calls can share one task. With `one_call`, the cancel withdraws only this call.
        if children is False:
            payload = tree_cancels.payload_of(reason, one_call=True, scope="TASK")
        else:
            payload = tree_cancels.payload_of(reason, one_call=True, require_unfinished=children is None)
        is_autocommit = self._is_autocommit()  # The answer would always be false inside the block below.
        with transaction.atomic(using=self._alias):
            entries.begin_writing(self._alias)
            entry = self._entry_to_cancel()
            needs_relay = not is_autocommit or _is_unsent(entry)
            if needs_relay:
                # This also keeps an unsent entry from running, and wakes a relay after the commit.
                store_cancels({self._reference: entry}, payload, self._destination)
                return None
            command = self._store(
                entry, delivers=True, action=OutboxCommand.Action.CANCEL, payload=encode_text(payload)
            )
        return self._deliver_now(entry, command)

    def signal(self, name: str, payload: Any) -> None:
        text = encode_text(payload)
        is_autocommit = self._is_autocommit()
        with transaction.atomic(using=self._alias):
            entries.begin_writing(self._alias)
            entry = entries.find(self._reference)
            refusal = self._refusal_of_signal(entry, name, text)
            delivers = is_autocommit and not _is_unsent(entry)
            if refusal is None:
                command = self._store(
                    entry, delivers=delivers, action=OutboxCommand.Action.SIGNAL, name=name, payload=text
                )
        if refusal is not None:
            raise refusal
        if delivers:
            self._deliver_now(entry, command)
        else:
            wake_relay_on_commit(self._alias, command.destination)

    def id_in_orbit(self) -> str | None:
        """Return the task's ID or its reference, or None if the task has not reached Orbit."""
        entry = entries.find(self._reference)
        if entry is None:
            return self._reference
        return entry.task_id or None

    def refusals(self) -> list[Refusal]:
        refused = self._commands.filter(state=OutboxState.REFUSED).order_by("id")
        return [Refusal(*row) for row in refused.values_list("action", "name", "error_code", "error_message")]

    @property
    def _commands(self) -> QuerySet[OutboxCommand]:
        return OutboxCommand.objects.using(self._alias).filter(reference=self._reference)

    def _is_autocommit(self) -> bool:
        connection = connections[self._alias]
        return not connection.in_atomic_block and connection.get_autocommit()

    def _entry_to_cancel(self) -> EntryState | None:
        by_reference = find_entries([self._reference])
        if not by_reference:
            # On MySQL, the entry may be newer than this transaction's snapshot. An UPDATE still finds such a row, and
            # makes it visible to the next read.
            unsent = entries.with_reference(self._reference).exclude(state=OutboxState.SENT)
            if unsent.update(updated_at=clock.now_expression(self._alias)):
                by_reference = find_entries([self._reference])
        return by_reference.get(self._reference)

    def _refusal_of_signal(self, entry: OutboxEntry | None, name: str, text: str) -> OrbitError | None:
        """Return the error that the signal is certain to get, without asking Orbit."""
        if entry is not None and _is_unsent(entry) and (entry.canceled_at or entry.state == OutboxState.REFUSED):
            cause = entries.CANCELED_MESSAGE if entry.canceled_at else entry.error_message
            message = f"the task cannot receive a signal: {cause}"
            return FailedPrecondition(code="FAILED_PRECONDITION", status=409, message=message)
        # Names are compared in Python, because the database's collation may ignore case.
        pending = self._commands.filter(state=OutboxState.PENDING)
        for earlier_name, earlier_text in pending.values_list("name", "payload"):
            if earlier_name == name and decode(earlier_text) != decode(text):
                return already_signaled(name)
        return None

    def _store(self, entry: OutboxEntry | EntryState | None, *, delivers: bool, **fields: str) -> OutboxCommand:
        """`delivers` means that this process is about to deliver the command."""
        now = clock.now(self._alias)
        return OutboxCommand.objects.using(self._alias).create(
            reference=self._reference,
            entry_id=None if entry is None else entry.pk,
            destination=self._destination if entry is None else entry.destination,
            # The commands of one transaction share their due time, so that relays see them as a group.
            next_attempt_at=now + _OWN_DELIVERY_TIME if delivers else due_time_of_command(self._alias, now),
            created_at=now,
            **fields,
        )

    def _deliver_now(self, entry: OutboxEntry | EntryState | None, command: OutboxCommand) -> Task | None:
        """Deliver the command, or else leave it to a relay. Return the task if it was a cancel."""
        if self._has_pending_before(command):
            self._leave_to_relay(command)
            return None
        try:
            task = self._send(command, entry.task_id if entry else None)
        except OrbitError as error:
            # PermissionDenied is not final here, because a relay's credential may allow what this process's does not.
            is_final = Answer.of_error(*entries.describe(error)).is_final and not isinstance(error, PermissionDenied)
            if is_final:  # The caller gets the refusal, so no relay must retry.
                self._commands.filter(pk=command.pk).delete()
                raise
            _log.info("A relay will deliver %s, because this process cannot: %s", command, error)
            self._leave_to_relay(command)
            return None
        self._commands.filter(pk=command.pk).delete()
        return task

    def _leave_to_relay(self, command: OutboxCommand) -> None:
        # A relay that has tried the command in the meantime has set another time, which must stay.
        untried = self._commands.filter(pk=command.pk, next_attempt_at=command.next_attempt_at)
        untried.update(next_attempt_at=command.created_at)
        wake_relay_on_commit(self._alias, command.destination)

    @without_retries()
    def _send(self, command: OutboxCommand, task_id: str | None) -> Task | None:
        client = self._client()
        task_id = task_id or client.get_task(self._reference).task_id
        if command.action == OutboxCommand.Action.SIGNAL:
            DirectControl(client, task_id).signal(command.name, decode(command.payload, numbers=Numbers.LITERAL))
            return None
        request = tree_cancels.request_of(self._reference, command.payload)
        if request.scope == "TASK":
            return DirectControl(client, task_id, self._reference).cancel(request.reason, children=False)
        task = client.cancel_task_tree(
            task_id, reason=request.reason, require_unfinished=request.require_unfinished, call=self._reference
        )
        if task.refused:
            message = tree_cancels.out_of_scope_message(len(task.refused))
            raise PermissionDenied(code="PERMISSION_DENIED", status=403, message=message)
        return task

    def _has_pending_before(self, command: OutboxCommand) -> bool:
        return self._commands.filter(state=OutboxState.PENDING, id__lt=command.pk).exists()


def sent_call(reader: TaskReader, key: str) -> SentCall | None:
    """Describe the call with this idempotency key. It counts as canceled before a relay has delivered the cancel."""
    reference = entries.reference_of(key)
    entry = entries.find(reference)
    if entry is not None and _is_unsent(entry):
        return SentCall(tags_in(entry.request), entry.canceled_at is not None)
    commands = OutboxCommand.objects.using(entries.database())
    cancels = commands.filter(action=OutboxCommand.Action.CANCEL, state=OutboxState.PENDING)
    # A cancel by tag names the task by its ID.
    return reader.sent_call(reference, lambda task_id: cancels.filter(reference__in=[reference, task_id]).exists())


def _is_unsent(entry: OutboxEntry | EntryState | None) -> bool:
    return entry is not None and entry.state != OutboxState.SENT


class EntryState(NamedTuple):
    pk: int
    state: str
    destination: str
    task_id: str


def find_entries(references: Collection[str]) -> dict[str, EntryState]:
    """Return the entries that exist, by reference. Each engine needs its own prefix search to use the index."""
    if not references:
        return {}
    connection = connections[entries.database()]
    # The letter g follows every hexadecimal digit, so it ends the range of digests that begin with a reference.
    select = f"SELECT SUBSTR(key_digest, 1, 32), id, state, destination, task_id FROM {ENTRY_TABLE} WHERE "
    values: list[Any]
    if connection.vendor == "postgresql":
        # The operators with ~ compare bytes, as the index does. Without ORDER BY, the planner might scan the table,
        # expecting to reach the LIMIT soon.
        first_match = (
            f"{select}key_digest ~>=~ prefix AND key_digest ~<~ (prefix || 'g') ORDER BY key_digest USING ~<~ LIMIT 1"
        )
        statement, values = f"SELECT e.* FROM unnest(%s::text[]) prefix, LATERAL ({first_match}) e", [list(references)]
    elif connection.vendor == "sqlite":
        statement = " UNION ALL ".join([f"{select} key_digest >= %s AND key_digest < %s"] * len(references))
        values = [bound for reference in references for bound in (reference, f"{reference}g")]
    else:
        statement = select + " OR ".join(["key_digest LIKE %s"] * len(references))
        values = [f"{connection.ops.prep_for_like_query(reference)}%" for reference in references]
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return {reference: EntryState(*row) for reference, *row in cursor.fetchall()}


def store_cancels(tasks: Mapping[str, EntryState | None], payload: tree_cancels.Payload, destination: str) -> None:
    """Mark the unsent entries as canceled, and insert a cancel command for each reference or task ID in `tasks`.

    `destination` is for the tasks without an entry. Even an unsent entry needs a command, because a relay may be
    sending it at this moment.
    """
    if not tasks:
        return
    connection, created_at = connections[entries.database()], clock.now(entries.database())
    now = connection.ops.adapt_datetimefield_value(created_at)
    # An entry that Orbit refused is canceled too, or an operator could send it again.
    unsent_ids = [entry.pk for entry in tasks.values() if entry and entry.state != OutboxState.SENT]
    rows: list[tuple[str, int | None, str]] = []
    for reference, entry in tasks.items():
        if entry is None:
            rows.append((reference, None, destination))
        else:
            rows.append((reference, entry.pk, entry.destination))
    due_at = connection.ops.adapt_datetimefield_value(due_time_of_command(connection.alias, created_at))
    shared_values = (encode_text(payload), due_at, now)
    with connection.cursor() as cursor:
        if unsent_ids:
            # A refused entry becomes PENDING again, so that a relay sends its tombstone. IS TRUE keeps the planner from
            # preferring an index by state to the primary key.
            cursor.execute(
                f"UPDATE {by_index(connection, 'PRIMARY')}"
                " SET state = 'PENDING', canceled_at = %s, updated_at = %s, error_code = '', error_message = ''"
                f" WHERE id IN ({id_list(unsent_ids)}) AND (state <> 'SENT' AND superseded_by IS NULL"
                " AND (canceled_at IS NULL OR error_code = %s)) IS TRUE",
                [now, now, CANCEL_REFUSED],
            )
        cursor.execute(
            f"INSERT INTO {COMMAND_TABLE} (reference, entry_id, destination, payload, next_attempt_at, created_at,"
            " action, state, attempts, name, error_code, error_message) VALUES "
            + ", ".join(["(%s, %s, %s, %s, %s, %s, 'CANCEL', 'PENDING', 0, '', '', '')"] * len(rows)),
            [value for row in rows for value in (*row, *shared_values)],
        )
    cancels_stored.send(connection, references=list(tasks), created_at=created_at)
    destinations = {row_destination for _reference, _entry_id, row_destination in rows}
    for row_destination in destinations:
        wake_relay_on_commit(connection.alias, row_destination)
