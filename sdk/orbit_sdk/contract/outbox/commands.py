"""Delivers the commands, which are idempotent. Those of one task go in order, and after the task's entry.

`IS_DELIVERABLE` holds a command back until its entry is sent or canceled. In a request, a command is a `Row` (from the
module `rows`), and the status of its answer decides what happens to it:

    DONE, REFUSED         It is deleted, or kept as refused. Only these two are *final*.
    LATER, UNANSWERED     It is postponed by a backoff. If Orbit did not answer because of an outage, it stays due.
    DEFERRED              It stays due, and moves to the end of its group.
    WAITING, UNFINISHED   It was not tried, or its tree is only partly canceled. It stays due, so nothing is written.

A group has no column of its own, and is recognized by the `next_attempt_at` that its commands share. A request takes
one *page* of due commands. A large group must not delay a later cancel or signal, so if the first page is full, a page
of later groups goes first.

The *cut group* is the one that continues beyond the page. Canceling one of its tasks could let another start before a
later page cancels it. So Orbit may *defer* such cancels, which are sent again at the end of their group.
"""

import json
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

from . import rows, statements, tree_cancels
from .orbit import Orbit
from .rows import BODY_BYTES_MAX, CANCEL_REFUSED, ROW_BYTES, Answer, Row, Status
from .statements import COMMAND_TABLE, id_list, with_storable_text
from .table import IS_DELIVERABLE, Entry, OutboxTable

CANCELS_MAX = 200  # the most commands in one request
COMMANDS_PER_ROUND = 32  # the most signals and schedule changes among them, because each takes its own transaction


class Command(NamedTuple):
    id: int
    reference: str
    entry_id: int | None
    action: str  # CANCEL, SIGNAL, SCHEDULE, or one from a later release
    name: str
    payload: str  # JSON: the signal's payload, the cancel's reason and scope, or the schedule's change
    attempts: int
    created_at: datetime

    def __str__(self) -> str:
        if self.action == "SCHEDULE":
            return f"change of the schedule {self.name}"
        what = f"signal {self.name!r}" if self.action == "SIGNAL" else self.action.lower()
        return f"{what} for the task {self.reference}"


class _Due(NamedTuple):
    """A task or a schedule that has commands to deliver."""

    reference: str
    group: datetime  # the `next_attempt_at` of its first due command
    is_deferred: bool  # Orbit has deferred its cancel once already.


class _Page(NamedTuple):
    references: list[_Due]  # in the order in which their commands became due
    cut_group: datetime | None


class _Item(NamedTuple):
    command: Command
    due: _Due
    row: Row
    is_of_tombstone: bool  # The command's entry was canceled in the outbox.


class _EntryState(NamedTuple):
    state: str
    task_id: str
    is_canceled: bool
    error_code: str
    error_message: str


class Commands:
    def __init__(self, table: OutboxTable, orbit: Orbit, send_tombstones: Callable[[Sequence[int]], None]) -> None:
        self._table = table
        self._orbit = orbit
        self._send_tombstones = send_tombstones
        self._statuses: Counter[str] = Counter()

    def deliver_due(self) -> Counter[str]:
        """Deliver up to two pages, and count the commands by `Status`. The relay paces its rounds by these counts."""
        self._statuses = Counter()
        for page in self._due_pages():
            if not self._orbit.is_unreachable:
                self._deliver(self._items_of(page))
        return self._statuses

    def reasons_of(self, entries: Sequence[Entry]) -> dict[int | None, str | None]:
        """Return the reason of each entry's first cancel, by the entry's ID."""
        pending = self._pending([entry.reference for entry in entries]).values()
        cancels = [command for commands in pending for command in commands if command.action == "CANCEL"]
        return {cancel.entry_id: tree_cancels.reason_in(cancel.payload) for cancel in reversed(cancels)}

    def _due_pages(self) -> list[_Page]:
        """Return the first page. If it is full, a later one that no single group fills goes before it."""
        first = self._page(after=None)
        large_group = first.cut_group
        while large_group is not None:
            later = self._page(after=large_group)
            is_filled_by_one_group = later.cut_group is not None and later.references[0].group == later.cut_group
            if not is_filled_by_one_group:
                return [later, first]
            large_group = later.cut_group
        return [first]

    def _page(self, *, after: datetime | None) -> _Page:
        # Without the index, MariaDB could return a group's commands in any order.
        source = f"{self._table.by_index('orbit_command_due', COMMAND_TABLE)} WHERE {IS_DELIVERABLE}"
        values = [self._table.destination, self._table.timestamp()]
        if after is not None:
            source += " AND next_attempt_at > %s"
            values.append(after)
        order = "next_attempt_at, is_deferred, id"
        rows = self._table.execute(
            f"SELECT {order}, reference FROM {source} ORDER BY {order} LIMIT {CANCELS_MAX}", *values
        )
        references: dict[str, _Due] = {}
        for group, is_deferred, _, reference in rows:
            references.setdefault(reference, _Due(reference, group, bool(is_deferred)))
        return _Page(list(references.values()), cut_group=rows[-1][0] if len(rows) == CANCELS_MAX else None)

    def _pending(self, references: Sequence[str]) -> dict[str, list[Command]]:
        if not references:
            return {}
        # The state is selected instead of filtered on, or stale statistics could make the database read every pending
        # command.
        columns = f"state = 'PENDING' AND destination = %s, {', '.join(Command._fields)}"
        markers = ", ".join(["%s"] * len(references))
        statement = f"SELECT {columns} FROM {COMMAND_TABLE} WHERE reference IN ({markers})"
        rows = self._table.execute(statement, self._table.destination, *references)
        by_reference = defaultdict(list)
        for command in sorted(Command._make(values) for is_pending, *values in rows if is_pending):
            by_reference[command.reference].append(command)
        return by_reference

    def _items_of(self, page: _Page) -> list[_Item]:
        """Return as much of a page as fits into a request. Record the answers that need no request."""
        pending = self._pending([due.reference for due in page.references])
        queued = [(command, due) for due in page.references for command in pending.get(due.reference, [])]
        entries = self._settled_entries({command.entry_id for command, _ in queued if command.entry_id})
        items: list[_Item] = []
        postponed: set[str] = set()
        cut_group, bytes_left, singles = page.cut_group, BODY_BYTES_MAX - ROW_BYTES, 0
        for command, due in queued:
            if command.reference in postponed:
                continue
            entry = entries.get(command.entry_id or 0)
            row = self._row_or_answer(command, entry)
            if isinstance(row, Answer):
                self._record([(command, row)])
                if not row.is_final:
                    postponed.add(command.reference)
                continue
            bytes_left -= row.size
            singles += command.action != "CANCEL"  # the commands that each take their own transaction
            if items and (bytes_left < 0 or singles > COMMANDS_PER_ROUND or len(items) == CANCELS_MAX):
                cut_group = due.group
                break
            items.append(_Item(command, due, row, entry is not None and entry.is_canceled))
        return [_with_defer(item) if item.due.group == cut_group else item for item in items]

    def _settled_entries(self, entry_ids: set[int]) -> dict[int, _EntryState]:
        """Send the tombstones of the canceled entries together, and then return the current state of every entry."""
        entries = self._read_entries(entry_ids)
        unsent = [entry_id for entry_id, entry in entries.items() if entry.state == "PENDING" and entry.is_canceled]
        if not unsent:
            return entries
        self._send_tombstones(sorted(unsent))
        return self._read_entries(entry_ids)

    def _read_entries(self, ids: set[int]) -> dict[int, _EntryState]:
        if not ids:
            return {}
        columns = "id, state, task_id, canceled_at IS NOT NULL, error_code, error_message"
        rows = self._table.execute(
            f"SELECT {columns} FROM {self._table.by_index('PRIMARY')} WHERE id IN ({id_list(ids)})"
        )
        return {entry_id: _EntryState._make(values) for entry_id, *values in rows}

    def _row_or_answer(self, command: Command, entry: _EntryState | None) -> Row | Answer:
        """Return the row to send, or the answer if that is certain without Orbit."""
        if entry is not None and entry.state != "SENT":
            return self._answer_without_task(command, entry)
        members = {"kind": command.action, "task_id": command.reference if entry is None else entry.task_id}
        if command.action == "SIGNAL":
            return Row({**members, "name": command.name}, payload=command.payload)
        if command.action == "SCHEDULE":
            return self._schedule_row(command)
        unknown = tree_cancels.unknown_part(command.payload) if command.action == "CANCEL" else command.action
        if unknown is not None:
            return Answer.of_error("INVALID_ARGUMENT", f"{unknown}: {rows.UNKNOWN_FIELD}")
        request = tree_cancels.request_of(command.reference, command.payload)
        return Row({**members, **{name: value for name, value in request._asdict().items() if value}})

    def _answer_without_task(self, command: Command, entry: _EntryState) -> Answer:
        """Answer a command whose entry was not sent, so that Orbit has no task to apply it to."""
        if entry.state == "PENDING":  # It is canceled, and `_settled_entries` has failed to send its tombstone.
            status = Status.UNANSWERED if self._orbit.is_unreachable else Status.LATER
            return Answer(status, code=entry.error_code, message=entry.error_message)
        if entry.error_code == CANCEL_REFUSED:
            return Answer.of_error("PERMISSION_DENIED", entry.error_message)
        if command.action == "CANCEL":
            return Answer(Status.DONE)
        return Answer.of_error("NOT_FOUND", "the task was canceled before it reached Orbit")

    def _schedule_row(self, command: Command) -> Row:
        change = json.loads(command.payload)
        change.pop("latest", None)  # A stored change can have this mark, which Orbit does not know.
        request = change.pop("request")
        members = {"kind": "SCHEDULE", "reference": command.reference, "name": command.name, "position": command.id}
        return Row({**change, **members, "written_at": self._table.microseconds(command.created_at)}, request)

    def _deliver(self, items: Sequence[_Item]) -> None:
        answers = self._answers(items)
        # An UNFINISHED cancel's large tree has used up the request's time. Each group gets its own request, so that it
        # is not delayed by another's tree. A single group has just had that request, and continues in the next round.
        unfinished = [item for item in items if answers[item.command].status == Status.UNFINISHED]
        groups = sorted({item.due.group for item in unfinished})
        for group in groups if len(groups) > 1 else []:
            answers |= self._answers([item for item in unfinished if item.due.group == group])
        self._record(list(answers.items()))

    def _answers(self, items: Sequence[_Item]) -> dict[Command, Answer]:
        answers = self._orbit.deliver(self._table.sender(), [item.row for item in items])
        by_command = {}
        for item, answer in zip(items, answers, strict=True):
            # The entry was canceled after this signal was written, so the refusal is no error of its sender.
            is_overtaken = item.is_of_tombstone and item.command.action == "SIGNAL"
            is_moot = is_overtaken and answer.code == "FAILED_PRECONDITION"
            by_command[item.command] = Answer(Status.DONE) if is_moot else answer
        return by_command

    def _record(self, answers: Sequence[tuple[Command, Answer]]) -> None:
        postponed: set[str] = set()
        for command, answer in answers:
            if answer.status == Status.REFUSED:
                self._refuse(command, answer)
            elif answer.status in (Status.LATER, Status.UNANSWERED) and command.reference not in postponed:
                self._postpone(command, answer)
                postponed.add(command.reference)
            # A WAITING command was not tried, so it is not counted, unless `_postpone` moved it with an earlier one.
            if answer.status != Status.WAITING:
                self._statuses[answer.status] += 1
            elif command.reference in postponed:
                self._statuses[Status.LATER] += 1
        delivered = [command.id for command, answer in answers if answer.status == Status.DONE]
        if delivered:
            statements.delete(self._table.connection, delivered, COMMAND_TABLE)
        # The signals behind a deferred cancel move with it.
        references = {command.reference for command, answer in answers if answer.status == Status.DEFERRED}
        deferred = [
            command.id for command, answer in answers if command.reference in references and not answer.is_final
        ]
        if deferred:
            table = self._table.by_index("PRIMARY", COMMAND_TABLE)
            self._table.execute(f"UPDATE {table} SET is_deferred = TRUE WHERE id IN ({id_list(deferred)})")

    def _refuse(self, command: Command, answer: Answer) -> None:
        """Refuse a command for good. Its `next_attempt_at` then records when."""
        self._orbit.log(logging.ERROR, f"Orbit refused the {command}: {answer.code}: {answer.message}")
        self._update({"state": "REFUSED", "next_attempt_at": self._table.timestamp()}, answer, "id = %s", command.id)

    def _postpone(self, command: Command, answer: Answer) -> None:
        """Postpone all pending commands with this one's reference, so that they keep their order."""
        if answer.code == rows.TOO_OLD or command.action == "SCHEDULE":
            self._orbit.log(logging.WARNING, f"The {command} has to wait: {answer.message}")
        changes: dict[str, object] = {"attempts": command.attempts + 1}
        seconds = self._orbit.backoff_seconds(answer, command.attempts + 1)
        if seconds is not None:
            changes |= {"next_attempt_at": self._table.timestamp(seconds=seconds), "is_deferred": False}
        condition = "reference = %s AND state = 'PENDING' AND destination = %s"
        self._update(changes, answer, condition, command.reference, self._table.destination)

    def _update(self, changes: Mapping[str, object], error: Answer, condition: str, *values: object) -> None:
        changes = {**changes, "error_code": error.code[:64], "error_message": error.message}
        statement = f"UPDATE {COMMAND_TABLE} SET {', '.join(f'{name} = %s' for name in changes)} WHERE {condition}"
        with_storable_text(self._table.execute, statement, *changes.values(), *values)


def _with_defer(item: _Item) -> _Item:
    if item.command.action != "CANCEL" or item.due.is_deferred:
        return item
    return item._replace(row=Row({**item.row.members, "defer": True}))
