"""The SQL of SQLite, for the places where the engines differ. Transactions use it as `tx.dialect`.

The base class `Dialect` says what each method is for.

In a signature, `key` names the column or columns that identify a row. A `Query` is a statement and its parameters.
"""

from collections.abc import Collection, Mapping, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.dialect import SUBSTITUTE_INDEXES, Dialect, Query, Rows, assignments, insert_statement

_ARMS_MAX = 500  # the most SELECTs in one UNION (SQLITE_MAX_COMPOUND_SELECT); longer lists are nested


class SQLiteDialect(Dialect):
    now_us_sql = None  # The process's clock is the database's.
    has_single_writer = True
    has_loose_index_scan = False  # GROUP BY reads every index entry, not one per group.
    seeks_among_nulls = False  # A read of a unique index's NULL entries cannot start at a primary key.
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
        # In the expressions of `changes`, `{old}` becomes the stored value and `{new}` the inserted one.
        changed = assignments(changes, old="{}", new="excluded.{}")
        return f"ON CONFLICT ({', '.join(key)}) DO UPDATE SET {changed}"

    def force_index(self, name: str) -> str:
        # An index that only PostgreSQL has is replaced by the one that serves its queries here.
        return f" INDEXED BY {SUBSTITUTE_INDEXES.get(name, name)}"

    def force_unique_index(self, name: str) -> str:
        return ""  # SQLite names such an index itself, and uses it without a hint.

    def union_all(self, selects: Sequence[str]) -> str:
        if len(selects) > _ARMS_MAX:
            middle = len(selects) // 2
            selects = [self.union_all(selects[:middle]), self.union_all(selects[middle:])]
        return " UNION ALL ".join(f"SELECT * FROM ({select})" for select in selects)

    def null_order(self, column: str) -> str:
        """Adds nothing to ORDER BY, which can follow an index here even after a test of `column IS NULL`."""
        return ""

    def oldest_first(self, key: str) -> str:
        return ""  # Every index ends with the rowid, which is the order of insertion.

    def newest_nulls_first(self, column: str, key: str) -> str:
        return f"{column} IS NULL ORDER BY rowid DESC"

    def key_locks(self, keys: Collection[str]) -> list[Query]:
        """Returns no locks: with one writer, no other transaction can have an uncommitted insert of a key."""
        return []

    def with_current_subqueries(self, locking_read: Query) -> list[Query]:
        """Returns the read unchanged: with one writer, nothing can be committed while it runs."""
        return [locking_read]

    def seek_lists(self, values: Collection[str]) -> list[Collection[str]]:
        """Keeps the values of `IN (…)` in one list, because SQLite seeks to each of them."""
        return [values]

    def filter_only(self, column: str) -> str:
        """Returns the bare column, because a condition on it cannot draw the planner away from a forced index."""
        return column

    def row_list(self, rows: str) -> str:
        """Returns the list for `(a, b) IN (…)`, which must be a subquery here."""
        return f"VALUES {rows}"

    def byte_length(self, text: str) -> str:
        return f"LENGTH(CAST({text} AS BLOB))"

    def character(self, code: int) -> str:
        return f"CHAR({code})"

    def exact_text_type(self, column: str, connection: BaseDatabaseWrapper, *, ascii_only: bool = False) -> str:
        """Returns the type `column` unchanged, because SQLite compares text byte for byte by default."""
        return column

    def long_text_type(self, connection: BaseDatabaseWrapper) -> str:
        return "text"
