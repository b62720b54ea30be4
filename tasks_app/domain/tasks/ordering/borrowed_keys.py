"""Lets a replay borrow its unique key from a later task of the same sequence.

A failed task halts its sequence until it is replayed or dismissed. A task that waits behind it may have taken the same
unique key. Refusing the replay as a duplicate would be a deadlock, because that task waits for the replay.

So the waiting task, the *lender*, keeps the key's row in `UniqueKey`, and a second row, the *loan*, names the replay.
The lock on the first row protects both. `submission/unique_keys.py` writes loans, and claims check them.
"""

import hashlib
import json
from collections.abc import Collection

from tasks_app.databases.index_hints import with_ids
from tasks_app.models import Task, UniqueKey


def lenders_that_must_wait(task_ids: Collection[str]) -> set[str]:
    """Returns those of the tasks whose unique key another unfinished task has borrowed."""
    if not task_ids:
        return set()
    scopes = with_ids(Task, task_ids).values_list("pk", "queue_id", "handler__handler", "unique_key")
    loan_ids = {
        task_id: loan_id(key_id(queue_id, handler, unique_key))
        for task_id, queue_id, handler, unique_key in scopes
        if unique_key is not None
    }
    # `borrowers` maps the ID of each loan that exists to the task that it names.
    borrowers = dict(with_ids(UniqueKey, loan_ids.values()).values_list("pk", "task_id"))
    if not borrowers:
        return set()
    unfinished = with_ids(Task, borrowers.values()).filter(finished_at=None)
    active = set(unfinished.values_list("pk", flat=True))
    # A task that is itself the borrower does not wait.
    return {task_id for task_id, loan in loan_ids.items() if borrowers.get(loan) in active - {task_id}}


def key_id(queue_id: str, handler: str, unique_key: str) -> str:
    """Returns the ID of a key's row. It has no handler version, so that a key still applies after a deploy."""
    return _stored_id([queue_id, handler, unique_key])


def loan_id(key_id: str) -> str:
    """Returns the ID of the row that names the task that borrowed the key last."""
    return _stored_id([key_id, "borrowed"])


def _stored_id(parts: list[str]) -> str:
    """Hashes the parts into the ID of a row. The IDs are stored, so the format must never change."""
    return hashlib.sha256(json.dumps(parts).encode("ascii")).hexdigest()[:32]
