"""Changes and deletes the rows of an outbox by their IDs. A `database` is Django's connection."""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

ENTRY_TABLE = "orbit_outbox_outboxentry"
COMMAND_TABLE = "orbit_outbox_outboxcommand"
TAG_TABLE = "orbit_outbox_outboxtag"
PLACE_TABLE = "orbit_outbox_outboxplace"

Changes = dict[str, Any]  # the new values of one entry, by column

_MYSQL_CODES = (1267, 1270, 1300, 1366, 3854, 3988)  # mixed collations, invalid strings and failed conversions
_UNTRANSLATABLE = "22P05"  # on PostgreSQL
_NOT_ASCII = re.compile(r"[^\x00-\x7f]+")


def update_where(database: Any, changes: Mapping[int, Changes], guard: str) -> None:
    """Apply the changes to the entries that meet the SQL condition `guard`.

    The changes must make an entry fail `guard`, so that each of the passes below skips those that are done.

    The first pass is a shortcut for MariaDB and MySQL. The second skips locked entries, and the third updates those one
    by one. Waiting for one while holding others could deadlock with a transaction that cancels several tasks.
    """
    if not changes:
        return
    updated = _update_without_message(database, changes, guard)
    if updated < len(changes):
        updated += _update(database, changes, guard)
    # Only an update of several entries skips locked ones.
    if updated != len(changes) and len(changes) != 1:
        _update_one_by_one(database, changes, guard)


def _update_one_by_one(database: Any, changes: Mapping[int, Changes], guard: str) -> None:
    with database.cursor() as cursor:
        cursor.execute(f"SELECT id, {guard} FROM {by_index(database, 'PRIMARY')} WHERE id IN ({id_list(changes)})")
        states = cursor.fetchall()
    for entry_id, can_change in states:
        if can_change:
            _update(database, {entry_id: changes[entry_id]}, guard)


def delete(database: Any, ids: Iterable[int], name: str = ENTRY_TABLE) -> int:
    """Delete rows of the table `name`, and return their number. `ids` must not be empty."""
    table = by_index(database, "PRIMARY", name)
    if database.vendor == "mysql":
        # Even with a hint, `id IN (…)` can scan the table, and would then wait for the project's transactions.
        id_rows = " UNION ALL ".join(f"SELECT {entry_id:d} AS listed_id" for entry_id in sorted(ids))
        statement = f"DELETE {name} FROM ({id_rows}) listed STRAIGHT_JOIN {table} ON id = listed_id"
    else:
        statement = f"DELETE FROM {table} WHERE id IN ({id_list(ids)})"
    with database.cursor() as cursor:
        cursor.execute(statement)
        return int(cursor.rowcount)


def delete_tags_and_places(database: Any, entry_ids: Iterable[int]) -> None:
    """Delete the entries' tags and places. `entry_ids` must not be empty.

    A table is touched only if a request needs it, because the relay may have no grant on that table.
    """
    requests = f"SELECT id, request FROM {by_index(database, 'PRIMARY')} WHERE id IN ({id_list(entry_ids)})"
    with database.cursor() as cursor:
        for member, table, column in (("tags", TAG_TABLE, "entry_id"), ("sequence_key", PLACE_TABLE, "id")):
            cursor.execute(f"{requests} AND request LIKE %s", [f'%"{member}"%'])
            ids_with_member = [entry_id for entry_id, request in cursor.fetchall() if member_of(request, member)]
            if ids_with_member and table in database.introspection.table_names(cursor):
                cursor.execute(f"SELECT id FROM {table} WHERE {column} IN ({id_list(ids_with_member)})")
                row_ids = [row_id for (row_id,) in cursor.fetchall()]
                if row_ids:
                    delete(database, row_ids, table)


def member_of(request: str, name: str) -> object:
    """Return a top-level member of a request, or None. A search is not enough: the payload can have the same name."""
    if f'"{name}"' not in request:
        return None
    try:
        # As an int, a very long number would exceed Python's limit of digits.
        members = json.loads(request, parse_int=float)
    except ValueError:  # The relay refuses a damaged entry itself.
        return None
    return members.get(name) if isinstance(members, dict) else None


def by_index(database: Any, name: str, table: str = ENTRY_TABLE) -> str:
    """Return the table with a hint to use this index. On SQLite, NOT INDEXED leaves only the primary key."""
    if database.vendor not in ("mysql", "sqlite"):
        return table
    if database.vendor == "mysql":
        return f"{table} FORCE INDEX ({name})"
    return f"{table} NOT INDEXED" if name == "PRIMARY" else f"{table} INDEXED BY {name}"


def _update_without_message(database: Any, changes: Mapping[int, Changes], guard: str) -> int:
    """Take a shortcut on MariaDB and MySQL if all entries become SENT. Return how many were updated.

    MariaDB needs a temporary table on disk for a join that sets a TEXT column. So this leaves out `error_message`, and
    updates only the entries in which it is already empty.
    """
    all_are_sent = all(change.get("state") == "SENT" for change in changes.values())
    if database.vendor != "mysql" or len(changes) <= 1 or not all_are_sent:
        return 0
    without_message = {
        entry_id: {column: value for column, value in change.items() if column != "error_message"}
        for entry_id, change in changes.items()
    }
    return _update(database, without_message, f"{guard} AND error_message = ''")


def _update(database: Any, changes: Mapping[int, Changes], guard: str) -> int:
    assignments, values = _assignments(changes)
    ids = id_list(changes)
    if len(changes) == 1 or not database.features.has_select_for_update_skip_locked:
        statement = f"UPDATE {by_index(database, 'PRIMARY')} SET {assignments} WHERE {_listed(database, ids, guard)}"
    else:
        statement = update_unlocked(database, assignments, ids=ids, count=len(changes), guard=guard)
    execute = partial(_count_changed, database)
    return with_storable_text(execute, statement, *values)


def update_unlocked(
    database: Any, assignments: str, *, ids: str, count: int, guard: str, table: str = ENTRY_TABLE
) -> str:
    """Return an update of the `count` entries that the SQL `ids` lists. It skips those that are locked."""
    # With the index on `state`, MySQL would also wait for entries that the project has not committed yet.
    table = by_index(database, "PRIMARY", table)
    rows = f"{table} WHERE {_listed(database, ids, guard)}"
    unlocked = f"SELECT id AS unlocked_id FROM {rows} LIMIT {count:d} FOR UPDATE SKIP LOCKED"
    if database.vendor == "mysql":
        return f"UPDATE ({unlocked}) unlocked STRAIGHT_JOIN {table} ON id = unlocked_id SET {assignments}"
    # With IN, a plan for an empty table may repeat the subquery for each row. An array is built once.
    return f"UPDATE {table} SET {assignments} WHERE id = ANY(ARRAY({unlocked}))"


def in_order_of_update(database: Any, new_values: list[Any], ids: list[int]) -> list[Any]:
    """Return the parameters of `update_unlocked`, if its `ids` are placeholders too."""
    return [*ids, *new_values] if database.vendor == "mysql" else [*new_values, *ids]


def _listed(database: Any, ids: str, guard: str) -> str:
    if database.vendor == "postgresql":
        # IS TRUE hides the condition from the planner, which would look for the IDs among all pending entries.
        guard = f"({guard}) IS TRUE"
    return f"id IN ({ids}) AND {guard}"


def _count_changed(database: Any, statement: str, *values: Any) -> int:
    with database.cursor() as cursor:
        cursor.execute(statement, values)
        return int(cursor.rowcount)


def _assignments(changes: Mapping[int, Changes]) -> tuple[str, list[Any]]:
    clauses: list[str] = []
    parameters: list[Any] = []
    for column in dict.fromkeys(column for change in changes.values() for column in change):
        values = {entry_id: change[column] for entry_id, change in changes.items() if column in change}
        distinct = set(values.values())
        if len(values) == len(changes) and len(distinct) == 1:
            clauses.append(f"{column} = %s")
            parameters += distinct
        else:
            cases = " ".join(f"WHEN {entry_id:d} THEN %s" for entry_id in values)
            clauses.append(f"{column} = CASE id {cases} ELSE {column} END")
            parameters += values.values()
    return ", ".join(clauses), parameters


def id_list(ids: Iterable[int]) -> str:
    return ", ".join(f"{entry_id:d}" for entry_id in ids)


def with_storable_text[ResultT](execute: Callable[..., ResultT], statement: str, *values: Any) -> ResultT:
    """Run `execute(statement, *values)`. If the database cannot store a character, try again with escaped text."""
    try:
        return execute(statement, *values)
    except Exception as error:
        if not is_character_error(error):
            raise
    return execute(statement, *(escaped(value) if isinstance(value, str) else value for value in values))


def is_character_error(error: Exception) -> bool:
    if isinstance(error, UnicodeEncodeError):
        return True
    state = getattr(error.__cause__, "sqlstate", None) or getattr(error.__cause__, "pgcode", None)
    return state == _UNTRANSLATABLE or (bool(error.args) and error.args[0] in _MYSQL_CODES)


def escaped(text: str) -> str:
    """Return the text in ASCII, with JSON's escapes. A JSON document keeps its value."""
    return _NOT_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)
