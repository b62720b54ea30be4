"""The SQL of PostgreSQL, for the places where the engines differ. `Dialect` documents the members."""

import hashlib
import struct
from collections.abc import Collection, Mapping, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.dialect import Dialect, Preparable, Query, Rows, assignments, insert_statement, placeholders
from tasks_app.databases.postgresql import schema_indexes


class PostgreSQLDialect(Dialect):
    # now() would be the start of the transaction.
    now_us_sql = "CAST(EXTRACT(EPOCH FROM clock_timestamp()) * 1000000 AS bigint)"
    has_single_writer = False
    has_loose_index_scan = False
    needs_bookmarks = True
    seeks_among_nulls = True  # NULL entries have their own index.
    ordered_join = "JOIN"  # PostgreSQL cannot be told which table to read first.
    digest_type = "bytea"
    table_bytes_sql = "SELECT pg_relation_size(%s::regclass)"

    def for_update(self, *, skip_locked: bool = False) -> str:
        return " FOR UPDATE SKIP LOCKED" if skip_locked else " FOR UPDATE"

    def lock_for_writes_or_fail(self, table: str) -> str:
        return f"LOCK TABLE {table} IN ROW EXCLUSIVE MODE NOWAIT"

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

    def combine_writes(self, writes: Sequence[Query]) -> list[Query]:
        if len(writes) < 2:
            return list(writes)
        *others, last = (sql for sql, _ in writes)
        clauses = ", ".join(f"write_{number} AS ({sql})" for number, sql in enumerate(others))
        kind = Preparable if all(isinstance(sql, Preparable) for sql, _ in writes) else str
        return [(kind(f"WITH {clauses} {last}"), [value for _, params in writes for value in params])]

    def force_index(self, name: str) -> str:
        return schema_indexes.hint(name)

    def force_unique_index(self, name: str) -> str:
        return schema_indexes.hint(name)

    def opaque(self, expression: str) -> str:
        return f"(SELECT {expression})"  # A subquery is evaluated after planning.

    def union_all(self, selects: Sequence[str]) -> str:
        return " UNION ALL ".join(f"({select})" for select in selects)

    def for_each(self, select: str, names: Sequence[str], rows: Rows) -> Query:
        # A lateral join is planned once. In a UNION, planning each part would take longer than running it.
        columns = {name: f"each_{name}" for name in names}
        values = ", ".join([f"({placeholders(names)})"] * len(rows))
        listed = f"(VALUES {values}) listed ({', '.join(columns.values())})"
        sql = f"SELECT found.* FROM {listed}, LATERAL ({select.format_map(columns)}) found"
        return sql, [value for row in rows for value in row]

    def lock_first(self, columns: str, table: str, key: str, row_ids: Sequence[str], where: str, count: int) -> Query:
        if len(row_ids) <= count:
            return super().lock_first(columns, table, key, row_ids, where, count)
        # A lateral join visits the rows in the order of the list, and locks no more of them once it has `count`.
        lock_row = f"SELECT {columns} FROM {table} WHERE {key} = listed_id AND {where} FOR UPDATE SKIP LOCKED"
        sql = (
            f"SELECT found.* FROM unnest(ARRAY[{placeholders(row_ids)}]) listed_id, LATERAL ({lock_row}) found LIMIT %s"
        )
        return sql, [*row_ids, count]

    def null_order(self, column: str) -> str:
        # The planner treats a column as constant only if it is compared with `=`. After IS NULL, the ORDER BY must
        # therefore name the column too, to match the index.
        return f"{column}, "

    def oldest_first(self, key: str) -> str:
        # New rows fill the space of deleted ones, so equal index entries are not in order of age by themselves. To
        # avoid a sort, the index must end with `key`.
        return f" ORDER BY {key}"

    def newest_nulls_first(self, column: str, key: str) -> str:
        return f"{column} IS NULL ORDER BY {key} DESC"

    def key_locks(self, keys: Collection[str]) -> list[Query]:
        # The locks are sorted, so that overlapping batches cannot deadlock. Each is named by two numbers, because
        # PostgreSQL keeps such advisory locks apart from those that are named by one.
        pairs = sorted({struct.unpack_from(">ii", hashlib.sha256(key.encode()).digest()) for key in keys})
        rows = ", ".join(["(%s, %s)"] * len(pairs))
        sql = f"SELECT pg_advisory_xact_lock(high::int, low::int) FROM (VALUES {rows}) AS pairs (high, low)"
        return [(Preparable(sql), [number for pair in pairs for number in pair])]

    def with_current_subqueries(self, locking_read: Query) -> list[Query]:
        # After a lock wait, PostgreSQL reads only the locked row again, so subqueries may have missed a commit. The
        # second run has the lock already, and sees current data.
        return [locking_read, locking_read]

    def seek_lists(self, values: Collection[str]) -> list[Collection[str]]:
        return [[value] for value in values]  # Before version 17, a list can become a filter on the whole range.

    def filter_only(self, column: str) -> str:
        # From a test of the bare column, the planner would infer IS NOT NULL, and so may use another partial index.
        return f"COALESCE({column})"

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
