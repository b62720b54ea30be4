"""Delivers the cancels, signals and changes of schedules that a Django project stores next to its outbox.

The rules, including the placeholder for an entry that was canceled before it was sent, are those of
`orbit_sdk.contrib.django.outbox.relay.command_relay`.
"""

import hashlib
import json
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from orbit_project.serving.outboxes.schedules import apply_change
from orbit_project.serving.outboxes.updates import COMMAND_TABLE, ENTRY_TABLE
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tasks import cancellation, reads, references
from tasks_app.domain.tasks.submission.submission import Outcome
from tasks_app.domain.tasks.workflows import children, signals
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import (
    AlreadyExists,
    FailedPrecondition,
    IdempotencyConflict,
    InvalidArgument,
    NotFound,
    OrbitError,
    PayloadTooLarge,
    PermissionDenied,
    RevisionConflict,
)
from tasks_app.limits import PLACEHOLDER_DELAY_MS, PLACEHOLDER_EXPIRES_IN_MS
from tasks_app.shared.messages import NO_SUCH_TASK
from tasks_app.shared.outbox import schedules
from tasks_app.shared.outbox.erasures import DUE_ERASURES, erase_due
from tasks_app.states import FINAL_STATES
from tasks_app.wire.strict_json import parse_document

_log = logging.getLogger("orbit_project.serving.outbox_commands")  # Operators may filter logs by this name.
COMMANDS_PER_ROUND: Final = 32
LONGEST_DELAY_SECONDS: Final = 60
# The key is free after these errors, and Orbit would refuse the original entry too.
_INVALID: Final = (InvalidArgument, PayloadTooLarge, NotFound, AlreadyExists, FailedPrecondition)
_PERMANENT: Final = (*_INVALID, PermissionDenied)


class Project(Protocol):
    """What delivery needs from the project's outbox."""

    def execute(self, statement: str, *values: Any) -> list[Any]: ...

    def timestamp(self, *, seconds: float = 0.0) -> Any: ...

    def quoted(self, column: str) -> str: ...

    def submit_one(self, principal: Principal, key: str, request: str, *, any_form: bool) -> Outcome: ...


class Command(NamedTuple):
    id: int
    reference: str
    entry_id: int | None
    action: str
    name: str
    payload: str
    attempts: int


class Commands:
    """The commands of one project's main `TASKS` alias."""

    def __init__(self, project: Project, principal: Callable[[], Principal]) -> None:
        self._project = project
        self._principal = principal

    def deliver_due(self) -> bool:
        """Deliver some of what is due, and return whether there was anything."""
        canceled = "'CANCELING', 'CANCELED', 'CANCEL_REFUSED'"
        is_unsent = f"e.state <> 'SENT' AND (e.state = 'PENDING' OR e.error_code NOT IN ({canceled}))"
        due = self._project.execute(
            f"SELECT * FROM (SELECT c.reference FROM {COMMAND_TABLE} c"
            " WHERE c.state = 'PENDING' AND c.destination = '' AND c.next_attempt_at <= %s"
            # Not NOT EXISTS: MariaDB can answer that by reading all entries first.
            f" AND (SELECT 1 FROM {ENTRY_TABLE} e WHERE e.id = c.entry_id AND {is_unsent}) IS NULL"
            f" ORDER BY c.next_attempt_at LIMIT {COMMANDS_PER_ROUND}) commands"
            # A row without a reference stands for erasures and changes of schedules. It saves a statement.
            f" UNION ALL SELECT NULL FROM (SELECT 1 {DUE_ERASURES} LIMIT 1) erasures",
            self._project.timestamp(),
            "",
            self._project.timestamp(),
        )
        for (reference,) in dict.fromkeys(due):
            if reference is None:
                self._change_schedules(self._principal())
                erase_due(self._project, "", partial(_has_ended, self._principal()))
            else:
                self._deliver_in_order(self._principal(), reference)
        return bool(due)

    def prune_refused(self, before: Any) -> None:
        expired = "state = 'REFUSED' AND destination = '' AND next_attempt_at < %s"
        self._project.execute(f"DELETE FROM {COMMAND_TABLE} WHERE {expired}", before)

    def _change_schedules(self, principal: Principal) -> None:
        for change in schedules.claim_due(self._project, ""):
            try:
                apply_change(principal, change)
            except _PERMANENT as error:
                _log.error("The change of the schedule %s was refused: %s: %s", change.name, error.code, error.message)
                schedules.record_refusal(self._project, change, error.code, error.message)
            except OrbitError as error:
                _log.warning("The schedule %s will be changed later: %s: %s", change.name, error.code, error.message)
            else:
                schedules.record_delivery(self._project, change)

    def _deliver_in_order(self, principal: Principal, reference: str) -> None:
        execute, pending = self._project.execute, "reference = %s AND state = 'PENDING' AND destination = ''"
        rows = execute(
            f"SELECT {', '.join(Command._fields)} FROM {COMMAND_TABLE} WHERE {pending} ORDER BY id", reference
        )
        for command in map(Command._make, rows):
            try:
                self._deliver(principal, command)
            except _PERMANENT as error:
                _log.error(
                    "The %s for the task %s was refused: %s: %s", command.action, reference, error.code, error.message
                )
                refused = "state = 'REFUSED', error_code = %s, error_message = %s, next_attempt_at = %s"
                refusal = (error.code, error.message, self._project.timestamp())
                execute(f"UPDATE {COMMAND_TABLE} SET {refused} WHERE id = %s", *refusal, command.id)
            except OrbitError as error:
                delay = max(min(2**command.attempts, LONGEST_DELAY_SECONDS), (error.retry_after_ms or 0) / 1000)
                later = "attempts = %s, next_attempt_at = %s, error_code = %s, error_message = %s"
                values = (command.attempts + 1, self._project.timestamp(seconds=delay), error.code, error.message)
                execute(f"UPDATE {COMMAND_TABLE} SET {later} WHERE {pending}", *values, reference)
                return
            else:
                execute(f"DELETE FROM {COMMAND_TABLE} WHERE id = %s", command.id)

    def _deliver(self, principal: Principal, command: Command) -> None:
        task_id = self._task_id(principal, command)
        if command.action == "SIGNAL":
            if task_id is None:
                raise NotFound("the task was canceled before it reached Orbit")
            _signal(principal, task_id, command.name, command.payload)
        elif task_id is not None:
            _cancel(principal, task_id, json.loads(command.payload))

    def _task_id(self, principal: Principal, command: Command) -> str | None:
        """The ID of the command's task, or None if the task was canceled and Orbit does not have it."""
        columns = f"{self._project.quoted('key')}, request, task_id, error_code, error_message"
        entries = self._project.execute(f"SELECT {columns} FROM {ENTRY_TABLE} WHERE id = %s", command.entry_id)
        if not entries:
            return _find_task(principal, command.reference)
        ((key, request, sent_as, error_code, error_message),) = entries
        if error_code == "CANCEL_REFUSED":
            raise PermissionDenied(error_message)
        if error_code != "CANCELING":
            return sent_as or None
        update = f"UPDATE {ENTRY_TABLE} SET {{}}, updated_at = %s WHERE id = %s AND error_code = 'CANCELING'"
        try:
            task_id = self._take_key(principal, key, request)
        except PermissionDenied as error:  # Another relay, with more permissions, may have sent the entry.
            refused = "error_code = 'CANCEL_REFUSED', error_message = %s"
            self._project.execute(update.format(refused), error.message, self._project.timestamp(), command.entry_id)
            raise
        if task_id is None:
            self._project.execute(update.format("error_code = 'CANCELED'"), self._project.timestamp(), command.entry_id)
        else:
            sent = "state = 'SENT', task_id = %s, error_code = '', error_message = ''"
            self._project.execute(update.format(sent), task_id, self._project.timestamp(), command.entry_id)
        return task_id

    def _take_key(self, principal: Principal, key: str, request: str) -> str | None:
        """Return the ID of the task that holds the key from now on, or None if Orbit cannot accept the entry."""
        try:
            outcome = self._project.submit_one(principal, key, _placeholder(request), any_form=False)
        except _INVALID:
            return None
        if isinstance(outcome, IdempotencyConflict):
            outcome = self._project.submit_one(principal, key, request, any_form=True)
        if isinstance(outcome, (*_INVALID, IdempotencyConflict)):
            return None
        if isinstance(outcome, OrbitError):
            raise outcome
        return outcome.receipt.task_id


def _placeholder(request: str) -> str:
    """The same task with a start window that no worker can meet."""
    nodes = parse_document(request).members()
    members = {name: node.raw for name, node in nodes.items() if name not in ("available_at", "debounce")}
    members |= {"delay_ms": str(PLACEHOLDER_DELAY_MS), "expires_in_ms": str(PLACEHOLDER_EXPIRES_IN_MS)}
    return "{" + ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items()) + "}"


def _has_ended(principal: Principal, task_id: str) -> bool:
    """A missing task may have been lost in a restore, and `orbit_recover` then needs its entry."""
    task = reads.find(principal, task_id)
    return task is not None and task.state in FINAL_STATES


def _find_task(principal: Principal, reference: str) -> str:
    task_id = reference if reads.find(principal, reference) else references.resolve(principal.namespace_id, reference)
    if task_id is None:
        raise NotFound(NO_SUCH_TASK)
    return task_id


def _signal(principal: Principal, task_id: str, name: str, payload: str) -> None:
    key = f"signal:{task_id}:{hashlib.sha256(name.encode()).hexdigest()}"
    try:
        signals.signal(principal, task_id, name, payload, key=key, actor=SYSTEM)
    except IdempotencyConflict:
        raise AlreadyExists(f"the signal {name!r} was already sent to this task with another payload") from None


def _cancel(principal: Principal, task_id: str, reason: str | None) -> None:
    cancel = children.cancel_family if children.is_flow(principal.namespace_id, task_id) else cancellation.cancel
    while True:
        revision = reads.get(principal, task_id).revision
        with suppress(RevisionConflict):  # it changed since it was read: read it again
            cancel(principal, task_id, revision=revision, reason=reason, actor=SYSTEM)
            return
