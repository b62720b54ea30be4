"""Delivers the outbox's commands to Orbit over HTTP: cancels, signals and changes of schedules.

The relay calls `deliver_due` and `change_schedules` in its rounds. `OutboxControl` calls `deliver` for one command
whose caller waits for the answer.

A server can read an outbox too, so the rules of delivery are in the shared base class `RoundDelivery`. It reads the due
commands, sends them in order, and records the outcomes. For each request and each error, it calls one of the private
methods of `CommandRelay`.

Canceling an entry that is still unsent takes an extra step, because a relay may be submitting it at that moment. The
base class first submits a *placeholder*, a copy of the task that can never start, under the entry's idempotency key.
If the placeholder gets the key, Orbit can no longer accept the original. Otherwise the original has the key already.
The cancel then goes to whichever task has the key.
"""

import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from django.db import connections

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.repeating import jittered
from orbit_sdk.client.restarts import without_retries
from orbit_sdk.contrib.django.defining.submissions import find_same_call, placeholder_of
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxState
from orbit_sdk.contrib.django.outbox.entries import decode_request
from orbit_sdk.contrib.django.outbox.relay.outages import Outage
from orbit_sdk.contrib.django.outbox.relay.outbox_table import OutboxTable
from orbit_sdk.contrib.django.pooling import release_pooled_connections
from orbit_sdk.encoding.jsoncodec import Numbers, decode
from orbit_sdk.encoding.wire import Answer, Call, post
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
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.shared.outbox import commands, schedules, too_old
from orbit_sdk.shared.outbox.bulk_cancels import CancelAnswer, RoundDelivery
from orbit_sdk.shared.outbox.commands import Command
from orbit_sdk.shared.outbox.tree_cancels import CancelRequest, out_of_scope_message
from orbit_sdk.tasks.controls import DirectControl
from orbit_sdk.tasks.named_schedules import ScheduleChange

_log = logging.getLogger("orbit_sdk.outbox")
# The limits of the backoff between two attempts to send a command or an entry.
FIRST_DELAY_SECONDS = 1.0
LONGEST_DELAY_SECONDS = 60.0
_INVALID = (InvalidRequest, InvalidArgument, PayloadTooLarge, NotFound)
PERMANENT = (*_INVALID, PermissionDenied, Conflict)  # errors that a retry would not fix


def _refusal_of(error: OrbitError) -> tuple[str, str]:
    """Return the code and the message to store for an error."""
    return (error.code, error.message) if isinstance(error, ApiError) else ("INVALID_ARGUMENT", str(error))


def needs_upgrade(error: OrbitError) -> bool:
    """Return whether a command was refused only because the relay or the server is too old for it."""
    return too_old.is_too_old(*_refusal_of(error))


class CommandRelay(RoundDelivery[Task]):
    """Delivers the commands of one database and destination. One that fails stays stored for a later round."""

    # The base class also runs in the server, which has other exception classes. These name the SDK's.
    orbit_error = OrbitError
    permanent_errors = PERMANENT
    permission_denied = PermissionDenied
    key_conflict = IdempotencyConflict
    # If a placeholder gets one of these errors, Orbit does not have the original and would refuse it too. Orbit checks
    # the idempotency key before any other conflict, so a Conflict of another kind shows that the key is free.
    unacceptable = (*_INVALID, Conflict)

    def __init__(self, client: OrbitClient, *, using: str, destination: str) -> None:
        self._client = client
        self._table = OutboxTable(using, destination)
        self._outage = Outage(client)
        super().__init__(self._table, lambda: connections[using], destination)

    @without_retries()
    def deliver_due(self, outage: Outage) -> Counter[str]:
        """Deliver a round of commands. Count their outcomes by state.

        `outage` records whether the relay has failed to reach Orbit in this round. It replaces this object's own
        record, so that one such failure ends the whole round.
        """
        self._outage = outage
        return self.deliver_round()

    @without_retries()
    def change_schedules(self, outage: Outage) -> Counter[str]:
        """Deliver the due changes of schedules, and count their outcomes by state."""
        outcomes: Counter[str] = Counter()
        # Each change is claimed as the loop reaches it. One that is not recorded below stays stored for a later try.
        for change in schedules.claim_due(self._table, self._destination):
            release_pooled_connections()
            try:
                task = None if change.request is None else decode_request(change.request)
                ScheduleChange(change.name, change.deleted, change.times, task, change.own_options).send(self._client)
            except PERMANENT as error:
                # A missing permission is not recorded as an outage here, which would delay the relay's other work.
                if isinstance(error, PermissionDenied) or self.needs_upgrade(error):
                    reason = too_old.explanation(_refusal_of(error)[1]) if self.needs_upgrade(error) else error
                    _log.warning("The schedule %s has to wait: %s", change.name, reason)
                    outcomes[OutboxState.PENDING] += 1
                    continue
                _log.error("Orbit refused the change of the schedule %s: %s: %s", change.name, *_refusal_of(error))
                commands.record_refusal(self._table, change.id, *_refusal_of(error))
                outcomes[OutboxState.REFUSED] += 1
            except OrbitError as error:
                _log.warning("The schedule %s will be changed later: %s", change.name, error)
                outcomes[OutboxState.PENDING] += 1
                # If Orbit cannot be reached, the remaining changes would fail too. With `attempts=0`, any unanswered
                # request counts as such an outage.
                if outage.explains(error, attempts=0):
                    break
            else:
                commands.record_delivery(self._table, change.id)
                outcomes[OutboxState.SENT] += 1
        return outcomes

    @without_retries()
    def deliver(self, command: OutboxCommand) -> Task | None:
        """Deliver one command now. Return the task if the command is a cancel."""
        return self.send(Command._make(getattr(command, name) for name in Command._fields))

    def prune_refused(self, before: datetime) -> None:
        """Delete the commands that were refused before a moment."""
        commands.prune_refused(self._table, self._destination, self._table.moment(before))

    # -- Hooks that the base class calls

    def _is_cut_off(self) -> bool:
        """Return whether Orbit could not be reached in this round. The base class then ends the round."""
        return self._outage.is_detected

    def _describe(self, error: OrbitError) -> tuple[str, str]:
        return _refusal_of(error)

    def _log_refusal(self, command: Command, code: str, message: str) -> None:
        what = f"signal {command.name!r}" if command.name else "cancel"
        _log.error("Orbit refused the %s for the task %s: %s: %s", what, command.reference, code, message)

    def _back_off(self, command: Command, error: OrbitError) -> None:
        """Postpone a command after a temporary error. In an outage, it stays due for other relays."""
        attempts, code = command.attempts + 1, type(error).__name__
        delay = jittered(attempts, first=FIRST_DELAY_SECONDS, longest=LONGEST_DELAY_SECONDS)
        if isinstance(error, ApiError):
            code, delay = error.code, max(delay, error.retry_after or 0.0)
        message = str(error)
        if self.needs_upgrade(error):
            code, message = too_old.CODE, too_old.explanation(_refusal_of(error)[1])
            _log.warning("The %s for the task %s has to wait: %s", command.action, command.reference, message)
        is_outage = self._outage.explains(error, attempts)
        self.postpone(command, None if is_outage else delay, code, message)  # Without a delay, the command stays due.

    def _submit_placeholder(self, key: str, request: str) -> str:
        """Submit the placeholder for an entry's request under the entry's key, and return the task's ID."""
        return self._client.submit_task(key, _placeholder(request)).task_id

    def _holder(self, key: str, request: str) -> str | None:
        """Return the ID of the task that already has the key, or None if that task is another call.

        The base class asks this after a placeholder was refused because its idempotency key is taken.
        """
        # The key is taken, so submitting the original creates nothing and returns the existing task's receipt.
        original = decode_request(request)
        try:
            return self._client.submit_task(key, original).task_id
        except IdempotencyConflict:
            # The task may still be this call in another form, such as with the options of an earlier deploy.
            same_call = find_same_call(self._client, key, original)
            return None if same_call is None else same_call.task_id

    def _find_task(self, reference: str) -> str:
        """Ask Orbit for the ID of a task that has no entry in the outbox."""
        return self._client.get_task(reference).task_id

    def _signal(self, task_id: str, name: str, payload: str) -> None:
        DirectControl(self._client, task_id).signal(name, decode(payload, numbers=Numbers.LITERAL))

    def _cancel(self, task_id: str, request: CancelRequest) -> Task:
        """Cancel one task. Raises PermissionDenied afterwards if the credential may not cancel some descendants."""
        if request.scope == "TASK":
            return DirectControl(self._client, task_id).cancel(request.reason, children=False)
        task = self._client.cancel_task_tree(
            task_id,
            reason=request.reason,
            require_unfinished=request.require_unfinished,
            call=next(iter(request.calls), None),
            tag=next(iter(request.tags), None),
        )
        if task.refused:
            raise self._denied(out_of_scope_message(len(task.refused)))
        return task

    def _unknown_field(self, name: str) -> Exception:
        """Return the error for a command that a newer release has written, and this one cannot deliver."""
        return InvalidRequest(name, too_old.UNKNOWN_FIELD)

    def _not_found(self, message: str) -> Exception:
        return NotFound(code="NOT_FOUND", status=404, message=message)

    def _denied(self, message: str) -> Exception:
        return PermissionDenied(code="PERMISSION_DENIED", status=403, message=message)

    def _submit_placeholders(self, requests: Mapping[str, str]) -> dict[str, str]:
        """Submit placeholders for these requests in one batch. Return the IDs of the accepted ones, by key."""
        try:
            items = [BatchItem(key, _placeholder(request)) for key, request in requests.items()]
            result = self._client.submit_tasks(items)
        except OrbitError as error:
            _log.debug("Placeholders are submitted one by one: %s", error)
            return {}
        return {key: item.receipt.task_id for key, item in zip(requests, result.items, strict=True) if item.receipt}

    def _cancel_together(self, requests: Mapping[str, CancelRequest]) -> dict[str, CancelAnswer]:
        """Cancel several tasks in one request. Return an answer for each task that Orbit handled."""
        try:
            return self._client.call(_cancels_request(requests))
        except OrbitError as error:  # Sending each cancel alone finds its own error.
            _log.debug("Cancels are delivered one by one: %s", error)
            return {}


@dataclass(frozen=True)
class _Handled:
    """Orbit's answer for one task of a request that cancels several."""

    task_id: str
    refusal: str | None  # None if Orbit did not refuse the cancel
    pending: str | None = None  # DEFERRED or UNFINISHED, if the cancel has to be sent again
    refusal_code: str | None = None


def _cancels_request(requests: Mapping[str, CancelRequest]) -> Call[dict[str, CancelAnswer]]:
    """Build the request that cancels several tasks. Members that are empty or false are left out."""
    tasks = [
        {"task_id": task_id, **{name: value for name, value in request._asdict().items() if value}}
        for task_id, request in requests.items()
    ]
    return post("/v1/outbox:cancel", {"tasks": tasks}, _read_answers)


def _read_answers(answer: Answer) -> dict[str, CancelAnswer]:
    items = answer.member("items", list[_Handled])
    return {item.task_id: CancelAnswer(item.refusal, item.pending, item.refusal_code) for item in items}


def _placeholder(request: str) -> SubmitTask:
    return placeholder_of(decode_request(request))
