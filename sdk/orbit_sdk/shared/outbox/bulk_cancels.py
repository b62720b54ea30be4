"""Delivers the stored cancels of many tasks together, by the rules in `commands`.

It handles the usual cases. Whatever it leaves, for any reason, is delivered one by one, which finds the exact error.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from . import statements
from .commands import COMMANDS_PER_ROUND, IS_CANCELING, Command, record_refusal
from .erasures import Database
from .table import COMMAND_TABLE, ENTRY_TABLE
from .tree_cancels import is_tree

PLACEHOLDERS_MAX = 32  # in one request
TOO_LATE = "FAILED_PRECONDITION"


class Result(NamedTuple):
    sent: list[Command]
    refused: dict[Command, str]  # with Orbit's message; the code is TOO_LATE
    left: list[str]  # the references to deliver one by one in this round


class BulkCancels(ABC):
    """The cancels of one database and destination. `connection` is Django's connection to `database`."""

    def __init__(self, database: Database, connection: Any, destination: str) -> None:
        self._database = database
        self._connection = connection
        self._destination = destination

    def send(self, references: Sequence[str]) -> Result:
        """Deliver the plain cancels that precede any other command, because references can share a unique task."""
        cancels = self._cancels(references) if len(references) > 1 else []
        sent, refused = [], {}
        for command, refusal in self._outcomes(cancels):
            if refusal is None:
                sent.append(command)
            else:
                refused[command] = refusal
                record_refusal(self._database, command.id, TOO_LATE, refusal)
        if sent:
            statements.delete(self._connection, [command.id for command in sent], COMMAND_TABLE)
        handled = {command.reference for command in (*sent, *refused)}
        return Result(sent, refused, [one for one in references if one not in handled][:COMMANDS_PER_ROUND])

    def _cancels(self, references: Sequence[str]) -> list[Command]:
        # With the state as a condition, stale statistics would make this read every pending command.
        columns, listed = ", ".join(Command._fields), ", ".join(["%s"] * len(references))
        is_pending = "state = 'PENDING' AND destination = %s"
        statement = f"SELECT {is_pending}, {columns} FROM {COMMAND_TABLE} WHERE reference IN ({listed})"
        rows = self._database.execute(statement, self._destination, *references)
        pending = sorted(Command._make(row[1:]) for row in rows if row[0])
        one_by_one = {one.reference for one in pending if one.action != "CANCEL" or is_tree(one.payload)}
        first = set(takewhile(lambda reference: reference not in one_by_one, references))
        return [command for command in pending if command.reference in first]

    def _outcomes(self, cancels: Sequence[Command]) -> Iterator[tuple[Command, str | None]]:
        sent_as = self._task_ids({command.entry_id for command in cancels if command.entry_id})
        by_task: dict[str, list[Command]] = defaultdict(list)
        for command in cancels:
            if task_id := sent_as.get(command.entry_id or 0, command.reference):
                by_task[task_id].append(command)
        if by_task:
            for task_id, refusal in self._cancel({task_id: own[0].payload for task_id, own in by_task.items()}).items():
                yield from ((command, refusal) for command in by_task[task_id])

    def _task_ids(self, entry_ids: set[int]) -> dict[int, str]:
        """By entry, the ID of its task or placeholder, or an empty string."""
        rows = self._entries(f"task_id, {IS_CANCELING}", sorted(entry_ids)) if entry_ids else []
        unsent = [entry_id for entry_id, _, is_canceling in rows if is_canceling]
        return {entry_id: task_id for entry_id, task_id, _ in rows} | self._take_keys(unsent)

    def _take_keys(self, entry_ids: Sequence[int]) -> dict[int, str]:
        taken: dict[int, str] = {}
        for start in range(0, len(entry_ids), PLACEHOLDERS_MAX):
            rows = self._entries(f"{ENTRY_TABLE}.key, request", entry_ids[start : start + PLACEHOLDERS_MAX])
            accepted = self._submit_placeholders({key: request for _, key, request in rows}) if rows else {}
            if not accepted:  # The queue may be full, or Orbit unavailable.
                break
            taken |= {entry_id: accepted[key] for entry_id, key, _ in rows if key in accepted}
        sent = {"state": "SENT", "error_code": "", "error_message": "", "updated_at": self._database.timestamp()}
        changes = {entry_id: {**sent, "task_id": task_id} for entry_id, task_id in taken.items()}
        statements.update_where(self._connection, changes, IS_CANCELING)
        return taken

    def _entries(self, columns: str, ids: Sequence[int]) -> list[Any]:
        table = statements.by_index(self._connection, "PRIMARY")
        return self._database.execute(f"SELECT id, {columns} FROM {table} WHERE id IN ({statements.id_list(ids)})")

    @abstractmethod
    def _submit_placeholders(self, requests: Mapping[str, str]) -> dict[str, str]:
        """Take the original requests by key. Return the task IDs of the accepted placeholders, also by key."""

    @abstractmethod
    def _cancel(self, payloads: Mapping[str, str]) -> dict[str, str | None]:
        """Take the commands' payloads by task ID. For each task that Orbit handled, return its refusal or None."""
