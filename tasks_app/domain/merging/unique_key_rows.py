"""Reads and writes the two rows that name a unique key's tasks. The lock on the first protects both.

The key's own row names its newest task. A second row names its borrower, which is one of these:

- An older task that was UNKNOWN or stopping when a call took its key.
- The replay of a failed task that halts its sequence, if a task behind it has taken the key. Refusing the replay as a
  duplicate would be a deadlock, because that task waits for the replay.

`earlier_runs.py` keeps the two tasks from running at once.
"""

import hashlib
import json
from collections.abc import Collection
from typing import NamedTuple

from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.models import Task, UniqueKey


class KeyUsers(NamedTuple):
    """The tasks that a key's rows name. Either may have ended."""

    key_id: str
    newest_id: str | None
    borrower_id: str | None


def key_id(queue_id: str, handler: str, unique_key: str) -> str:
    """Leaves out the handler's version, so that a key still applies after a deploy."""
    return _stored_id([queue_id, handler, unique_key])


def borrower_row_id(key_id: str) -> str:
    return _stored_id([key_id, "borrowed"])


def _stored_id(parts: list[str]) -> str:
    """The IDs are stored, so the format must never change."""
    return hashlib.sha256(json.dumps(parts).encode("ascii")).hexdigest()[:32]


def users_of_keys(task_ids: Collection[str]) -> dict[str, KeyUsers]:
    """Returns the users of each task's unique key, by task ID. Tasks without one are left out."""
    if not task_ids:
        return {}
    scopes = with_ids(Task, task_ids).values_list("pk", "queue_id", "handler__handler", "unique_key")
    key_ids = {task_id: key_id(queue_id, handler, key) for task_id, queue_id, handler, key in scopes if key is not None}
    row_ids = [*key_ids.values(), *map(borrower_row_id, key_ids.values())]
    named = dict(with_ids(UniqueKey, row_ids).values_list("pk", "task_id"))
    return {task_id: KeyUsers(key, named.get(key), named.get(borrower_row_id(key))) for task_id, key in key_ids.items()}


def try_to_borrow(tx: Tx, seen: KeyUsers, task_id: str) -> None:
    """Makes a locked task the borrower, unless another transaction has locked the key or changed its borrower.

    `seen` is what the caller read without a lock.
    """
    if _try_to_lock(tx, seen) and users_of_keys([task_id])[task_id].borrower_id == seen.borrower_id:
        tx.script(borrower_statements(seen.key_id, task_id))


def _try_to_lock(tx: Tx, key: KeyUsers) -> bool:
    """Does not wait, because the caller has locked a task, and keys precede tasks in the lock order."""
    if key.newest_id is None:
        # Retention has deleted the key's row. An empty one is inserted, so that there is a row to lock.
        tx.execute(*tx.dialect.insert_ignore(insert_statement("orbit_unique_key", ["key_id"], [[key.key_id]])))
    return bool(with_ids(UniqueKey, [key.key_id]).select_for_update(skip_locked=True).values_list("pk"))


def borrower_statements(key_id: str, task_id: str | None) -> list[Query]:
    row_id = borrower_row_id(key_id)
    delete = "DELETE FROM orbit_unique_key WHERE key_id = %s", [row_id]
    return [delete, insert_statement("orbit_unique_key", ["key_id", "task_id"], [[row_id, task_id]])]
