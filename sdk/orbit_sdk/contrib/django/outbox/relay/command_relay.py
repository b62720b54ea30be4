"""Delivers the cancels, signals and changes of schedules that are stored next to the outbox.

The commands of one task are delivered in the order in which they were written, after the task's entry. Each is
idempotent, so several relays can deliver the same one. `orbit_project.serving.outboxes.commands` has the same rules.

A cancel stops relays from sending an unsent entry, but a request with it may be in flight, or may have been
accepted without a response. To decide that race, the relay submits a placeholder under the entry's idempotency key: the
same task, with a start window that no worker can meet. If Orbit accepts it, the key is taken and the original can
never be accepted. If it conflicts, Orbit has the original. Either way there is now one task to cancel.
"""

import logging
from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta

from django.db.models import F, QuerySet
from django.utils import timezone

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.repeating import jittered
from orbit_sdk.contrib.django.defining.submissions import find_same_call
from orbit_sdk.contrib.django.models import CANCEL_REFUSED, CANCELED, CANCELING, OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox.entries import decode_request
from orbit_sdk.contrib.django.outbox.relay.outages import Outage
from orbit_sdk.contrib.django.outbox.relay.outbox_table import OutboxTable
from orbit_sdk.contrib.django.pooling import release_pooled_connections
from orbit_sdk.encoding.jsoncodec import Numbers, decode
from orbit_sdk.errors import (
    ApiError,
    Conflict,
    IdempotencyConflict,
    InvalidArgument,
    InvalidRequest,
    NotFound,
    OrbitError,
    PayloadTooLarge,
    PermissionDenied,
)
from orbit_sdk.limits import PLACEHOLDER_DELAY_MS, PLACEHOLDER_EXPIRES_IN_MS
from orbit_sdk.models.tasks import Task
from orbit_sdk.shared.outbox import schedules
from orbit_sdk.tasks.controls import DirectControl
from orbit_sdk.tasks.named_schedules import ScheduleChange

_log = logging.getLogger("orbit_sdk.outbox")
FIRST_DELAY_SECONDS = 1.0
LONGEST_DELAY_SECONDS = 60.0
COMMANDS_PER_ROUND = 32
_INVALID = (InvalidRequest, InvalidArgument, PayloadTooLarge, NotFound)
PERMANENT = (*_INVALID, PermissionDenied, Conflict)  # errors that a retry would not fix


def _refusal_of(error: OrbitError) -> tuple[str, str]:
    return (error.code, error.message) if isinstance(error, ApiError) else ("INVALID_ARGUMENT", str(error))


def _needs_permission_or_upgrade(error: OrbitError) -> bool:
    """Only the message tells a missing route from a missing queue."""
    return isinstance(error, PermissionDenied) or (isinstance(error, NotFound) and "no such path" in error.message)


class CommandRelay:
    """Delivers the commands of one database and destination."""

    def __init__(self, client: OrbitClient, *, using: str, destination: str) -> None:
        self._client = client
        self._entries = OutboxEntry.objects.using(using)
        self._commands = OutboxCommand.objects.using(using).filter(destination=destination)
        self._destination = destination
        self._table = OutboxTable(using, destination)

    def deliver_due(self, outage: Outage) -> Counter[str]:
        """Deliver some of what is due. Count the commands that are now SENT, REFUSED or still PENDING."""
        outcomes: Counter[str] = Counter()
        for reference in self._table.references_with_commands(COMMANDS_PER_ROUND):
            self._deliver_in_order(reference, outcomes, outage)
            if outage.is_detected:
                break
        return outcomes

    def change_schedules(self, outage: Outage) -> Counter[str]:
        """Like `deliver_due`, for the changes of schedules."""
        outcomes: Counter[str] = Counter()
        for change in schedules.claim_due(self._table, self._destination):
            release_pooled_connections()
            try:
                task = None if change.request is None else decode_request(change.request)
                ScheduleChange(change.name, change.deleted, change.times, task).send(self._client)
            except PERMANENT as error:
                if _needs_permission_or_upgrade(error):  # Not an outage, which would hold up the relay's other work.
                    _log.warning("The schedule %s waits for a permission or a newer server: %s", change.name, error)
                    outcomes[OutboxState.PENDING] += 1
                    continue
                _log.error("Orbit refused the change of the schedule %s: %s: %s", change.name, *_refusal_of(error))
                schedules.record_refusal(self._table, change, *_refusal_of(error))
                outcomes[OutboxState.REFUSED] += 1
            except OrbitError as error:
                _log.warning("The schedule %s will be changed later: %s", change.name, error)
                outcomes[OutboxState.PENDING] += 1
                if outage.explains(error, attempts=0):
                    break
            else:
                schedules.record_delivery(self._table, change)
                outcomes[OutboxState.SENT] += 1
        return outcomes

    def pending(self, reference: str) -> QuerySet[OutboxCommand]:
        return self._commands.filter(reference=reference, state=OutboxState.PENDING).order_by("id")

    def _deliver_in_order(self, reference: str, outcomes: Counter[str], outage: Outage) -> None:
        for command in self.pending(reference):
            try:
                self.deliver(command)
            except PERMANENT as error:
                self._refuse(command, error)
                outcomes[OutboxState.REFUSED] += 1
            except OrbitError as error:
                outcomes[OutboxState.PENDING] += self._postpone(command, error, outage)
                return
            else:
                outcomes[OutboxState.SENT] += 1

    def deliver(self, command: OutboxCommand) -> Task | None:
        """Deliver one command and delete it. For a cancel, return the task if Orbit has it. Raises OrbitError."""
        task_id, task = self._task_id(command), None
        if command.action == OutboxCommand.Action.SIGNAL:
            if task_id is None:
                raise NotFound(code="NOT_FOUND", status=404, message="the task was canceled before it reached Orbit")
            DirectControl(self._client, task_id).signal(command.name, decode(command.payload, numbers=Numbers.LITERAL))
        elif task_id is not None:
            task = DirectControl(self._client, task_id).cancel(decode(command.payload))
        self._commands.filter(pk=command.pk).delete()
        return task

    def _task_id(self, command: OutboxCommand) -> str | None:
        """Orbit's ID of the command's task, or None if the task was canceled and Orbit does not have it."""
        entry = self._entries.filter(pk=command.entry_id).first() if command.entry_id else None
        if entry is None:  # Orbit also finds a task by its reference.
            return self._client.get_task(command.reference).task_id
        if entry.error_code == CANCEL_REFUSED:
            raise PermissionDenied(code="PERMISSION_DENIED", status=403, message=entry.error_message)
        if entry.error_code != CANCELING:
            return entry.task_id or None
        canceling = self._entries.filter(pk=entry.pk, state=OutboxState.REFUSED, error_code=CANCELING)
        try:
            task_id = self._take_key(entry)
        except PermissionDenied as error:  # Another relay, with more permissions, may have sent the entry.
            canceling.update(error_code=CANCEL_REFUSED, error_message=error.message, updated_at=timezone.now())
            raise
        if task_id is None:
            canceling.update(error_code=CANCELED, updated_at=timezone.now())
        else:
            sent = {"state": OutboxState.SENT, "task_id": task_id, "error_code": "", "error_message": ""}
            canceling.update(**sent, updated_at=timezone.now())
        return task_id

    def _take_key(self, entry: OutboxEntry) -> str | None:
        """The ID of the task that holds the entry's key from now on, or None if Orbit cannot accept the entry."""
        try:
            original = decode_request(entry.request)
            placeholder = replace(
                original,
                available_at=None,
                debounce=None,
                delay_ms=PLACEHOLDER_DELAY_MS,
                expires_in_ms=PLACEHOLDER_EXPIRES_IN_MS,
            )
            return self._client.submit_task(entry.key, placeholder).task_id
        except _INVALID:
            return None
        except IdempotencyConflict:
            return self._holder(entry)
        except Conflict:  # Orbit checks the key first, so it is free, and the original would be refused too.
            return None

    def _holder(self, entry: OutboxEntry) -> str | None:
        """The task that holds the entry's key, unless it is another call. The key is taken, so nothing is created."""
        original = decode_request(entry.request)
        try:
            return self._client.submit_task(entry.key, original).task_id
        except IdempotencyConflict:
            same_call = find_same_call(self._client, entry.key, original)
            return None if same_call is None else same_call.task_id

    def _refuse(self, command: OutboxCommand, error: OrbitError) -> None:
        code, message = _refusal_of(error)
        what = f"signal {command.name!r}" if command.name else "cancel"
        _log.error("Orbit refused the %s for the task %s: %s: %s", what, command.reference, code, message)
        self._commands.filter(pk=command.pk).update(
            state=OutboxState.REFUSED, error_code=code, error_message=message, next_attempt_at=timezone.now()
        )

    def _postpone(self, command: OutboxCommand, error: OrbitError, outage: Outage) -> int:
        """Postpone the command and those behind it, except in an outage, and return how many there are."""
        attempts, code = command.attempts + 1, type(error).__name__
        delay = jittered(attempts, first=FIRST_DELAY_SECONDS, longest=LONGEST_DELAY_SECONDS)
        if isinstance(error, ApiError):
            code, delay = error.code, max(delay, error.retry_after or 0.0)
        later = timezone.now() + timedelta(seconds=delay)
        due_at = F("next_attempt_at") if outage.explains(error, attempts) else later
        waiting = self.pending(command.reference)
        return waiting.update(attempts=attempts, next_attempt_at=due_at, error_code=code[:64], error_message=str(error))

    def prune_refused(self, before: datetime) -> None:
        self._commands.filter(state=OutboxState.REFUSED, next_attempt_at__lt=before).delete()
