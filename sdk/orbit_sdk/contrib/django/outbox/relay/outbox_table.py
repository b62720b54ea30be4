"""Runs the relay's SQL on the outbox: it reads what is due, updates entries, and finds and deletes old ones.

The statements are plain SQL, because building them with the ORM takes several times longer than running them. They must
also stay fast when the outbox suddenly has a *backlog*, which is at least a full batch of due entries. The databases'
statistics usually say that nothing is pending, so their planners would scan or sort the whole backlog. Much of this
module prevents that:

- MySQL and SQLite get index hints.
- PostgreSQL has no hints. Values are hidden from its planner in subqueries such as `(SELECT 'PENDING')`, so that it
  cannot look them up in its statistics.
- On PostgreSQL, a long transaction keeps the dead rows of sent entries at the start of the index. Reads then begin at a
  bookmark behind those rows (see `orbit_sdk.shared.bookmarks`).
"""

import logging
import math
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from django.db import ProgrammingError, connections
from django.utils import timezone

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.internals.django import can_delete_in_sql
from orbit_sdk.shared.bookmarks import Bookmarks
from orbit_sdk.shared.outbox import statements
from orbit_sdk.shared.outbox.cancels import behind_cancels_statement
from orbit_sdk.shared.outbox.erasures import DUE_ERASURES
from orbit_sdk.shared.outbox.key_rotation import BEFORE_ALL_KEYS
from orbit_sdk.shared.outbox.pruning import SentEntry, sent_query
from orbit_sdk.shared.outbox.statements import Changes, id_list
from orbit_sdk.shared.outbox.superseded_scan import SupersededScan
from orbit_sdk.shared.outbox.table import BurstEntry, Table, Timestamp

_log = logging.getLogger("orbit_sdk.outbox")
BOOKMARK_SECONDS = 1.0  # between two updates of the bookmark
_USUAL_COMMIT_SECONDS = 2.0  # A bookmark stays this far behind the present, because newer entries may be uncommitted.

_ENTRIES = "orbit_outbox_outboxentry"
# MySQL may choose between these two indexes. The first is by due time, and is better if most pending entries are
# postponed. The second is by destination and priority, and is better if most belong to another destination.
_DUE_INDEXES = "orbit_outbox_due, orbit_outbox_urgent"
_PENDING_AND_DUE = "state = 'PENDING' AND destination = %s AND next_attempt_at <= %s"
# Makes PostgreSQL read `orbit_outbox_due`, the index by due time. The other indexes include the destination, and
# COALESCE keeps the planner from using that column.
_PENDING_BY_AGE = "state = (SELECT 'PENDING') AND COALESCE(destination = %s, FALSE)"
_COMMANDS = f"FROM orbit_outbox_outboxcommand c WHERE {_PENDING_AND_DUE}"
# A command has to wait while its entry is postponed or refused, because Orbit does not have its task. This condition is
# true if the command `c` has no such entry. An entry with one of the three error codes is REFUSED only because it was
# canceled, so its cancel need not wait.
# The test is `(SELECT …) IS NULL`, because MariaDB can answer NOT EXISTS by reading all entries first.
_ENTRY_IS_DECIDED_OR_DUE = (
    f"(SELECT 1 FROM {_ENTRIES} e WHERE e.id = c.entry_id AND CASE e.state WHEN 'PENDING' THEN e.next_attempt_at > %s"
    " WHEN 'REFUSED' THEN e.error_code NOT IN ('CANCELING', 'CANCELED', 'CANCEL_REFUSED') END) IS NULL"
)
_ANY_DUE = " UNION ALL ".join(
    f"(SELECT 1 {source} ORDER BY next_attempt_at LIMIT 1)"
    for source in (f"FROM {_ENTRIES} WHERE {_PENDING_AND_DUE}", _COMMANDS, DUE_ERASURES)
)

BY_PRIORITY = ("-priority", "next_attempt_at", "id")
BY_AGE = ("next_attempt_at", "id")

Order = tuple[str, ...]  # as for `order_by()`


class DueEntry(NamedTuple):
    """The columns of a pending entry that the relay needs. `burst` identifies its debounce group."""

    id: int
    key: str
    request: str
    attempts: int
    burst: str | None
    traceparent: str | None
    created_at: datetime  # as the database driver returns it
    next_attempt_at: datetime  # likewise
    priority: int
    fairness_hash: int


class Work(NamedTuple):
    """What one read has found due: the entries to send, and flags for the other steps of a round."""

    entries: list[DueEntry]
    has_commands: bool  # A cancel or signal is due. It counts even if its entry is due and must be sent first.
    has_keys: bool  # There is a backlog, and its entries differ in their queues or fairness keys.
    has_erasures: bool  # The erasure of a sensitive entry's arguments is due, or the change of a schedule.


class OutboxTable(Table[DueEntry]):
    """The entries and commands of one database and destination.

    The relay calls the methods up to `find_backlog`. The shared rules for fairness, debounce groups, sequences and
    pruning in `orbit_sdk.shared.outbox` call most of the others, through the protocol `Table`.
    """

    def __init__(self, using: str, destination: str) -> None:
        self._using = using
        self._destination = destination
        self.bookmarks = Bookmarks(self.execute)
        self._refresh_at = 0.0  # when the bookmark is next refreshed, by the monotonic clock
        self._superseded = SupersededScan(self.execute, self.moment)

    def refresh_bookmark(self) -> None:
        """Update the bookmark on PostgreSQL, if that is due. A running relay calls this before each round."""
        if time.monotonic() < self._refresh_at or connections[self._using].vendor != "postgresql":
            return
        try:
            self.bookmarks.refresh()
            self._refresh_at = time.monotonic() + BOOKMARK_SECONDS
        except ProgrammingError as error:  # An administrator can revoke access to the list of sessions.
            _log.warning("Old snapshots will slow the outbox, because they cannot be detected: %s", error)
            self._refresh_at = math.inf

    def may_have_work_within(self, seconds: float) -> bool:
        """Return whether anything may be due within `seconds`. PostgreSQL plans this much faster than `find_work`."""
        if self.bookmarks.has_old_snapshot:  # The query would read the dead rows, so assume that there is work.
            return True
        # The three parts of the statement, for entries, commands and erasures, take the same parameters.
        return bool(self._rows(_ANY_DUE, [self._destination, self.timestamp(seconds=seconds)] * 3))

    def find_work(self, limit: int) -> Work:
        """Read the `limit` oldest due entries, and return them unsorted. A poll of an idle outbox needs only this."""
        source = f"{self._on_mysql_by_index(_DUE_INDEXES)} WHERE {_PENDING_AND_DUE}"
        after_bookmark = self._after_bookmark()
        if after_bookmark:  # Only the index `orbit_outbox_due` can begin a read at the bookmark.
            source = f"{_ENTRIES} WHERE {_PENDING_BY_AGE}{after_bookmark} AND next_attempt_at <= %s"
        return self._work(f"{source} ORDER BY {', '.join(BY_AGE)} LIMIT {limit:d}")

    def find_backlog(self, order: Order, limit: int) -> Work:
        """Read the due entries that come first in `order`, without reading the rest of a backlog."""
        vendor = connections[self._using].vendor
        table, pending = self._on_mysql_by_index(_DUE_INDEXES), self._in_backlog()
        if vendor == "sqlite" and order == BY_PRIORITY:
            table = self._by_index("orbit_outbox_urgent")  # Without statistics, SQLite would sort the whole backlog.
        elif vendor == "postgresql" and order == BY_AGE:  # The indexes with the destination have other orders.
            pending = _PENDING_BY_AGE + self._after_bookmark()
        ordering = ", ".join(f"{name[1:]} DESC" if name.startswith("-") else name for name in order)
        # `fairness_hash` combines an entry's queue and fairness key. So the backlog has several queues or keys if its
        # lowest hash is below its highest. The search begins after BEFORE_ALL_KEYS, which is below every real hash.
        keys = f"SELECT fairness_hash {self._keys_after()} ORDER BY fairness_hash"
        return self._work(
            f"{table} WHERE {pending} AND next_attempt_at <= %s ORDER BY {ordering} {self._limit_clause(limit)}",
            keys_differ=f"({keys} LIMIT 1) < ({keys} DESC LIMIT 1)",
            key_values=[self._destination, BEFORE_ALL_KEYS] * 2,
        )

    def _work(self, source: str, *, keys_differ: str = "FALSE", key_values: Sequence[object] = ()) -> Work:
        """Read the due entries and the flags of `Work` with one statement.

        `source` is the query for the entries, from its table on. `keys_differ` is the SQL for the flag `has_keys`, and
        `key_values` are its parameters. The flags come in one extra row that has no ID.
        """
        connection = connections[self._using]
        now = self.timestamp()
        statement = self._work_statement(source, keys_differ)
        entry_values = [self._destination, now]
        command_values = [self._destination, now, now]
        erasure_values = [self._destination, now]
        rows = self._rows(statement, [*entry_values, *command_values, *key_values, *erasure_values])

        flag_row = next(row for row in rows if row[0] is None)
        has_commands, has_keys, has_erasures = flag_row[-3:]
        due = [DueEntry._make(row[:-3]) for row in rows if row[0] is not None]
        if connection.vendor == "mysql":  # In a union with NULL, MariaDB makes an unsigned integer a decimal.
            due = [entry._replace(attempts=int(entry.attempts)) for entry in due]
        return Work(due, bool(has_commands), bool(has_keys), bool(has_erasures))

    def _work_statement(self, source: str, keys_differ: str) -> str:
        """Return the union of the entries and the row of flags. The flags are the last three columns of every row."""
        connection = connections[self._using]
        columns = ", ".join(map(connection.ops.quote_name, DueEntry._fields))
        flags = "FALSE AS has_commands, FALSE AS has_keys, FALSE AS has_erasures"
        entries = f"(SELECT {columns}, {flags} FROM {source})"
        # SQLite allows no parentheses around a part of a union, so it gets a subquery. The other databases do not,
        # because MariaDB would store that subquery in a temporary table on disk.
        if connection.vendor == "sqlite":
            entries = f"SELECT * FROM {entries}"
        commands = f"EXISTS(SELECT 1 {_COMMANDS} AND {_ENTRY_IS_DECIDED_OR_DUE} LIMIT 1)"
        erasures = f"(SELECT 1 {DUE_ERASURES} ORDER BY next_attempt_at LIMIT 1) IS NOT NULL"
        flag_values = f"{commands}, {keys_differ}, {erasures}"
        return f"{entries} UNION ALL SELECT {'NULL, ' * len(DueEntry._fields)}{flag_values}"

    def still_pending(self, ids: Sequence[int]) -> list[DueEntry]:
        """Return those of the entries that are pending."""
        if not ids:
            return []
        columns = ", ".join(map(connections[self._using].ops.quote_name, DueEntry._fields))
        rows = self._rows(f"SELECT state, {columns} FROM {self._by_index('PRIMARY')} WHERE id IN ({id_list(ids)})", [])
        return [DueEntry._make(row) for state, *row in rows if state == "PENDING"]

    def pending_by_key(self, after: int, limit: int) -> list[tuple[int, int, bool]]:
        """Return the ID and the fairness hash of pending entries with a hash above `after`, and whether each is due."""
        statement = (
            f"SELECT id, fairness_hash, next_attempt_at <= %s {self._keys_after()}"
            f" ORDER BY fairness_hash, next_attempt_at, id {self._limit_clause(limit)}"
        )
        return self._rows(statement, [self.timestamp(), self._destination, after])

    def burst_entries(self, burst: str, limit: int) -> list[BurstEntry]:
        """Return the entries of a debounce group that decide which of them is sent next."""
        return statements.burst_entries(connections[self._using], self._destination, burst, limit)

    def behind_cancels(self, ids: Sequence[int]) -> list[tuple[int, bool]]:
        """Return the IDs of those entries that must wait for an earlier cancel in their queue.

        Only cancels of unique or debounced tasks count. Each ID comes with whether one of its cancels is postponed.
        """
        statement = behind_cancels_statement(self._by_index("PRIMARY"), ids)
        return self._rows(statement, [self.timestamp(), self._destination])

    def update_pending(self, changes: Mapping[int, Changes]) -> None:
        """Set columns, by entry ID, in those of the entries that are still pending."""
        statements.update_pending(connections[self._using], changes)

    def update_untried(self, changes: Mapping[int, Changes]) -> None:
        """Like `update_pending`, but only for entries that no relay has tried to send."""
        statements.update_pending(connections[self._using], changes, only_untried=True)

    def expired(self, before: datetime, limit: int, *, superseded: bool = False) -> list[int]:
        """Return the IDs of the oldest entries that were sent before a moment.

        With `superseded`, return instead the old entries that a newer call of their debounce group has replaced.
        """
        table = self._on_mysql_by_index("orbit_outbox_due")
        if superseded:
            return self._superseded.expired(table, self._destination, before, limit)
        # `next_attempt_at` is never later than `updated_at`, and it is in the index.
        statement = (
            f"SELECT id FROM {table} WHERE state = 'SENT' AND destination = %s"
            f" AND next_attempt_at < %s AND updated_at < %s ORDER BY next_attempt_at, id LIMIT {limit:d}"
        )
        moment = self.moment(before)
        return [entry_id for (entry_id,) in self._rows(statement, [self._destination, moment, moment])]

    def sent(self, age: timedelta, after: SentEntry | None, limit: int) -> list[SentEntry]:
        """Return the next page of sent entries that are older than `age`, for pruning."""
        rest, values = sent_query(self.timestamp(seconds=-age.total_seconds()), after, limit)
        columns = ", ".join(map(connections[self._using].ops.quote_name, SentEntry._fields))
        statement = f"SELECT {columns} FROM {self._by_index('orbit_outbox_due')} WHERE destination = %s AND {rest}"
        return [SentEntry._make(row) for row in self._rows(statement, [self._destination, *values])]

    def delete(self, ids: Sequence[int]) -> int:
        """Delete the entries, and return how many rows were deleted."""
        connection = connections[self._using]
        entries = OutboxEntry.objects.using(self._using).filter(id__in=ids)
        if ids:
            statements.delete_tags_and_places(connection, ids)
        # Only MySQL needs plain SQL, for its index hint. Even there the ORM must delete if the project has foreign keys
        # to the entries, or receivers of their deletion.
        if not ids or connection.vendor != "mysql" or not can_delete_in_sql(entries, self._using):
            return entries.delete()[0]
        return statements.delete(connection, ids)

    def execute(self, statement: str, *values: Any) -> list[Any]:
        return self._rows(statement, list(values))

    def timestamp(self, *, seconds: float = 0.0) -> Timestamp:
        """Return the time that is `seconds` from now, as a parameter of a statement."""
        return self.moment(timezone.now() + timedelta(seconds=seconds))

    def moment(self, value: datetime) -> Timestamp:
        """Convert a datetime to a parameter of a statement."""
        adapted: Timestamp = connections[self._using].ops.adapt_datetimefield_value(value)
        return adapted

    def enqueued_at(self, entry: DueEntry) -> datetime:
        """Return when the entry was written. If a local time is ambiguous, choose the later one."""
        if timezone.is_aware(entry.created_at):
            return entry.created_at
        # Without USE_TZ, the connection has no time zone, and the time is that of the process.
        return entry.created_at.replace(tzinfo=connections[self._using].timezone, fold=1).astimezone(UTC)

    def _keys_after(self) -> str:
        """Return the FROM and WHERE clauses for a destination's pending entries above a fairness hash."""
        table = self._by_index("orbit_outbox_by_key")
        return f"FROM {table} WHERE {self._in_backlog()} AND fairness_hash > %s{self._seek_hint()}"

    def _in_backlog(self) -> str:
        """Return the condition for a destination's pending entries.

        Its values are hidden from PostgreSQL's planner, which would expect few entries and sort them all.
        """
        if connections[self._using].vendor == "postgresql":
            # `state <> 'SENT'` is redundant, but the planner uses the partial indexes only if it sees their condition.
            pending = "state = (SELECT 'PENDING') AND destination = (SELECT %s::text) AND state <> 'SENT'"
            return pending + self._after_bookmark()
        return "state = 'PENDING' AND destination = %s"

    def _after_bookmark(self) -> str:
        """Return a further condition that skips dead rows, or an empty string if there is no bookmark.

        The value is in a subquery, because with a plain value PostgreSQL would expect few rows, and sort them.
        """
        start = self.bookmarks.place("pending", self._find_bookmark)
        return "" if start is None else f" AND (next_attempt_at, id) >= ((SELECT '{start}'::timestamptz), 0)"

    def _find_bookmark(self, previous: str | None) -> str:
        """Return the due time at which the pending entries begin. `Bookmarks` calls this to move the bookmark.

        It ignores `previous`, the last bookmark, and reads from the start of the index. The project's transactions can
        take any time to commit, so an entry can still appear before that bookmark.
        """
        first = f"SELECT next_attempt_at FROM {_ENTRIES} WHERE {_PENDING_BY_AGE} ORDER BY next_attempt_at, id LIMIT 1"
        latest = self.timestamp(seconds=-_USUAL_COMMIT_SECONDS)
        ((start,),) = self._rows(f"SELECT LEAST(({first}), %s)::text", [self._destination, latest])
        return str(start)

    def _limit_clause(self, limit: int) -> str:
        """Return a LIMIT clause. If a subquery hides it, PostgreSQL assumes a tenth of the rows and avoids a sort."""
        return f"LIMIT (SELECT {limit:d})" if connections[self._using].vendor == "postgresql" else f"LIMIT {limit:d}"

    def _seek_hint(self) -> str:
        """Return a further condition for MySQL, which is always true and names a column that is in no index.

        If an index has all the columns of a query, MariaDB may read all pending entries in it instead of seeking a
        range. With this condition, no index has all the columns.
        """
        return " AND LENGTH(task_id) >= 0" if connections[self._using].vendor == "mysql" else ""

    def _by_index(self, name: str) -> str:
        return statements.by_index(connections[self._using], name)

    def _on_mysql_by_index(self, names: str) -> str:
        """Return the table's name. On MySQL, force one of these indexes, which are separated by commas."""
        return f"{_ENTRIES} FORCE INDEX ({names})" if connections[self._using].vendor == "mysql" else _ENTRIES

    def _rows(self, statement: str, values: list[Any]) -> list[Any]:
        with connections[self._using].cursor() as cursor:
            cursor.execute(statement, values)
            return list(cursor.fetchall()) if cursor.description else []
