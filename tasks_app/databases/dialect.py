"""The few places where the SQL of the database engines differs."""

from collections.abc import Mapping, Sequence, Sized
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

# UNIX_TIMESTAMP is exact because the session's zone is +00:00.
MYSQL_NOW_US = "CAST(UNIX_TIMESTAMP(SYSDATE(6)) * 1000000 AS SIGNED)"
_SQLITE_ARMS_MAX = 500  # of one UNION: SQLITE_MAX_COMPOUND_SELECT


def is_mysql(connection: BaseDatabaseWrapper) -> bool:
    return connection.vendor == "mysql"


def for_update(connection: BaseDatabaseWrapper, *, skip_locked: bool = False) -> str:
    """Row locks. SQLite has none and needs none: BEGIN IMMEDIATE admits one writer."""
    if not is_mysql(connection):
        return ""
    return " FOR UPDATE SKIP LOCKED" if skip_locked else " FOR UPDATE"


def insert_ignore(connection: BaseDatabaseWrapper) -> str:
    """Insert unless a row with the same unique key exists."""
    return "INSERT IGNORE INTO" if is_mysql(connection) else "INSERT OR IGNORE INTO"


def insert_or_add(
    connection: BaseDatabaseWrapper,
    table: str,
    key: Sequence[str],
    numbers: Sequence[str],
    rows: Sequence[Sequence[Any]],
) -> tuple[str, list[Any]]:
    """Inserts rows (key, then numbers), or adds their numbers to the rows that have the same (unique) key."""
    if is_mysql(connection):
        clause = "ON DUPLICATE KEY UPDATE " + ", ".join(f"{name} = {name} + VALUES({name})" for name in numbers)
    else:
        sums = ", ".join(f"{name} = {name} + excluded.{name}" for name in numbers)
        clause = f"ON CONFLICT ({', '.join(key)}) DO UPDATE SET {sums}"
    one = f"({placeholders([*key, *numbers])})"
    sql = f"INSERT INTO {table} ({', '.join([*key, *numbers])}) VALUES {', '.join([one] * len(rows))} {clause}"
    return sql, [value for row in rows for value in row]


def force_index(connection: BaseDatabaseWrapper, name: str) -> str:
    return f" FORCE INDEX ({name})" if is_mysql(connection) else f" INDEXED BY {name}"


def force_unique_index(connection: BaseDatabaseWrapper, name: str) -> str:
    """Like `force_index`, for a unique constraint. SQLite names such an index itself, and uses it without a hint."""
    return force_index(connection, name) if is_mysql(connection) else ""


def force_primary_key(connection: BaseDatabaseWrapper) -> str:
    """The hint for `WHERE id IN (…)`. Without it, InnoDB scans a table that its statistics still describe as small."""
    return force_unique_index(connection, "PRIMARY")


def placeholders(values: Sized) -> str:
    return ", ".join(["%s"] * len(values))


def union_all(connection: BaseDatabaseWrapper, selects: Sequence[str]) -> str:
    """Combines SELECTs that each have their own ORDER BY and LIMIT."""
    if is_mysql(connection):
        return " UNION ALL ".join(f"({select})" for select in selects)
    if len(selects) > _SQLITE_ARMS_MAX:
        middle = len(selects) // 2
        selects = [union_all(connection, selects[:middle]), union_all(connection, selects[middle:])]
    return " UNION ALL ".join(f"SELECT * FROM ({select})" for select in selects)


def min_and_max(connection: BaseDatabaseWrapper, column: str, rows: str, params: list[Any]) -> tuple[str, list[Any]]:
    """Both ends of an index range, by two seeks. SQLite would read the whole range for two aggregates in one SELECT."""
    if is_mysql(connection):
        return f"SELECT MIN({column}), MAX({column}) FROM {rows}", params
    return f"SELECT (SELECT MIN({column}) FROM {rows}), (SELECT MAX({column}) FROM {rows})", params * 2


def case_by_id(column: str, keyed: Sequence[tuple[Any, Any]]) -> tuple[str, list[Any]]:
    """`CASE column WHEN id THEN value …`: a different value for each row of one UPDATE."""
    arms = " ".join(["WHEN %s THEN %s"] * len(keyed))
    return f"CASE {column} {arms} END", [part for pair in keyed for part in pair]


def update_by_id(
    connection: BaseDatabaseWrapper, table: str, key: str, row_ids: Sequence[Any], rows: Sequence[Mapping[str, Any]]
) -> tuple[str, list[Any]]:
    """Builds one UPDATE that sets the same columns of several rows, each to its own values."""
    assignments: list[str] = []
    params: list[Any] = []
    for name in rows[0]:
        value, value_params = value_by_id(key, row_ids, [columns[name] for columns in rows])
        assignments.append(f"{name} = {value}")
        params += value_params
    update = f"UPDATE {table}{force_primary_key(connection)} SET {', '.join(assignments)}"
    return f"{update} WHERE {key} IN ({placeholders(row_ids)})", [*params, *row_ids]


def value_by_id(key: str, row_ids: Sequence[Any], values: Sequence[Any]) -> tuple[str, list[Any]]:
    """Builds an expression for each row's value. It uses CASE only if the values differ."""
    if values.count(values[0]) == len(values):
        return "%s", [values[0]]
    return case_by_id(key, list(zip(row_ids, values, strict=True)))
