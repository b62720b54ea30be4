"""The SQL of MariaDB and MySQL, for the places where the engines differ."""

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
    from django.db.backends.mysql.base import DatabaseWrapper


class MySQLDialect(Dialect):
    # UNIX_TIMESTAMP is exact because the session's zone is +00:00.
    now_us_sql = "CAST(UNIX_TIMESTAMP(SYSDATE(6)) * 1000000 AS SIGNED)"
    has_single_writer = False
    has_loose_index_scan = True
    has_correlated_ranges = False
    seeks_among_nulls = False
    ordered_join = "STRAIGHT_JOIN"
    digest_type = "binary(32)"

    def for_update(self, *, skip_locked: bool = False) -> str:
        return " FOR UPDATE SKIP LOCKED" if skip_locked else " FOR UPDATE"

    def insert_ignore(self, insert: Query) -> Query:
        sql, params = insert
        return sql.replace("INSERT", "INSERT IGNORE", 1), params

    def insert_or_replace(self, table: str, key: str, columns: Sequence[str], rows: Rows) -> Query:
        return insert_statement(table, columns, rows, verb="REPLACE INTO")

    def on_conflict(self, table: str, key: Sequence[str], changes: Mapping[str, str]) -> str:
        return "ON DUPLICATE KEY UPDATE " + assignments(changes, old="{}", new="VALUES({})")

    def force_index(self, name: str) -> str:
        return f" FORCE INDEX ({SUBSTITUTE_INDEXES.get(name, name)})"

    def force_unique_index(self, name: str) -> str:
        return self.force_index(name)

    def union_all(self, selects: Sequence[str]) -> str:
        # A part that begins with a parenthesis is itself a union. It is spliced in, because MySQL 8.0 cannot nest them.
        return " UNION ALL ".join(select if select.startswith("(") else f"({select})" for select in selects)

    def lock_first(self, columns: str, table: str, key: str, row_ids: Sequence[str], where: str, count: int) -> Query:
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
        return ""

    def oldest_first(self, key: str) -> str:
        # Every index ends with the time-ordered primary key, and ORDER BY would cause a sort.
        return ""

    def newest_nulls_first(self, column: str, key: str) -> str:
        # The OR adds no rows. It turns the test into a range, which the server reads backwards, including the primary
        # keys at the end of the index. Naming `key` in ORDER BY would sort every row.
        return f"({column} IS NULL OR {column} < 0) ORDER BY {column} DESC"

    def key_locks(self, keys: Collection[str]) -> list[Query]:
        return []  # InnoDB locks an inserted row, so a locking read already waits for an uncommitted insert.

    def with_current_subqueries(self, locking_read: Query) -> list[Query]:
        return [locking_read]

    def seek_lists(self, values: Collection[str]) -> list[Collection[str]]:
        return [values]

    def filter_only(self, column: str) -> str:
        return column

    def row_list(self, rows: str) -> str:
        return rows

    def byte_length(self, text: str) -> str:
        return f"LENGTH({text})"

    def character(self, code: int) -> str:
        return f"CHAR({code})"

    def exact_text_type(self, column: str, connection: BaseDatabaseWrapper, *, ascii_only: bool = False) -> str:
        if ascii_only:
            return f"{column} CHARACTER SET ascii COLLATE ascii_bin"
        # Under these collations, `A` is not `a`, `é` is not `e`, and a trailing blank counts.
        collation = "utf8mb4_nopad_bin" if cast("DatabaseWrapper", connection).mysql_is_mariadb else "utf8mb4_0900_bin"
        return f"{column} CHARACTER SET utf8mb4 COLLATE {collation}"

    def long_text_type(self, connection: BaseDatabaseWrapper) -> str:
        return self.exact_text_type("mediumtext", connection)
