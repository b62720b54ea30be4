"""The places where the SQL of the database engines differs, and builders for statements that they share.

Most members return a fragment of SQL. `key` names one or more key columns. An *index hint* names the index to use.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence, Sized
from typing import Any, Final, Self

from django.db.backends.base.base import BaseDatabaseWrapper

Query = tuple[str, Sequence[Any]]
Rows = Sequence[Sequence[Any]]

# Maps an index that only PostgreSQL has to the index that serves the same queries on the other engines.
SUBSTITUTE_INDEXES: Final = {"task_in_state": "task_to_claim"}

type Parameters = Sequence[object] | Mapping[str, object] | None


class Preparable(str):
    """SQL that runs for every task, and whose best plan depends neither on its values nor on the tables' sizes."""

    __slots__ = ()


class Packet(str):
    """The SQL of several statements that share a round trip."""

    statements: Sequence[Query]

    def __new__(cls, statements: Sequence[Query]) -> Self:
        packet = super().__new__(cls, "; ".join(sql for sql, _ in statements))
        packet.statements = statements
        return packet

    @property
    def params(self) -> list[Any]:
        return [value for _, params in self.statements for value in params]


class Dialect(ABC):
    needs_bookmarks = False  # whether dead rows can pile up in an index (see `bookmarks.py`)
    has_correlated_ranges = True  # whether a subquery seeks to `column > outer.value`, instead of filtering by it
    table_bytes_sql: str | None = None  # selects the size of a named table, on an engine that keeps plans

    @property
    @abstractmethod
    def now_us_sql(self) -> str | None:
        """The server's current time in microseconds, or None if the process's clock is the database's."""

    @property
    @abstractmethod
    def has_single_writer(self) -> bool:
        """Whether a transaction locks the whole database."""

    @property
    @abstractmethod
    def has_loose_index_scan(self) -> bool:
        """Whether GROUP BY and DISTINCT on the first columns of an index read only one entry per group."""

    @property
    @abstractmethod
    def seeks_among_nulls(self) -> bool:
        """Whether `column IS NULL AND id > …` can seek to that ID, if `column` has a unique index."""

    @property
    @abstractmethod
    def ordered_join(self) -> str:
        """An inner join that reads its left table first, if the engine can be told to."""

    @property
    @abstractmethod
    def digest_type(self) -> str:
        """The column type for 32 bytes that can be indexed."""

    @abstractmethod
    def for_update(self, *, skip_locked: bool = False) -> str:
        """The clause that locks the selected rows."""

    @abstractmethod
    def insert_ignore(self, insert: Query) -> Query:
        """Makes an INSERT skip the rows whose unique key exists."""

    @abstractmethod
    def insert_or_replace(self, table: str, key: str, columns: Sequence[str], rows: Rows) -> Query:
        """Inserts whole rows, or overwrites those with the same primary `key`."""

    @abstractmethod
    def on_conflict(self, table: str, key: Sequence[str], changes: Mapping[str, str]) -> str:
        """The clause that makes an INSERT update the row with the same unique `key`.

        `changes` maps columns to expressions, in which `{old}` is the stored value and `{new}` the inserted one.
        """

    @abstractmethod
    def force_index(self, name: str) -> str:
        """The hint to read a table through this index."""

    @abstractmethod
    def force_unique_index(self, name: str) -> str:
        """Like `force_index`, for an index that may belong to a unique constraint."""

    def opaque(self, expression: str) -> str:
        """Wraps an expression so that the planner does not look it up in its statistics."""
        return expression

    @abstractmethod
    def union_all(self, selects: Sequence[str]) -> str:
        """Combines SELECTs that each have their own ORDER BY and LIMIT."""

    @abstractmethod
    def null_order(self, column: str) -> str:
        """The text to put first in ORDER BY, so that a query with `column IS NULL` needs no sort.

        With an index on (a, b), for example, PostgreSQL sorts for `WHERE a IS NULL ORDER BY b`, but not for
        `ORDER BY a, b`.
        """

    @abstractmethod
    def oldest_first(self, key: str) -> str:
        """The ORDER BY on the time-ordered primary `key` for rows with equal indexed values, or "" if needless."""

    @abstractmethod
    def newest_nulls_first(self, column: str, key: str) -> str:
        """The end of a WHERE clause, and an ORDER BY, that read the rows where `column IS NULL` newest first.

        It needs no sort. The column must have no negative values, because MySQL's version also matches those.
        """

    @abstractmethod
    def key_locks(self, keys: Collection[str]) -> list[Query]:
        """Returns the queries that lock these values of a unique column, whether or not a row has them yet.

        On PostgreSQL, a locking read waits for an uncommitted insert only if both sides have run these queries first.
        """

    @abstractmethod
    def with_current_subqueries(self, locking_read: Query) -> list[Query]:
        """Returns the queries to run in place of a locking read that has subqueries. Use the rows of the last one.

        If the read waits for its lock, its subqueries must see what was committed during the wait.
        """

    @abstractmethod
    def seek_lists(self, values: Collection[str]) -> list[Collection[str]]:
        """Splits the values of `column IN (…)`, for a later column of an index, into lists that are read by seeks."""

    @abstractmethod
    def filter_only(self, column: str) -> str:
        """Returns the column in a form whose test cannot draw the planner away from the index in `force_index`."""

    @abstractmethod
    def row_list(self, rows: str) -> str:
        """Turns `rows`, such as "(1, 2), (3, 4)", into what the engine expects inside `(a, b) IN (…)`."""

    @abstractmethod
    def byte_length(self, text: str) -> str:
        """The length of a text expression in UTF-8."""

    @abstractmethod
    def character(self, code: int) -> str:
        """The ASCII character with this code."""

    @abstractmethod
    def exact_text_type(self, column: str, connection: BaseDatabaseWrapper, *, ascii_only: bool = False) -> str:
        """Extends a text column type so that it compares byte for byte."""

    @abstractmethod
    def long_text_type(self, connection: BaseDatabaseWrapper) -> str:
        """The column type for up to 16 MiB of exact text."""

    def lock_for_writes_or_fail(self, table: str) -> str:
        """Takes the lock on a whole table that an update of its rows needs, and fails instead of waiting for it."""
        # MariaDB applies NOWAIT to that lock too. MySQL reads the hint instead, whose least value is a second.
        return f"SELECT /*+ SET_VAR(lock_wait_timeout = 1) */ 1 FROM {table} WHERE FALSE FOR UPDATE NOWAIT"

    def force_primary_key(self) -> str:
        """The hint for `WHERE id IN (…)`. Without it, InnoDB scans a table that its statistics describe as small."""
        return self.force_unique_index("PRIMARY")

    def for_each(self, select: str, names: Sequence[str], rows: Rows) -> Query:
        """Builds one query that runs `select` for each of the `rows` of values, and combines the results.

        `select` must contain the placeholder `{name}` once for each of the `names`, in that order.
        """
        select_for_row = select.format_map(dict.fromkeys(names, "%s"))
        sql = self.union_all([select_for_row] * len(rows)) if len(rows) > 1 else select_for_row
        return sql, [value for row in rows for value in row]

    def lock_first(self, columns: str, table: str, key: str, row_ids: Sequence[str], where: str, count: int) -> Query:
        """Locks and selects the first `count` of these rows that match and that no other transaction has locked.

        This version tries only the first `count` ids. Engines with concurrent writers go on to later ones.
        """
        first = sorted(row_ids[:count])
        rows = f"{table}{self.force_primary_key()} WHERE {key} IN ({placeholders(first)}) AND {where}"
        return Preparable(f"SELECT {columns} FROM {rows} ORDER BY {key}{self.for_update(skip_locked=True)}"), first

    def combine_writes(self, writes: Sequence[Query]) -> list[Query]:
        """Returns as few statements as possible for writes to different rows, whose row counts are not needed.

        They may run in any order, and none may read what another writes.
        """
        return list(writes)

    def insert_or_add(self, table: str, key: Sequence[str], numbers: Sequence[str], rows: Rows) -> Query:
        """Inserts rows (key, then numbers), or adds their numbers to the rows that have the same (unique) key."""
        sql, params = insert_statement(table, [*key, *numbers], rows)
        sums = dict.fromkeys(numbers, "{old} + {new}")
        return f"{sql} {self.on_conflict(table, key, sums)}", params

    def delete_by_id(self, table: str, key: str, row_ids: Collection[str]) -> Query:
        """Builds a DELETE that locks no other rows."""
        return f"DELETE FROM {table} WHERE {key} IN ({placeholders(row_ids)})", sorted(row_ids)

    def update_by_id(
        self, table: str, key: str, row_ids: Sequence[Any], rows: Sequence[Mapping[str, Any]]
    ) -> tuple[str, list[Any]]:
        """Builds one UPDATE that gives each row its own values. All `rows` must have the same columns."""
        changes: list[str] = []
        params: list[Any] = []
        for name in rows[0]:
            value, value_params = value_by_id(key, row_ids, [columns[name] for columns in rows])
            changes.append(f"{name} = {value}")
            params += value_params
        update = f"UPDATE {table}{self.force_primary_key()} SET {', '.join(changes)}"
        return f"{update} WHERE {key} IN ({placeholders(row_ids)})", [*params, *row_ids]


def insert_statement(
    table: str, columns: Sequence[str], rows: Rows, *, verb: str = "INSERT INTO"
) -> tuple[str, list[Any]]:
    row_placeholders = f"({placeholders(columns)})"
    sql = f"{verb} {table} ({', '.join(columns)}) VALUES {', '.join([row_placeholders] * len(rows))}"
    return Preparable(sql), [value for row in rows for value in row]


def placeholders(values: Sized) -> str:
    """Returns a `%s` for each value.

    No values give NULL, because `IN ()` is a syntax error. With `NOT IN`, the caller must handle that case.
    """
    return ", ".join(["%s"] * len(values)) or "NULL"


def assignments(changes: Mapping[str, str], *, old: str, new: str) -> str:
    """Builds the SET list for `on_conflict`. `old` and `new` format a column's name as its stored and new value."""
    return ", ".join(
        f"{name} = {value.format(old=old.format(name), new=new.format(name))}" for name, value in changes.items()
    )


def case_by_id(column: str, keyed: Sequence[tuple[Any, Any]], *, otherwise: str = "") -> tuple[str, list[Any]]:
    """`CASE column WHEN id THEN value …`: a different value for each row of one UPDATE.

    Other rows get the column `otherwise`. Without one they get NULL, and some value must not be None.
    """
    if not otherwise:
        # NULL stays implicit. Once it stands beside literals, MySQL 8.0 cannot combine them with an ASCII column.
        keyed = [(key, value) for key, value in keyed if value is not None]
    arms = " ".join(["WHEN %s THEN %s"] * len(keyed))
    default = f" ELSE {otherwise}" if otherwise else ""
    return f"CASE {column} {arms}{default} END", [part for pair in keyed for part in pair]


def value_by_id(key: str, row_ids: Sequence[Any], values: Sequence[Any]) -> tuple[str, list[Any]]:
    """Like `case_by_id`, but returns a plain parameter if all rows get the same value."""
    if values.count(values[0]) == len(values):
        return "%s", [values[0]]
    return case_by_id(key, list(zip(row_ids, values, strict=True)))


def with_plain_values(query: str, args: Parameters) -> tuple[str, Parameters]:
    """Writes the values that need no escaping directly into a statement, which is several times faster than a driver.

    Nearly all of Orbit's values are NULL, integers, ids and names of states. The others remain parameters.
    """
    if type(args) is not list:
        return query, args
    each_percent_is_a_placeholder = query.count("%") == query.count("%s") == len(args)
    if not each_percent_is_a_placeholder:
        return query, args
    substitutions: list[object] = []
    for_driver = []
    for value in args:
        # A negative number is left to the driver: after a minus in the query, it would form `--`, an SQL comment.
        if type(value) is int and value >= 0:
            substitutions.append(value)
        elif value is None:
            substitutions.append("NULL")
        elif type(value) is str and value.isascii() and value.encode().isalnum():
            substitutions.append(f"'{value}'")
        else:
            substitutions.append("%s")
            for_driver.append(value)
    return query % tuple(substitutions), for_driver or None
