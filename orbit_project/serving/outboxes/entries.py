"""Gives the outbox's shared rules access to a project's table of entries, for the relay inside a server.

The rules in `tasks_app.shared.outbox` choose which entries a batch sends: they take turns among fairness keys, pick one
entry of each debounce group, and keep sequences in order. They read and write the table only through a `Table`, and
`EntryTable` is the server's.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple, Protocol

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.shared.outbox import statements
from tasks_app.shared.outbox.cancels import behind_cancels_statement
from tasks_app.shared.outbox.statements import Changes
from tasks_app.shared.outbox.table import BurstEntry, Table, Timestamp

KEY_INDEX: Final = "orbit_outbox_by_key"
_MAIN_DESTINATION: Final = ""  # the value of the column `destination` for the project's main `TASKS` alias


class Entry(NamedTuple):
    """The columns of an entry that the relay needs."""

    id: int
    key: str  # the idempotency key
    request: str  # the submission, as JSON
    attempts: int  # at sending it
    created_at: datetime  # in UTC, but naive
    burst: str | None  # identifies its debounce group
    traceparent: str | None
    fairness_hash: int  # identifies its queue and fairness key


class Database(Protocol):
    """The project's database. `relay.Outbox` implements this.

    `timestamp` returns the time `seconds` from now as an SQL parameter, and `by_index` returns the table's name with a
    hint to use the index `name`.
    """

    @property
    def connection(self) -> BaseDatabaseWrapper: ...

    def execute(self, statement: str, *values: Any) -> list[Any]: ...

    def timestamp(self, *, seconds: float = 0.0) -> Timestamp: ...

    def quoted(self, column: str) -> str: ...

    def by_index(self, name: str) -> str: ...


class EntryTable(Table[Entry]):
    """The entries of the project's main `TASKS` alias."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def still_pending(self, ids: Sequence[int]) -> list[Entry]:
        """Read the entries with these IDs, and leave out any that are no longer pending."""
        if not ids:
            return []
        columns = ", ".join(map(self._database.quoted, Entry._fields))
        table = self._database.by_index("PRIMARY")
        placeholders = ", ".join(["%s"] * len(ids))
        rows = self._database.execute(f"SELECT state, {columns} FROM {table} WHERE id IN ({placeholders})", *ids)
        return [Entry._make(row) for state, *row in rows if state == "PENDING"]

    def pending_by_key(self, after: int, limit: int) -> list[tuple[int, int, bool]]:
        """Return `(ID, fairness hash, is due)` for the pending entries whose hash is above `after`, in hash order."""
        # If the index has all the columns of the query, MariaDB may scan all pending entries instead of seeking the
        # hash. To prevent that, this condition, which is always true, uses a column that is not in the index.
        must_seek = " AND LENGTH(task_id) >= 0" if self._database.connection.vendor == "mysql" else ""
        return self._database.execute(
            f"SELECT id, fairness_hash, next_attempt_at <= %s FROM {self._database.by_index(KEY_INDEX)}"
            f" WHERE state = 'PENDING' AND destination = '' AND fairness_hash > %s{must_seek}"
            f" ORDER BY fairness_hash, next_attempt_at, id LIMIT {limit:d}",
            self._database.timestamp(),
            after,
        )

    def burst_entries(self, burst: str, limit: int) -> list[BurstEntry]:
        """Read the entries of the debounce group `burst` that decide which of them is sent next."""
        return statements.burst_entries(self._database.connection, _MAIN_DESTINATION, burst, limit)

    def behind_cancels(self, ids: Sequence[int]) -> list[tuple[int, bool]]:
        """Find the entries among `ids` that must wait until an earlier cancel is delivered.

        A unique or debounced call must wait, or Orbit could merge it with a task that is about to be canceled. Each row
        has the entry's ID, and whether one of the cancels is postponed.
        """
        statement = behind_cancels_statement(self._database.by_index("PRIMARY"), ids)
        return self._database.execute(statement, self._database.timestamp(), _MAIN_DESTINATION)

    def update_pending(self, changes: Mapping[int, Changes]) -> None:
        """Set columns in each entry that is still pending. `changes` maps an entry's ID to the new values."""
        statements.update_pending(self._database.connection, changes)

    def update_untried(self, changes: Mapping[int, Changes]) -> None:
        """Like `update_pending`, but skip the entries that a relay has already tried to send."""
        statements.update_pending(self._database.connection, changes, only_untried=True)

    def timestamp(self, *, seconds: float = 0.0) -> Timestamp:
        return self._database.timestamp(seconds=seconds)
