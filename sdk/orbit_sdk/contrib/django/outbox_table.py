"""Runs the statements that the relay needs for every batch.

They are plain SQL, because building them with the ORM takes several times longer than running them.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from django.db import connections
from django.utils import timezone

_ENTRIES = "orbit_outbox_outboxentry"
_PENDING_AND_DUE = "state = 'PENDING' AND destination = %s AND next_attempt_at <= %s"
_COMMANDS = f"FROM orbit_outbox_outboxcommand c WHERE {_PENDING_AND_DUE}"
# Signals for an entry that Orbit refused wait until it is sent again.
_ENTRY_IS_DECIDED = (
    f"NOT EXISTS (SELECT 1 FROM {_ENTRIES} e WHERE e.id = c.entry_id AND e.state <> 'SENT'"
    " AND (e.state = 'PENDING' OR e.error_code NOT IN ('CANCELING', 'CANCELED', 'CANCEL_REFUSED')))"
)

Changes = dict[str, Any]  # the new values of one entry, by column


class DueEntry(NamedTuple):
    id: int
    key: str
    request: str
    attempts: int


class Work(NamedTuple):
    """What is due. `has_commands` includes those that wait for their entry, and `can_deliver` does not."""

    has_entries: bool
    has_commands: bool
    can_deliver: bool


class OutboxTable:
    """The entries and commands of one database and destination."""

    def __init__(self, using: str, destination: str) -> None:
        self._using = using
        self._destination = destination

    def find_work(self) -> Work:
        """Takes one statement, which is all that polling an idle outbox costs."""
        sources = (f"FROM {_ENTRIES} WHERE {_PENDING_AND_DUE}", _COMMANDS, f"{_COMMANDS} AND {_ENTRY_IS_DECIDED}")
        tests = ", ".join(f"EXISTS(SELECT 1 {source} LIMIT 1)" for source in sources)
        (found,) = self._rows(f"SELECT {tests}", self._due_now() * len(sources))
        return Work(*map(bool, found))

    def due_entries(self, order: tuple[str, ...], limit: int) -> list[DueEntry]:
        """The first due entries. `order` is written as for `order_by()`."""
        columns = ", ".join(map(connections[self._using].ops.quote_name, DueEntry._fields))
        ordering = ", ".join(f"{name[1:]} DESC" if name.startswith("-") else name for name in order)
        statement = f"SELECT {columns} FROM {_ENTRIES} WHERE {_PENDING_AND_DUE} ORDER BY {ordering} LIMIT {limit:d}"
        return [DueEntry._make(row) for row in self._rows(statement, self._due_now())]

    def references_with_commands(self, limit: int) -> list[str]:
        """The tasks of the first commands that can be delivered now."""
        statement = f"SELECT reference {_COMMANDS} AND {_ENTRY_IS_DECIDED} ORDER BY next_attempt_at LIMIT {limit:d}"
        return list(dict.fromkeys(reference for (reference,) in self._rows(statement, self._due_now())))

    def update_pending(self, changes: Mapping[int, Changes]) -> None:
        """Apply the changes, by entry ID, in one statement. An entry that is no longer PENDING stays as it is.

        The statement skips locked entries: waiting for one while it holds the others could deadlock with a transaction
        of the project that cancels several tasks. Those entries are then updated one by one.
        """
        if not changes or self._update(changes) == len(changes) or len(changes) == 1:
            return
        states = self._rows(f"SELECT id, state FROM {_ENTRIES} WHERE id IN ({_id_list(changes)})", [])
        for entry_id, state in states:
            if state == "PENDING":
                self._update({entry_id: changes[entry_id]})

    def moment(self, value: Any) -> Any:
        """A datetime as a parameter of a statement."""
        return connections[self._using].ops.adapt_datetimefield_value(value)

    def _update(self, changes: Mapping[int, Changes]) -> int:
        connection = connections[self._using]
        assignments, values = _assignments(changes)
        # With the index on `state`, MySQL would also wait for entries that the project has not committed yet.
        table = f"{_ENTRIES} FORCE INDEX (PRIMARY)" if connection.vendor == "mysql" else _ENTRIES
        pending = f"id IN ({_id_list(changes)}) AND state = 'PENDING'"
        unlocked = f"SELECT id AS unlocked_id FROM {table} WHERE {pending} LIMIT {len(changes)} FOR UPDATE SKIP LOCKED"
        if len(changes) == 1 or not connection.features.has_select_for_update_skip_locked:
            statement = f"UPDATE {table} SET {assignments} WHERE {pending}"
        elif connection.vendor == "mysql":
            statement = f"UPDATE ({unlocked}) unlocked STRAIGHT_JOIN {table} ON id = unlocked_id SET {assignments}"
        else:
            statement = f"UPDATE {table} SET {assignments} WHERE id IN ({unlocked})"
        with connection.cursor() as cursor:
            cursor.execute(statement, values)
            return int(cursor.rowcount)

    def _due_now(self) -> list[Any]:
        return [self._destination, self.moment(timezone.now())]

    def _rows(self, statement: str, values: list[Any]) -> list[Any]:
        with connections[self._using].cursor() as cursor:
            cursor.execute(statement, values)
            return list(cursor.fetchall())


def _assignments(changes: Mapping[int, Changes]) -> tuple[str, list[Any]]:
    """The SET clause and its parameters. A column whose value differs between the entries gets a CASE."""
    clauses: list[str] = []
    parameters: list[Any] = []
    for column in dict.fromkeys(column for change in changes.values() for column in change):
        values = {entry_id: change[column] for entry_id, change in changes.items() if column in change}
        distinct = set(values.values())
        if len(values) == len(changes) and len(distinct) == 1:
            clauses.append(f"{column} = %s")
            parameters += distinct
        else:
            cases = " ".join(f"WHEN {entry_id:d} THEN %s" for entry_id in values)
            clauses.append(f"{column} = CASE id {cases} ELSE {column} END")
            parameters += values.values()
    return ", ".join(clauses), parameters


def _id_list(changes: Mapping[int, Changes]) -> str:
    return ", ".join(f"{entry_id:d}" for entry_id in changes)
