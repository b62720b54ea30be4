"""The SQL of SQLite, for the places where the engines differ. `Dialect` describes each member."""

from collections.abc import Collection, Mapping, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.dialect import SUBSTITUTE_INDEXES, Dialect, Query, Rows, assignments, insert_statement

_ARMS_MAX = 500  # the most SELECTs in one UNION (SQLITE_MAX_COMPOUND_SELECT); longer lists are nested


class SQLiteDialect(Dialect):
    now_us_sql = None
    has_single_writer = True
    has_loose_index_scan = False
    seeks_among_nulls = False
    ordered_join = "CROSS JOIN"  # SQLite reads the left table of this join first.
    digest_type = "BLOB"

    def for_update(self, *, skip_locked: bool = False) -> str:
        return ""  # BEGIN IMMEDIATE admits one writer.

    def insert_ignore(self, insert: Query) -> Query:
        sql, params = insert
        return sql.replace("INSERT", "INSERT OR IGNORE", 1), params

    def insert_or_replace(self, table: str, key: str, columns: Sequence[str], rows: Rows) -> Query:
        return insert_statement(table, columns, rows, verb="REPLACE INTO")

    def on_conflict(self, table: str, key: Sequence[str], changes: Mapping[str, str]) -> str:
        changed = assignments(changes, old="{}", new="excluded.{}")
        return f"ON CONFLICT ({', '.join(key)}) DO UPDATE SET {changed}"

    def force_index(self, name: str) -> str:
        return f" INDEXED BY {SUBSTITUTE_INDEXES.get(name, name)}"

    def force_unique_index(self, name: str) -> str:
        return ""  # SQLite names such an index itself, and uses it without a hint.

    def union_all(self, selects: Sequence[str]) -> str:
        if len(selects) > _ARMS_MAX:
            middle = len(selects) // 2
            selects = [self.union_all(selects[:middle]), self.union_all(selects[middle:])]
        return " UNION ALL ".join(f"SELECT * FROM ({select})" for select in selects)

    def null_order(self, column: str) -> str:
        return ""

    def oldest_first(self, key: str) -> str:
        return ""  # Every index ends with the rowid, which is the order of insertion.

    def newest_nulls_first(self, column: str, key: str) -> str:
        return f"{column} IS NULL ORDER BY rowid DESC"

    def key_locks(self, keys: Collection[str]) -> list[Query]:
        return []  # With one writer, no other transaction can have an uncommitted insert.

    def with_current_subqueries(self, locking_read: Query) -> list[Query]:
        return [locking_read]

    def seek_lists(self, values: Collection[str]) -> list[Collection[str]]:
        return [values]

    def filter_only(self, column: str) -> str:
        return column

    def row_list(self, rows: str) -> str:
        return f"VALUES {rows}"

    def byte_length(self, text: str) -> str:
        return f"LENGTH(CAST({text} AS BLOB))"

    def character(self, code: int) -> str:
        return f"CHAR({code})"

    def exact_text_type(self, column: str, connection: BaseDatabaseWrapper, *, ascii_only: bool = False) -> str:
        return column  # SQLite compares text byte for byte by default.

    def long_text_type(self, connection: BaseDatabaseWrapper) -> str:
        return "text"
