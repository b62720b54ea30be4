"""Runs the relay's SQL on the outbox. Building it with the ORM would take several times longer than running it.

An outbox is usually empty, and the database's statistics say so. After a sudden backlog, a query planner would
therefore scan or sort all of it. To prevent that, MySQL and SQLite get index hints. On PostgreSQL, subqueries such as
`(SELECT 'PENDING')` hide the values from the planner, so that it cannot look up their statistics.

While an old snapshot is open, PostgreSQL keeps the dead rows of sent entries. Reads then skip those by starting at a
*bookmark*, which is the due time of the first pending entry.
"""

import hashlib
import logging
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from ..bookmarks import Bookmarks
from . import clock, statements
from .identity import Identity, read_identity
from .rows import BODY_BYTES_MAX, ROW_BYTES, Sender
from .statements import COMMAND_TABLE, ENTRY_TABLE, Changes, id_list

_log = logging.getLogger("orbit_sdk.outbox")
UNCANCELED = "state = 'PENDING' AND canceled_at IS NULL"  # guards the outcome of sending a call
BOOKMARK_SECONDS = 1.0  # how often the bookmark is refreshed
BEFORE_ALL_KEYS = -1  # below the `fairness_hash` of every pending entry
SMALL_REQUEST_BYTES = BODY_BYTES_MAX // 32  # Only requests up to this size are read with their entries.
IDENTITY_SECONDS = 60.0  # how long the outbox's identity is cached; a restore can change it
_USUAL_COMMIT_SECONDS = 2.0  # A bookmark stays this far behind the present, because newer entries may be uncommitted.

# MySQL may choose between these two. The first, by due time, is better if most pending entries are postponed. The
# second, by priority, is better if most have another destination.
_DUE_INDEXES = "orbit_outbox_due, orbit_outbox_urgent"
_PENDING_AND_DUE = "state = 'PENDING' AND destination = %s AND next_attempt_at <= %s"
# COALESCE makes PostgreSQL read `orbit_outbox_due`, the only index without the destination.
_PENDING_BY_AGE = "state = (SELECT 'PENDING') AND COALESCE(destination = %s, FALSE)"
_COMMANDS = f"FROM {COMMAND_TABLE} WHERE {_PENDING_AND_DUE}"
# An erasure of sensitive arguments is a command that stays in the state DEFERRED until its task has ended.
# The action is checked too, because a server may send an outbox whose project has yet to migrate it.
DUE_ERASURES = (
    f"FROM {COMMAND_TABLE} WHERE state = 'DEFERRED' AND destination = %s AND next_attempt_at <= %s AND action = 'ERASE'"
)
# A command waits for its entry to be sent, unless that was canceled or superseded. The SQL avoids NOT EXISTS, for
# which MariaDB can read all entries first.
_AWAITED_ENTRY = (
    f"SELECT 1 FROM {ENTRY_TABLE} e WHERE e.id = {COMMAND_TABLE}.entry_id AND e.state <> 'SENT'"
    " AND e.canceled_at IS NULL AND e.superseded_by IS NULL"
)
IS_DELIVERABLE = f"{_PENDING_AND_DUE} AND ({_AWAITED_ENTRY}) IS NULL"  # takes the destination and the current time
# Whether a round could deliver a command. Unlike IS_DELIVERABLE, this also accepts a command whose entry is unsent but
# due, because a round sends the entries first.
_ENTRY_IS_DECIDED_OR_DUE = f"({_AWAITED_ENTRY} AND (e.state = 'REFUSED' OR e.next_attempt_at > %s)) IS NULL"
_ANY_DUE = " UNION ALL ".join(
    f"(SELECT 1 {source} ORDER BY next_attempt_at LIMIT 1)"
    for source in (f"FROM {ENTRY_TABLE} WHERE {_PENDING_AND_DUE}", _COMMANDS, DUE_ERASURES)
)

BY_PRIORITY = ("-priority", "next_attempt_at", "id")
BY_AGE = ("next_attempt_at", "id")

Order = tuple[str, ...]
Timestamp = datetime | str | None  # as the database driver takes or returns it


class Entry(NamedTuple):
    id: int
    key: str
    request: str  # empty if it is large, until `first_that_fit` has read it
    request_bytes: int
    is_canceled: bool
    position: int | None
    attempts: int  # of sending it
    debounce_group: str | None
    traceparent: str | None
    created_at: datetime
    next_attempt_at: datetime
    priority: int
    fairness_hash: int

    @property
    def reference(self) -> str:
        return hashlib.sha256(self.key.encode()).hexdigest()[:32]

    @property
    def number(self) -> int:
        """The entry's order among the calls."""
        return self.position or self.id


class Work(NamedTuple):
    entries: list[Entry]
    has_commands: bool  # A command is due, and its entry is due too or need not be awaited.
    has_keys: bool  # The backlog has several queues or fairness keys. Only `find_backlog` sets this.
    has_erasures: bool


class OutboxTable:
    def __init__(self, connection: Callable[[], Any], destination: str) -> None:
        self._connection = connection
        self.destination = destination
        self.bookmarks = Bookmarks(self.execute)
        self._clock = clock.Clock()
        self._identity: Identity | None = None
        self._identity_expires_at = -math.inf
        self._refresh_at = 0.0

    @property
    def connection(self) -> Any:
        return self._connection()

    def sender(self) -> Sender:
        """Return what a request says about this outbox, so that building one needs no query."""
        if self._identity is None or time.monotonic() >= self._identity_expires_at:
            self._identity = read_identity(self.connection, self.destination, may_store=True)
            self._identity_expires_at = time.monotonic() + IDENTITY_SECONDS
        return Sender(*self._identity, clock_offset_us=self.now_us() - clock.process_now_us())

    def now_us(self) -> int:
        return self._clock.now_us(self.connection)

    def now(self) -> datetime:
        """Return the database's time, as the project stores it."""
        return clock.as_stored(self.connection, self.now_us())

    def refresh_bookmark(self) -> None:
        if time.monotonic() < self._refresh_at or self.connection.vendor != "postgresql":
            return
        try:
            self.bookmarks.refresh()
            self._refresh_at = time.monotonic() + BOOKMARK_SECONDS
        except Exception as error:  # An administrator can revoke access to the list of sessions.
            if not isinstance(error.__cause__, self.connection.Database.ProgrammingError):
                raise
            _log.warning("Old snapshots will slow the outbox, because they cannot be detected: %s", error)
            self._refresh_at = math.inf

    def may_have_work_within(self, seconds: float) -> bool:
        """A check for idle polling, which PostgreSQL plans much faster than `find_work`."""
        if self.bookmarks.has_old_snapshot:  # The query would read the dead rows.
            return True
        return bool(self.execute(self.as_frequent(_ANY_DUE), *[self.destination, self.timestamp(seconds=seconds)] * 3))

    def find_work(self, limit: int) -> Work:
        """Read the entries that have been due for longest, and whether any commands or erasures are due."""
        source = f"{self._on_mysql_by_index(_DUE_INDEXES)} WHERE {_PENDING_AND_DUE}"
        after_bookmark = self._after_bookmark()
        if after_bookmark:  # Only the index `orbit_outbox_due` can begin a read at the bookmark.
            source = f"{ENTRY_TABLE} WHERE {_PENDING_BY_AGE}{after_bookmark} AND next_attempt_at <= %s"
        return self._work(f"{source} ORDER BY {', '.join(BY_AGE)} LIMIT {limit:d}", is_frequent=not after_bookmark)

    def find_backlog(self, order: Order, limit: int) -> Work:
        """Unlike `find_work`, read the first due entries in any `order`, and find out `has_keys`."""
        vendor = self.connection.vendor
        table, pending = self._on_mysql_by_index(_DUE_INDEXES), self._in_backlog()
        if vendor == "sqlite" and order == BY_PRIORITY:
            table = self.by_index("orbit_outbox_urgent")  # Without statistics, SQLite would sort the whole backlog.
        elif vendor == "postgresql" and order == BY_AGE:  # The indexes with the destination have other orders.
            pending = _PENDING_BY_AGE + self._after_bookmark()
        ordering = ", ".join(f"{name[1:]} DESC" if name.startswith("-") else name for name in order)
        keys = f"SELECT fairness_hash {self._keys_after()} ORDER BY fairness_hash"
        return self._work(
            f"{table} WHERE {pending} AND next_attempt_at <= %s ORDER BY {ordering} {self._limit_clause(limit)}",
            keys_differ=f"({keys} LIMIT 1) < ({keys} DESC LIMIT 1)",
            key_values=[self.destination, BEFORE_ALL_KEYS] * 2,
        )

    def _work(
        self, source: str, *, keys_differ: str = "FALSE", key_values: Sequence[object] = (), is_frequent: bool = False
    ) -> Work:
        """Read the due entries from `source`, and the flags of `Work` in one extra row that has no ID."""
        now = self.timestamp()
        statement = self._work_statement(source, keys_differ)
        entry_values = [self.destination, now]
        command_values = [self.destination, now, now]
        erasure_values = [self.destination, now]
        if is_frequent:
            statement = self.as_frequent(statement)
        rows = self.execute(statement, *entry_values, *command_values, *key_values, *erasure_values)

        flag_row = next(row for row in rows if row[0] is None)
        has_commands, has_keys, has_erasures = flag_row[-3:]
        due = [Entry._make(row[:-3]) for row in rows if row[0] is not None]
        if self.connection.vendor == "mysql":  # In a union with NULL, MariaDB makes an unsigned integer a decimal.
            due = [entry._replace(attempts=int(entry.attempts)) for entry in due]
        return Work(due, bool(has_commands), bool(has_keys), bool(has_erasures))

    def _work_statement(self, source: str, keys_differ: str) -> str:
        flags = "FALSE AS has_commands, FALSE AS has_keys, FALSE AS has_erasures"
        entries = f"(SELECT {self._entry_columns()}, {flags} FROM {source})"
        # SQLite needs a subquery here, which MariaDB would store in a temporary table on disk.
        if self.connection.vendor == "sqlite":
            entries = f"SELECT * FROM {entries}"
        commands = f"EXISTS(SELECT 1 {_COMMANDS} AND {_ENTRY_IS_DECIDED_OR_DUE} LIMIT 1)"
        erasures = f"(SELECT 1 {DUE_ERASURES} ORDER BY next_attempt_at LIMIT 1) IS NOT NULL"
        flag_values = f"{commands}, {keys_differ}, {erasures}"
        return f"{entries} UNION ALL SELECT {'NULL, ' * len(Entry._fields)}{flag_values}"

    def _entry_columns(self) -> str:
        size = "LENGTH(CAST(request AS BLOB))" if self.connection.vendor == "sqlite" else "OCTET_LENGTH(request)"
        computed = {
            "request": f"CASE WHEN {size} <= {SMALL_REQUEST_BYTES} THEN request ELSE '' END AS small_request",
            "request_bytes": f"{size} AS request_bytes",
            "is_canceled": "canceled_at IS NOT NULL AS is_canceled",
            "debounce_group": "burst",
        }
        return ", ".join(computed.get(name) or self.connection.ops.quote_name(name) for name in Entry._fields)

    def still_pending(self, ids: Sequence[int]) -> list[Entry]:
        if not ids:
            return []
        source = f"{self.by_index('PRIMARY')} WHERE id IN ({id_list(ids)})"
        rows = self.execute(f"SELECT state, {self._entry_columns()} FROM {source}")
        return [Entry._make(row) for state, *row in rows if state == "PENDING"]

    def first_that_fit(self, entries: Sequence[Entry]) -> list[Entry]:
        """Return the first entries that fit into one request, at least one, with their large requests read."""
        chosen: list[Entry] = []
        bytes_left = BODY_BYTES_MAX - ROW_BYTES
        for entry in entries:
            bytes_left -= entry.request_bytes + ROW_BYTES
            if chosen and bytes_left < 0:
                break
            chosen.append(entry)
        unread = [entry.id for entry in chosen if not entry.request]
        if not unread:
            return chosen
        requests = dict(
            self.execute(f"SELECT id, request FROM {self.by_index('PRIMARY')} WHERE id IN ({id_list(unread)})")
        )
        return [entry._replace(request=requests.get(entry.id, entry.request)) for entry in chosen]

    def pending_by_key(self, after: int, limit: int) -> list[tuple[int, int, bool]]:
        """Return (ID, fairness hash, whether it is due) for pending entries with a hash above `after`."""
        statement = (
            f"SELECT id, fairness_hash, next_attempt_at <= %s {self._keys_after()}"
            f" ORDER BY fairness_hash, next_attempt_at, id {self._limit_clause(limit)}"
        )
        return self.execute(statement, self.timestamp(), self.destination, after)

    def postpone(self, due_at_by_id: Mapping[int, Timestamp]) -> None:
        changes = {entry_id: {"next_attempt_at": due_at} for entry_id, due_at in due_at_by_id.items()}
        statements.update_where(self.connection, changes, "state = 'PENDING'")

    def record_outcomes(self, changes: Mapping[int, Changes], *, tombstones: Collection[int]) -> None:
        """Store the results of a send. An entry that was canceled meanwhile stays pending, to send its tombstone."""
        now = {"updated_at": self.timestamp()}
        calls = {entry_id: new | now for entry_id, new in changes.items() if entry_id not in tombstones}
        canceled = {entry_id: new | now for entry_id, new in changes.items() if entry_id in tombstones}
        statements.update_where(self.connection, calls, UNCANCELED)
        statements.update_where(self.connection, canceled, "state = 'PENDING'")

    def delete(self, ids: Sequence[int]) -> int:
        statements.delete_tags_and_places(self.connection, ids)
        return statements.delete(self.connection, ids)

    def as_frequent(self, statement: str) -> str:
        """Mark a statement that every round runs. A server prepares it."""
        return statement

    def execute(self, statement: str, *values: Any) -> list[Any]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, values)
            return list(cursor.fetchall()) if cursor.description else []

    def timestamp(self, *, seconds: float = 0.0) -> Timestamp:
        """Return the time `seconds` from now, as an SQL parameter."""
        return self.moment(self.now() + timedelta(seconds=seconds))

    def moment(self, value: datetime) -> Timestamp:
        """Convert a time to an SQL parameter."""
        adapted: Timestamp = self.connection.ops.adapt_datetimefield_value(value)
        return adapted

    def microseconds(self, stored: datetime) -> int:
        """Convert a stored time to microseconds since 1970. If a local time is ambiguous, choose the later one."""
        if stored.tzinfo is None:  # Without USE_TZ, the connection has no time zone, and the time is the process's.
            stored = stored.replace(tzinfo=self.connection.timezone, fold=1)
        return max(0, (stored.astimezone(UTC) - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1))

    def _keys_after(self) -> str:
        """Return the FROM and WHERE clauses for pending entries. They take the destination and a hash to exceed."""
        table = self.by_index("orbit_outbox_by_key")
        return f"FROM {table} WHERE {self._in_backlog()} AND fairness_hash > %s{self._seek_hint()}"

    def _in_backlog(self) -> str:
        """Return the condition for pending entries, due or not. It takes the destination."""
        if self.connection.vendor == "postgresql":
            # `state <> 'SENT'` is redundant, but the planner uses the partial indexes only if it sees their condition.
            pending = "state = (SELECT 'PENDING') AND destination = (SELECT %s::text) AND state <> 'SENT'"
            return pending + self._after_bookmark()
        return "state = 'PENDING' AND destination = %s"

    def _after_bookmark(self) -> str:
        """Return a clause that begins with AND and skips the dead rows, or nothing if there is no bookmark."""
        start = self.bookmarks.place("pending", self._find_bookmark)
        return "" if start is None else f" AND (next_attempt_at, id) >= ((SELECT '{start}'::timestamptz), 0)"

    def _find_bookmark(self, previous: str | None) -> str:
        """Return a new bookmark. It can be before `previous`, because a slow transaction may commit an old entry."""
        first = (
            f"SELECT next_attempt_at FROM {ENTRY_TABLE} WHERE {_PENDING_BY_AGE} ORDER BY next_attempt_at, id LIMIT 1"
        )
        latest = self.timestamp(seconds=-_USUAL_COMMIT_SECONDS)
        ((start,),) = self.execute(f"SELECT LEAST(({first}), %s)::text", self.destination, latest)
        return str(start)

    def _limit_clause(self, limit: int) -> str:
        """Return the LIMIT clause. On PostgreSQL, a subquery hides the number, which keeps the planner from sorting."""
        return f"LIMIT (SELECT {limit:d})" if self.connection.vendor == "postgresql" else f"LIMIT {limit:d}"

    def _seek_hint(self) -> str:
        """Return a clause that is always true, but reads an unindexed column.

        If the index had every column of the query, MariaDB might scan all of it instead of seeking.
        """
        return " AND LENGTH(task_id) >= 0" if self.connection.vendor == "mysql" else ""

    def by_index(self, name: str, table: str = ENTRY_TABLE) -> str:
        return statements.by_index(self.connection, name, table)

    def _on_mysql_by_index(self, names: str) -> str:
        return f"{ENTRY_TABLE} FORCE INDEX ({names})" if self.connection.vendor == "mysql" else ENTRY_TABLE
