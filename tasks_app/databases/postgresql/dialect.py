"""The SQL of PostgreSQL."""

from collections.abc import Mapping, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.dialect import Dialect, Query, Rows, assignments, insert_statement


class PostgreSQLDialect(Dialect):
    # now() would be the start of the transaction.
    now_us_sql = "CAST(EXTRACT(EPOCH FROM clock_timestamp()) * 1000000 AS bigint)"
    has_single_writer = False
    has_loose_index_scan = False
    ordered_join = "JOIN"
    digest_type = "bytea"

    def for_update(self, *, skip_locked: bool = False) -> str:
        return " FOR UPDATE SKIP LOCKED" if skip_locked else " FOR UPDATE"

    def insert_ignore(self, insert: Query) -> Query:
        sql, params = insert
        return f"{sql} ON CONFLICT DO NOTHING", params

    def insert_or_replace(self, table: str, key: str, columns: Sequence[str], rows: Rows) -> Query:
        sql, params = insert_statement(table, columns, rows)
        changes = {name: "{new}" for name in columns if name != key}
        return f"{sql} {self.on_conflict(table, [key], changes)}", params

    def on_conflict(self, table: str, key: Sequence[str], changes: Mapping[str, str]) -> str:
        changed = assignments(changes, old=table + ".{}", new="excluded.{}")
        return f"ON CONFLICT ({', '.join(key)}) DO UPDATE SET {changed}"

    def force_index(self, name: str) -> str:
        return ""

    def force_unique_index(self, name: str) -> str:
        return ""

    def union_all(self, selects: Sequence[str]) -> str:
        return " UNION ALL ".join(f"({select})" for select in selects)

    def min_and_max(self, column: str, rows: str, params: Sequence[object]) -> Query:
        # An aggregate reads the whole range if the statistics describe it as small.
        ordered = f"SELECT {column} FROM {rows} ORDER BY {column}"
        return f"SELECT ({ordered} LIMIT 1), ({ordered} DESC LIMIT 1)", [*params, *params]

    def row_list(self, rows: str) -> str:
        return rows

    def byte_length(self, text: str) -> str:
        return f"OCTET_LENGTH({text})"

    def character(self, code: int) -> str:
        return f"CHR({code})"

    def exact_text_type(self, column: str, connection: BaseDatabaseWrapper, *, ascii_only: bool = False) -> str:
        return f'{column} COLLATE "C"'

    def long_text_type(self, connection: BaseDatabaseWrapper) -> str:
        return self.exact_text_type("text", connection)

    def drop_index(self, table: str, name: str) -> str:
        return f"DROP INDEX {name}"
