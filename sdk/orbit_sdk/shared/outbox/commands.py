"""Delivers the cancels and signals that are stored next to the outbox.

The commands of one task are delivered in the order in which they were written, after the task's entry. Each is
idempotent, so several relays can deliver the same one.

A cancel stops relays from sending an unsent entry. But a relay's request with that entry may be in flight, or have been
accepted without a response. To decide that race, the relay submits a placeholder under the entry's idempotency key: the
same task, with a start window that no worker can meet. If Orbit accepts it, the key is taken and the original can
never be accepted. If it conflicts, Orbit has the original. Either way there is now one task to cancel.

A canceled, unsent entry has the state REFUSED, and its `error_code` shows how far this has come:

- CANCELING: no placeholder has taken the key yet. Once the key is known to have a task, the entry becomes SENT.
- CANCELED: Orbit does not have the task, and will not get it.
- CANCEL_REFUSED: the relay was not permitted to submit the placeholder, so Orbit may have the task.
"""

from abc import ABC, abstractmethod
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

from . import too_old
from .characters import with_storable_text
from .erasures import Database
from .table import COMMAND_TABLE, ENTRY_TABLE, Timestamp
from .tree_cancels import CancelRequest, request_of, unknown_part

COMMANDS_PER_ROUND = 32  # limits the commands that a round delivers one by one
CANCELS_MAX = 200  # the most cancels that are delivered in one request
# The condition for an entry that was canceled unsent, and whose key no placeholder has taken yet.
IS_CANCELING = "state = 'REFUSED' AND error_code = 'CANCELING'"
_PENDING = "reference = %s AND state = 'PENDING' AND destination = %s"

TaskT = TypeVar("TaskT")


class Command(NamedTuple):
    """A row of the command table: a cancel or a signal for the task with this `reference`."""

    id: int
    reference: str
    entry_id: int | None  # the task's outbox entry, if it has one
    action: str  # CANCEL or SIGNAL, unless a later release has written the row
    name: str  # the signal's name
    payload: str  # JSON: the signal's payload, or the cancel's reason and scope
    attempts: int

    @property
    def unknown_part(self) -> str | None:
        """The action, or the part of a cancel's payload, that only a later release knows. None if all is known."""
        if self.action == "CANCEL":
            return unknown_part(self.payload)
        return None if self.action == "SIGNAL" else self.action

    @property
    def is_known_cancel(self) -> bool:
        """Whether this is a cancel in a form that this release can deliver."""
        return self.action == "CANCEL" and self.unknown_part is None


class Delivery(ABC, Generic[TaskT]):
    """Delivers single commands of one database and destination.

    Each relay's subclass supplies the calls to Orbit and the classes of their errors. `TaskT` is what its cancel
    returns.
    """

    key_conflict: ClassVar[type[Exception]]  # Orbit's error if another request has used the idempotency key
    # The errors for a placeholder which show that the key is free, and that Orbit would refuse the original too.
    unacceptable: ClassVar[tuple[type[Exception], ...]]
    permission_denied: ClassVar[Any]  # an exception class whose instances have a `message`

    def __init__(self, database: Database, destination: str) -> None:
        self._database = database
        self._destination = destination

    def pending(self, reference: str) -> list[Command]:
        """Read a task's pending commands, oldest first."""
        statement = f"SELECT {', '.join(Command._fields)} FROM {COMMAND_TABLE} WHERE {_PENDING} ORDER BY id"
        return [Command._make(row) for row in self._database.execute(statement, reference, self._destination)]

    def send(self, command: Command) -> TaskT | None:
        """Deliver one command and delete it. For a cancel, return what `_cancel` does. Raises Orbit's errors."""
        if command.unknown_part is not None:
            raise self._unknown_field(command.unknown_part)
        task_id = self._task_id(command)
        task = None
        if command.action == "SIGNAL":
            if task_id is None:
                raise self._not_found("the task was canceled before it reached Orbit")
            self._signal(task_id, command.name, command.payload)
        elif task_id is not None:
            task = self._cancel(task_id, request_of(command.reference, command.payload))
        record_delivery(self._database, command.id)
        return task

    def needs_upgrade(self, error: Exception) -> bool:
        """Return whether the cause of an error is that this relay or the server is too old."""
        return too_old.is_too_old(*self._describe(error))

    def postpone(self, command: Command, seconds: float | None, code: str, message: str) -> None:
        """Record a failure in all pending commands of this command's task, and make them due in `seconds`.

        They are postponed together to keep their order. If `seconds` is None, their due times do not change.
        """
        due_at = None if seconds is None else self._database.timestamp(seconds=seconds)
        later = "attempts = %s, next_attempt_at = COALESCE(%s, next_attempt_at), error_code = %s, error_message = %s"
        # The column `error_code` has room for 64 characters.
        values = (command.attempts + 1, due_at, code[:64], message, command.reference, self._destination)
        with_storable_text(self._database.execute, f"UPDATE {COMMAND_TABLE} SET {later} WHERE {_PENDING}", *values)

    def _task_id(self, command: Command) -> str | None:
        """Return Orbit's ID of the command's task, or None if the task was canceled and Orbit does not have it.

        If the task's entry was canceled unsent, this submits the placeholder and records the outcome in the entry.
        """
        # MySQL reserves the word `key`, except in a qualified name.
        statement = f"SELECT e.key, request, task_id, error_code, error_message FROM {ENTRY_TABLE} e WHERE id = %s"
        rows = self._database.execute(statement, command.entry_id) if command.entry_id else []
        if not rows:  # The task has no entry, so only Orbit knows its ID.
            return self._find_task(command.reference)
        ((key, request, sent_as, error_code, error_message),) = rows  # `sent_as` is the task's ID, or empty if unsent.
        if error_code == "CANCEL_REFUSED":
            raise self._denied(error_message)
        if error_code != "CANCELING":  # The entry was sent, or it is CANCELED and has no task.
            return sent_as or None
        try:
            task_id = self._take_key(key, request)
        except self.permission_denied as error:  # Another relay, with more permissions, may have sent the entry.
            self._end_canceling(command, error_code="CANCEL_REFUSED", error_message=error.message)
            raise
        if task_id is None:
            self._end_canceling(command, error_code="CANCELED")
        else:
            self._end_canceling(command, state="SENT", task_id=task_id, error_code="", error_message="")
        return task_id

    def _take_key(self, key: str, request: str) -> str | None:
        """Submit a placeholder. Return the ID of the task that now has the key, or None if Orbit cannot accept one."""
        try:
            return self._submit_placeholder(key, request)
        except self.key_conflict:
            return self._holder(key, request)
        except self.unacceptable as error:
            if self.needs_upgrade(error):  # A newer relay or server may have accepted the entry.
                raise
            return None

    def _end_canceling(self, command: Command, **changes: str) -> None:
        """Apply the changes to the command's entry, if it is still being canceled."""
        columns = ", ".join(f"{column} = %s" for column in (*changes, "updated_at"))
        values = (*changes.values(), self._database.timestamp(), command.entry_id)
        statement = f"UPDATE {ENTRY_TABLE} SET {columns} WHERE id = %s AND {IS_CANCELING}"
        with_storable_text(self._database.execute, statement, *values)

    @abstractmethod
    def _submit_placeholder(self, key: str, request: str) -> str:
        """Submit the placeholder for an entry's request under its idempotency key, and return the task's ID."""

    @abstractmethod
    def _holder(self, key: str, request: str) -> str | None:
        """Return the ID of the task that has the idempotency key, after a placeholder has conflicted with it.

        Return None if that task is not the call in `request`, but another call with the same key. This creates no task.
        """

    @abstractmethod
    def _find_task(self, reference: str) -> str:
        """Ask Orbit for the ID of the task with this reference, which has no entry in the outbox."""

    @abstractmethod
    def _signal(self, task_id: str, name: str, payload: str) -> None: ...

    @abstractmethod
    def _cancel(self, task_id: str, request: CancelRequest) -> TaskT: ...

    @abstractmethod
    def _describe(self, error: Any) -> tuple[str, str]:
        """Return the code and the message of a permanent error."""

    @abstractmethod
    def _unknown_field(self, name: str) -> Exception:
        """Return the error for a command with a part that this release does not know."""

    @abstractmethod
    def _not_found(self, message: str) -> Exception: ...

    @abstractmethod
    def _denied(self, message: str) -> Exception: ...


def record_delivery(database: Database, command_id: int) -> None:
    """Delete a command that has been delivered."""
    database.execute(f"DELETE FROM {COMMAND_TABLE} WHERE id = %s", command_id)


def record_refusal(database: Database, command_id: int, code: str, message: str) -> None:
    """Mark a command as refused for good. Its `next_attempt_at` then records when that happened."""
    assignments = "state = 'REFUSED', error_code = %s, error_message = %s, next_attempt_at = %s"
    values = (code, message, database.timestamp(), command_id)
    with_storable_text(database.execute, f"UPDATE {COMMAND_TABLE} SET {assignments} WHERE id = %s", *values)


def prune_refused(database: Database, destination: str, before: Timestamp) -> None:
    """Delete the commands that were refused before a moment."""
    condition = "state = 'REFUSED' AND destination = %s AND next_attempt_at < %s"
    database.execute(f"DELETE FROM {COMMAND_TABLE} WHERE {condition}", destination, before)
