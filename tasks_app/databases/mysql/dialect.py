"""The SQL of MariaDB and MySQL, for the places where the engines differ. Transactions use it as `tx.dialect`.

The base class `Dialect` says what each method returns. The comments here explain this engine's form of it.

In a signature, `key` names the column or columns that identify a row. A `Query` is a statement and its parameters.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, cast

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.dialect import (
    SUBSTITUTE_INDEXES,
    Dialect,
    Query,
    Rows,
    assignments,
    insert_statement,
    placeholders,
)

if TYPE_CHECKING:
    from tasks_app.databases.mysql.base import DatabaseWrapper


class MySQLDialect(Dialect):
    # UNIX_TIMESTAMP is exact because the session's zone is +00:00.
    now_us_sql = "CAST(UNIX_TIMESTAMP(SYSDATE(6)) * 1000000 AS SIGNED)"
    has_single_writer = False
    has_loose_index_scan = True  # GROUP BY on the first columns of an index reads one entry per group.
    has_correlated_ranges = False  # A subquery filters by `column > outer.value`, instead of seeking to it.
    seeks_among_nulls = False  # A read of a unique index's NULL entries cannot start at a primary key.
    ordered_join = "STRAIGHT_JOIN"  # reads its left table first
    digest_type = "binary(32)"

    def for_update(self, *, skip_locked: bool = False) -> str:
        return " FOR UPDATE SKIP LOCKED" if skip_locked else " FOR UPDATE"

    def insert_ignore(self, insert: Query) -> Query:
        sql, params = insert
        return sql.replace("INSERT", "INSERT IGNORE", 1), params

    def insert_or_replace(self, table: str, key: str, columns: Sequence[str], rows: Rows) -> Query:
        return insert_statement(table, columns, rows, verb="REPLACE INTO")

    def on_conflict(self, table: str, key: Sequence[str], changes: Mapping[str, str]) -> str:
        # In the expressions of `changes`, `{old}` becomes the stored value and `{new}` the inserted one.
        return "ON DUPLICATE KEY UPDATE " + assignments(changes, old="{}", new="VALUES({})")

    def force_index(self, name: str) -> str:
        # An index that only PostgreSQL has is replaced by the one that serves its queries here.
        return f" FORCE INDEX ({SUBSTITUTE_INDEXES.get(name, name)})"

    def force_unique_index(self, name: str) -> str:
        return self.force_index(name)

    def union_all(self, selects: Sequence[str]) -> str:
        # A part that begins with a parenthesis is itself a union. It is spliced in, because MySQL 8.0 cannot nest them.
        return " UNION ALL ".join(select if select.startswith("(") else f"({select})" for select in selects)

    def lock_first(self, columns: str, table: str, key: str, row_ids: Sequence[str], where: str, count: int) -> Query:
        """Locks and selects the first `count` of these rows that match and that no other transaction has locked."""
        if len(row_ids) <= count:
            return super().lock_first(columns, table, key, row_ids, where, count)
        # The join visits the rows in the order of the list, and stops at the limit. With ORDER BY, it would lock every
        # row before sorting. Only MySQL executes the text in `/*!80000 … */`.
        listed = "JSON_TABLE(%s, '$[*]' COLUMNS (listed_id VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin PATH '$'))"
        rows = f"{listed} listed STRAIGHT_JOIN {table}{self.force_primary_key()} ON {key} = listed_id WHERE {where}"
        lock = f"FOR UPDATE /*!80000 OF {table} */ SKIP LOCKED"  # MySQL needs OF here, and MariaDB lacks it.
        return f"SELECT {columns} FROM {rows} LIMIT %s {lock}", [json.dumps(row_ids), count]

    def delete_by_id(self, table: str, key: str, row_ids: Collection[str]) -> Query:
        rows = f"{table}{self.force_primary_key()} WHERE {key} IN ({placeholders(row_ids)})"
        return f"DELETE {table} FROM {rows}", sorted(row_ids)  # Only this form takes an index hint.

    def null_order(self, column: str) -> str:
        """Adds nothing to ORDER BY, which can follow an index here even after a test of `column IS NULL`."""
        return ""

    def oldest_first(self, key: str) -> str:
        # Every index ends with the time-ordered primary key, so equal entries already come oldest first. ORDER BY would
        # cause a sort.
        return ""

    def newest_nulls_first(self, column: str, key: str) -> str:
        # This reads the rows where `column` is NULL, newest first. No value is negative, so the OR adds no rows. It
        # only turns the test into a range, which the server reads backwards, including the primary keys at the end of
        # the index. Naming `key` in ORDER BY would sort every row.
        return f"({column} IS NULL OR {column} < 0) ORDER BY {column} DESC"

    def key_locks(self, keys: Collection[str]) -> list[Query]:
        return []  # InnoDB locks an inserted row, so a locking read already waits for an uncommitted insert.

    def with_current_subqueries(self, locking_read: Query) -> list[Query]:
        """Returns the read unchanged. Only PostgreSQL must repeat it to see what was committed during its lock wait."""
        return [locking_read]

    def seek_lists(self, values: Collection[str]) -> list[Collection[str]]:
        """Keeps the values of `IN (…)` in one list, because the server seeks to each of them."""
        return [values]

    def filter_only(self, column: str) -> str:
        """Returns the bare column, because a condition on it cannot draw the planner away from a forced index."""
        return column

    def row_list(self, rows: str) -> str:
        """Returns the list for `(a, b) IN (…)`, which needs no keyword here."""
        return rows

    def byte_length(self, text: str) -> str:
        return f"LENGTH({text})"

    def character(self, code: int) -> str:
        return f"CHAR({code})"

    def exact_text_type(self, column: str, connection: BaseDatabaseWrapper, *, ascii_only: bool = False) -> str:
        """Extends the text type `column` so that its values compare byte for byte."""
        if ascii_only:
            return f"{column} CHARACTER SET ascii COLLATE ascii_bin"
        return f"{column} CHARACTER SET utf8mb4 COLLATE {cast('DatabaseWrapper', connection).collation_exact}"

    def long_text_type(self, connection: BaseDatabaseWrapper) -> str:
        return self.exact_text_type("mediumtext", connection)
