"""Delivers the *commands* that a Django project stores next to its outbox: cancels, signals and changes of schedules.

`relay.py` calls `Commands.deliver_due` in each round. The rules are in `tasks_app.shared.outbox`, because the SDK's
relay follows them too. That relay reaches Orbit over HTTP, whereas this module calls the domain directly.

The table of commands also has *erasures*. Each asks for an entry's arguments to be erased once its task has ended.

A command that fails is normally refused for good, or retried if the error is temporary. If this server is only too old
to understand the command (`too_old`), the command is retried too, because an upgrade will end the error.
"""

import hashlib
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_project.serving.outboxes.forms import placeholder_of
from orbit_project.serving.outboxes.schedules import apply_change
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tasks.controls.relayed_cancels import cancel_for_relay, cancel_of
from tasks_app.domain.tasks.queries import reads
from tasks_app.domain.tasks.records import references
from tasks_app.domain.tasks.submission.outbox_requests import submission_of
from tasks_app.domain.tasks.submission.submission import Accepted, Outcome, accept_some
from tasks_app.domain.tasks.workflows import signals
from tasks_app.domain.tasks.workflows.trees import cancel_task
from tasks_app.domain.tenants.applications import queues_by_name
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
)
from tasks_app.shared.messages import NO_SUCH_TASK
from tasks_app.shared.outbox import commands, schedules, too_old
from tasks_app.shared.outbox.bulk_cancels import CancelAnswer, RoundDelivery
from tasks_app.shared.outbox.commands import Command
from tasks_app.shared.outbox.due_commands import IS_DUE
from tasks_app.shared.outbox.erasures import DUE_ERASURES, Database, erase_due
from tasks_app.shared.outbox.table import COMMAND_TABLE
from tasks_app.shared.outbox.tree_cancels import CancelRequest
from tasks_app.states import FINAL_STATES

_log = logging.getLogger("orbit_project.serving.outbox_commands")  # Operators may filter logs by this name.
LONGEST_DELAY_SECONDS: Final = 60
_MAIN_DESTINATION: Final = ""  # the value of the column `destination` for the project's main `TASKS` alias
# `_INVALID` has the errors in the request itself. `_PERMANENT` has all errors that a retry would not fix.
_INVALID: Final = (InvalidArgument, PayloadTooLarge, NotFound, AlreadyExists, FailedPrecondition)
_PERMANENT: Final = (*_INVALID, PermissionDenied)


class Project(Database, Protocol):
    """What delivery needs from the project's outbox."""

    @property
    def connection(self) -> BaseDatabaseWrapper: ...

    def submit_one(self, principal: Principal, key: str, request: str, *, any_form: bool) -> Outcome: ...


class Commands:
    """The commands of one project's main `TASKS` alias."""

    def __init__(self, project: Project, principal: Callable[[], Principal]) -> None:
        self._project = project
        self._principal = principal

    def deliver_due(self) -> bool:
        """Deliver some of what is due, and return whether there was anything."""
        has_cancels_or_signals, has_erasures_or_changes = self._find_due()
        if has_cancels_or_signals:
            _Delivery(self._project, self._principal()).deliver_round()
        if has_erasures_or_changes:
            self._change_schedules(self._principal())
            erase_due(self._project, _MAIN_DESTINATION, partial(_has_ended, self._principal()))
        return has_cancels_or_signals or has_erasures_or_changes

    def _find_due(self) -> tuple[bool, bool]:
        """Return whether a cancel or signal is due, and whether an erasure or a change of a schedule is.

        One statement answers both questions, with the row (1,) for the first and the row (NULL,) for the second.
        """
        # Changes of schedules wait in the same state as erasures, so `DUE_ERASURES` finds both.
        erasures = f"SELECT NULL FROM (SELECT 1 {DUE_ERASURES} LIMIT 1) erasures"
        first_command = f"SELECT 1 FROM {COMMAND_TABLE} WHERE {IS_DUE} ORDER BY next_attempt_at LIMIT 1"
        statement = f"SELECT * FROM ({first_command}) commands UNION ALL {erasures}"
        now = self._project.timestamp()
        rows = self._project.execute(statement, _MAIN_DESTINATION, now, _MAIN_DESTINATION, now)
        return (1,) in rows, (None,) in rows

    def _change_schedules(self, principal: Principal) -> None:
        """Apply the due changes of schedules. One that fails for a temporary reason is tried again later."""
        for change in schedules.claim_due(self._project, _MAIN_DESTINATION):
            try:
                apply_change(principal, change)
            except OrbitError as error:
                refusal = error.code, error.message
                if too_old.is_too_old(*refusal):
                    _log.warning("The schedule %s has to wait: %s", change.name, too_old.explanation(error.message))
                elif isinstance(error, _PERMANENT):
                    _log.error("The change of the schedule %s was refused: %s: %s", change.name, *refusal)
                    commands.record_refusal(self._project, change.id, *refusal)
                else:
                    _log.warning("The schedule %s will be changed later: %s: %s", change.name, *refusal)
            else:
                commands.record_delivery(self._project, change.id)


class _Delivery(RoundDelivery[None]):
    """Delivers one round of cancels and signals by calling the domain.

    `RoundDelivery.deliver_round` has the rules, which the SDK's relay shares, and calls the methods here. It recognizes
    errors by the class attributes, because the server and the SDK have different exception classes.

    It first tries a round's cancels together, and then delivers the remaining commands one by one. A cancel of an entry
    that is still unsent needs a *placeholder*, a task that cannot start. The placeholder takes the entry's idempotency
    key, so that Orbit refuses the entry if a stalled relay still sends it.
    """

    key_conflict = IdempotencyConflict
    unacceptable = _INVALID
    permission_denied = PermissionDenied
    orbit_error = OrbitError
    permanent_errors = _PERMANENT

    def __init__(self, project: Project, principal: Principal) -> None:
        super().__init__(project, lambda: project.connection, destination=_MAIN_DESTINATION)
        self._project = project
        self._principal = principal

    def _submit_placeholders(self, requests: Mapping[str, str]) -> dict[str, str]:
        """Submit a placeholder for each request, given by idempotency key. Return the accepted ones' IDs by key."""
        principal = self._principal
        queue_ids = queues_by_name(principal.namespace_id)
        try:
            submissions = [
                submission_of(principal, queue_ids, key, placeholder_of(request)) for key, request in requests.items()
            ]
            # `accept_some` handles only as many submissions as fit into one transaction.
            outcomes = zip(requests, accept_some(principal, submissions), strict=False)
        except OrbitError as error:
            _log.debug("Placeholders are submitted one by one: %s", error.message)
            return {}
        return {key: outcome.receipt.task_id for key, outcome in outcomes if isinstance(outcome, Accepted)}

    def _cancel_together(self, requests: Mapping[str, CancelRequest]) -> dict[str, CancelAnswer]:
        """Apply the cancels, given by task ID, in one call. Return an answer for each task that was handled."""
        try:
            return cancel_for_relay(self._principal, requests, SYSTEM)
        except OrbitError as error:
            _log.debug("Cancels are delivered one by one: %s", error.message)
            return {}

    def _describe(self, error: OrbitError) -> tuple[str, str]:
        return error.code, error.message

    def _log_refusal(self, command: Command, code: str, message: str) -> None:
        _log.error("The %s for the task %s was refused: %s: %s", command.action, command.reference, code, message)

    def _back_off(self, command: Command, error: OrbitError) -> None:
        """Postpone a command after a temporary error."""
        delay = max(min(2**command.attempts, LONGEST_DELAY_SECONDS), (error.retry_after_ms or 0) / 1000)
        code, message = error.code, error.message
        if self.needs_upgrade(error):
            code, message = too_old.CODE, too_old.explanation(message)
            _log.warning("The %s for the task %s has to wait: %s", command.action, command.reference, message)
        self.postpone(command, delay, code, message)

    def _submit_placeholder(self, key: str, request: str) -> str:
        return _accepted_id(self._project.submit_one(self._principal, key, placeholder_of(request), any_form=False))

    def _holder(self, key: str, request: str) -> str | None:
        """Return the ID of the task that has the idempotency key, or None if that task is a different call.

        This is called when a placeholder could not take the key, so the canceled entry may have been accepted after
        all. Submitting the entry's request again shows that, and creates no task, because the key is taken. With
        `any_form`, a request that only encodes the same call differently is no conflict.
        """
        outcome = self._project.submit_one(self._principal, key, request, any_form=True)
        return None if isinstance(outcome, (*_INVALID, IdempotencyConflict)) else _accepted_id(outcome)

    def _find_task(self, reference: str) -> str:
        """Return the ID of the task that `reference` names. It may be the task's reference or its ID."""
        task_with_this_id = reads.find(self._principal, reference)
        task_id = reference if task_with_this_id else references.resolve(self._principal.namespace_id, reference)
        if task_id is None:
            raise NotFound(NO_SUCH_TASK)
        return task_id

    def _signal(self, task_id: str, name: str, payload: str) -> None:
        """Send a signal. Its idempotency key depends only on the task and the name, so a repeat changes nothing."""
        key = f"signal:{task_id}:{hashlib.sha256(name.encode()).hexdigest()}"
        try:
            signals.signal(self._principal, task_id, name, payload, key=key, actor=SYSTEM)
        except IdempotencyConflict:
            raise AlreadyExists(f"the signal {name!r} was already sent to this task with another payload") from None

    def _cancel(self, task_id: str, request: CancelRequest) -> None:
        cancel_task(self._principal, task_id, cancel_of(request, SYSTEM))

    # The base class raises errors of the server's own classes through these three methods.

    def _unknown_field(self, name: str) -> Exception:
        return InvalidArgument.field(name, too_old.UNKNOWN_FIELD)

    def _not_found(self, message: str) -> Exception:
        return NotFound(message)

    def _denied(self, message: str) -> Exception:
        return PermissionDenied(message)


def _accepted_id(outcome: Outcome) -> str:
    if isinstance(outcome, OrbitError):
        raise outcome
    return outcome.receipt.task_id


def _has_ended(principal: Principal, task_id: str) -> bool:
    """Whether the task exists and is in a final state, so that its entry's arguments may be erased.

    A missing task may have been lost in a restore, and `orbit_recover` then needs its entry.
    """
    task = reads.find(principal, task_id)
    return task is not None and task.state in FINAL_STATES
