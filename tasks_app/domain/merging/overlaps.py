"""Handles the cases in which two unfinished tasks have the same unique key.

The key's row can name only the newest task, so the loan records the other. A claim reads both rows, and keeps the two
tasks from running at once (`earlier_runs.py`). The task in the loan, the *borrower*, is one of these:

- An older task that was UNKNOWN or stopping when a call took its key.
- The replay of a failed task that halts its sequence, if a task behind it has taken the key. Refusing the replay as a
  duplicate would be a deadlock, because that task waits for the replay.

The lock on the key's row protects the loan too.

Canceling a task frees its unique key at once, but its worker needs time to stop it. Submissions and sweeps therefore
postpone the next task with that key by `RECHECK_US` at a time, so the transaction that ends the canceled task need not
wake it.
"""

import hashlib
import json
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Task, UniqueKey
from tasks_app.states import TaskState

RECHECK_US: Final = US_PER_SECOND // 2


class KeyUsers(NamedTuple):
    """The tasks that a key's row and its loan name. Either may have ended."""

    key_id: str
    newest_id: str | None
    borrower_id: str | None


def users_of_keys(task_ids: Collection[str]) -> dict[str, KeyUsers]:
    """Returns the users of each task's unique key, by task ID. Tasks without one are left out."""
    if not task_ids:
        return {}
    scopes = with_ids(Task, task_ids).values_list("pk", "queue_id", "handler__handler", "unique_key")
    key_ids = {task_id: key_id(queue_id, handler, key) for task_id, queue_id, handler, key in scopes if key is not None}
    row_ids = [*key_ids.values(), *map(loan_id, key_ids.values())]
    named = dict(with_ids(UniqueKey, row_ids).values_list("pk", "task_id"))
    return {task_id: KeyUsers(key, named.get(key), named.get(loan_id(key))) for task_id, key in key_ids.items()}


def try_to_borrow(tx: Tx, seen: KeyUsers, task_id: str) -> None:
    """Lends the key to a locked task, unless another transaction has locked the key or changed its loan.

    `seen` is what the caller read without a lock. Keys precede tasks in the lock order, so this does not wait for the
    key.
    """
    if seen.newest_id is None:
        # Retention has deleted the key's row. An empty one is inserted, so that there is a row to lock.
        tx.execute(*tx.dialect.insert_ignore(insert_statement("orbit_unique_key", ["key_id"], [[seen.key_id]])))
    is_locked = bool(with_ids(UniqueKey, [seen.key_id]).select_for_update(skip_locked=True).values_list("pk"))
    if is_locked and users_of_keys([task_id])[task_id].borrower_id == seen.borrower_id:
        tx.script(loan_statements(loan_id(seen.key_id), task_id))


def loan_statements(loan: str, task_id: str | None) -> list[Query]:
    delete = "DELETE FROM orbit_unique_key WHERE key_id = %s", [loan]
    return [delete, insert_statement("orbit_unique_key", ["key_id", "task_id"], [[loan, task_id]])]


def key_id(queue_id: str, handler: str, unique_key: str) -> str:
    """Leaves out the handler's version, so that a key still applies after a deploy."""
    return _stored_id([queue_id, handler, unique_key])


def loan_id(key_id: str) -> str:
    return _stored_id([key_id, "borrowed"])


def _stored_id(parts: list[str]) -> str:
    """The IDs are stored, so the format must never change."""
    return hashlib.sha256(json.dumps(parts).encode("ascii")).hexdigest()[:32]


def postponements(tx: Tx, tasks: Iterable[TaskRow]) -> dict[str, int]:
    """Returns when to check again each scheduled task whose first start must wait for a stopping task, by ID."""
    first_starts = {task.task_id: task for task in tasks if task.state is TaskState.SCHEDULED and not task.attempts}
    waiting = with_key_of_stopping_task(tx, first_starts)
    return {task_id: next_check_at(tx.now_us, first_starts[task_id].deadline_at) for task_id in waiting}


def with_key_of_stopping_task(tx: Tx, task_ids: Collection[str]) -> set[str]:
    if not task_ids:
        return set()
    select = (
        "SELECT task_id, queue_id, unique_key,"
        " (SELECT h.handler FROM orbit_handler h WHERE h.handler_ref = t.handler_ref) FROM orbit_task t"
    )
    unique = tx.rows(
        f"{select}{tx.dialect.force_primary_key()}"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)}) AND unique_key IS NOT NULL",
        sorted(task_ids),
    )
    if not unique:
        return set()
    queue_ids = sorted({queue_id for _, queue_id, *_ in unique})
    stopping = tx.rows(
        f"{select}{tx.dialect.force_index('task_to_claim')} WHERE queue_id IN ({dialect.placeholders(queue_ids)})"
        " AND state = 'RUNNING' AND cancel_requested_at IS NOT NULL AND unique_key IS NOT NULL",
        queue_ids,
    )
    # A unique key applies within a queue and a handler.
    scopes = {tuple(scope) for _, *scope in stopping}
    return {task_id for task_id, *scope in unique if tuple(scope) in scopes}


def next_check_at(now_us: int, deadline_at: int | None) -> int:
    """Returns a postponed task's next `available_at`, which must always be before its deadline."""
    return now_us + RECHECK_US if deadline_at is None else min(now_us + RECHECK_US, deadline_at - 1)
