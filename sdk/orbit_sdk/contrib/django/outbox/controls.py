"""Cancels and signals a task through the project's database, so that the request commits with the transaction.

A task without an entry counts as sent: it was submitted directly, or its entry was pruned.
"""

import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django.db import connections, transaction
from django.db.models import QuerySet
from django.utils import timezone

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.restarts import without_retries
from orbit_sdk.contract.outbox import tree_cancels
from orbit_sdk.contract.outbox.rows import Answer
from orbit_sdk.contrib.django.destinations import MAIN
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.contrib.django.outbox.relay.remote import describe
from orbit_sdk.contrib.django.outbox.wakeups import due_time_of_command, wake_relay_on_commit
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode_text
from orbit_sdk.errors import FailedPrecondition, OrbitError, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.tasks.controls import DirectControl, Refusal, already_signaled

_log = logging.getLogger("orbit_sdk.outbox")
# Relays leave a command alone for this long if its caller delivers it, so that Orbit does not get it twice.
_OWN_DELIVERY_TIME = timedelta(seconds=1)


class OutboxControl:
    """Stores each request as a command, and delivers it at once if there is no open transaction and Orbit has the task.

    `client` is called only for that delivery, because a web process may have no credentials. A cancel includes the
    task's descendants unless `children` is False. With None, it is refused if they and the task have all ended.
    """

    def __init__(self, reference: str, client: Callable[[], OrbitClient], destination: str = MAIN) -> None:
        self._reference = reference
        self._client = client
        self._destination = destination
        self._alias = entries.database()

    def cancel(self, reason: str | None, *, children: bool | None = None) -> Task | None:
        payload: str | tree_cancels.Payload | None = reason
        if children is not False:
            payload = tree_cancels.payload_of(reason, one_call=True, require_unfinished=children is None)
        is_autocommit = self._is_autocommit()  # The answer would always be false inside the block below.
        with transaction.atomic(using=self._alias):
            entries.begin_writing(self._alias)
            entry = self._entry_to_cancel()
            needs_relay = not is_autocommit or _is_unsent(entry)
            if needs_relay:
                # This also keeps an unsent entry from running, and wakes a relay after the commit.
                cancels.store({self._reference: entry}, payload, self._destination)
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

    def _entry_to_cancel(self) -> cancels.Entry | None:
        by_reference = cancels.find_entries([self._reference])
        if not by_reference:
            # On MySQL, the entry may be newer than this transaction's snapshot. An UPDATE still finds such a row, and
            # makes it visible to the next read.
            unsent = entries.with_reference(self._reference).exclude(state=OutboxState.SENT)
            if unsent.update(updated_at=timezone.now()):
                by_reference = cancels.find_entries([self._reference])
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

    def _store(self, entry: OutboxEntry | cancels.Entry | None, *, delivers: bool, **fields: str) -> OutboxCommand:
        """`delivers` means that this process is about to deliver the command."""
        now = timezone.now()
        return OutboxCommand.objects.using(self._alias).create(
            reference=self._reference,
            entry_id=None if entry is None else entry.pk,
            destination=self._destination if entry is None else entry.destination,
            next_attempt_at=now + _OWN_DELIVERY_TIME if delivers else due_time_of_command(self._alias, now),
            created_at=now,
            **fields,
        )

    def _deliver_now(self, entry: OutboxEntry | cancels.Entry | None, command: OutboxCommand) -> Task | None:
        """Deliver the command, or else leave it to a relay. Return the task if it was a cancel."""
        if self._has_pending_before(command):
            self._leave_to_relay(command)
            return None
        try:
            task = self._send(command, entry.task_id if entry else None)
        except OrbitError as error:
            # PermissionDenied is not final here, because a relay's credential may allow what this process's does not.
            is_final = Answer.of_error(*describe(error)).is_final and not isinstance(error, PermissionDenied)
            if is_final:  # The caller gets the refusal, so no relay must try again.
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
            return DirectControl(client, task_id).cancel(request.reason, children=False)
        task = client.cancel_task_tree(
            task_id, reason=request.reason, require_unfinished=request.require_unfinished, call=self._reference
        )
        if task.refused:
            message = tree_cancels.out_of_scope_message(len(task.refused))
            raise PermissionDenied(code="PERMISSION_DENIED", status=403, message=message)
        return task

    def _has_pending_before(self, command: OutboxCommand) -> bool:
        return self._commands.filter(state=OutboxState.PENDING, id__lt=command.pk).exists()


def _is_unsent(entry: OutboxEntry | cancels.Entry | None) -> bool:
    return entry is not None and entry.state != OutboxState.SENT
