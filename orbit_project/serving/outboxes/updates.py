"""Updates and deletes batches of outbox entries, as `orbit_sdk.contrib.django.outbox.relay.outbox_table` does."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper

ENTRY_TABLE: Final = "orbit_outbox_outboxentry"
COMMAND_TABLE: Final = "orbit_outbox_outboxcommand"

Changes = dict[str, Any]  # the new values of one entry, by column


def update_pending(
    database: BaseDatabaseWrapper, changes: Mapping[int, Changes], *, only_untried: bool = False
) -> None:
    """Apply the changes, by entry ID, in one statement. An entry that is no longer PENDING stays as it is.

    The statement skips locked entries: waiting for one while it holds the others could deadlock with a transaction of
    the project that cancels several tasks. Those entries are then updated one by one.

    With `only_untried`, an entry that has attempts also stays as it is.
    """
    guard = "state = 'PENDING' AND attempts = 0" if only_untried else "state = 'PENDING'"
    updated = _update_without_message(database, changes, guard)
    if updated < len(changes):
        updated += _update(database, changes, guard)
    if updated == len(changes) or len(changes) == 1:
        return
    with database.cursor() as cursor:
        cursor.execute(f"SELECT id, {guard} FROM {by_index(database, 'PRIMARY')} WHERE id IN ({_id_list(changes)})")
        states = cursor.fetchall()
    for entry_id, can_change in states:
        if can_change:
            _update(database, {entry_id: changes[entry_id]}, guard)


def delete(database: BaseDatabaseWrapper, ids: Iterable[int]) -> None:
    """Delete the entries with these IDs, of which there is at least one."""
    table = by_index(database, "PRIMARY")
    if database.vendor == "mysql":
        # Even with a hint, `id IN (…)` can scan the table, and would then wait for the project's transactions.
        listed = " UNION ALL ".join(f"SELECT {entry_id:d} AS listed_id" for entry_id in sorted(ids))
        statement = f"DELETE {ENTRY_TABLE} FROM ({listed}) listed STRAIGHT_JOIN {table} ON id = listed_id"
    else:
        statement = f"DELETE FROM {table} WHERE id IN ({_id_list(ids)})"
    with database.cursor() as cursor:
        cursor.execute(statement)


def by_index(database: BaseDatabaseWrapper, name: str) -> str:
    """Return the table for a FROM clause, with a hint to use this index."""
    if database.vendor == "mysql":
        return f"{ENTRY_TABLE} FORCE INDEX ({name})"
    return f"{ENTRY_TABLE} NOT INDEXED" if name == "PRIMARY" else f"{ENTRY_TABLE} INDEXED BY {name}"


def _update_without_message(database: BaseDatabaseWrapper, changes: Mapping[int, Changes], guard: str) -> int:
    """If a whole batch was sent, update the entries that have no error message to clear, and return how many.

    MariaDB needs a temporary table on disk for a join that sets a TEXT column.
    """
    is_sent = all(change.get("state") == "SENT" for change in changes.values())
    if database.vendor != "mysql" or len(changes) <= 1 or not is_sent:
        return 0
    rest = {
        entry_id: {column: value for column, value in change.items() if column != "error_message"}
        for entry_id, change in changes.items()
    }
    return _update(database, rest, f"{guard} AND error_message = ''")


def _update(database: BaseDatabaseWrapper, changes: Mapping[int, Changes], guard: str) -> int:
    assignments, values = _assignments(changes)
    # With the index on `state`, MySQL would also wait for entries that the project has not committed yet.
    table = by_index(database, "PRIMARY")
    pending = f"id IN ({_id_list(changes)}) AND {guard}"
    if len(changes) == 1 or not database.features.has_select_for_update_skip_locked:
        statement = f"UPDATE {table} SET {assignments} WHERE {pending}"
    else:
        unlocked = f"SELECT id AS unlocked_id FROM {table} WHERE {pending} LIMIT {len(changes)} FOR UPDATE SKIP LOCKED"
        statement = f"UPDATE ({unlocked}) unlocked STRAIGHT_JOIN {table} ON id = unlocked_id SET {assignments}"
    with database.cursor() as cursor:
        cursor.execute(statement, values)
        return int(cursor.rowcount)


def _assignments(changes: Mapping[int, Changes]) -> tuple[str, list[Any]]:
    """Return the SET clause and its parameters. Each column gets a CASE over the entries that change it."""
    clauses: list[str] = []
    parameters: list[Any] = []
    for column in dict.fromkeys(column for change in changes.values() for column in change):
        values = {entry_id: change[column] for entry_id, change in changes.items() if column in change}
        cases = " ".join(f"WHEN {entry_id:d} THEN %s" for entry_id in values)
        clauses.append(f"{column} = CASE id {cases} ELSE {column} END")
        parameters += values.values()
    return ", ".join(clauses), parameters


def _id_list(ids: Iterable[int]) -> str:
    return ", ".join(f"{entry_id:d}" for entry_id in ids)
