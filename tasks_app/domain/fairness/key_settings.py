"""Writes the settings of fairness keys: their weight, limits and pause.

The caller locks the queue's row first, and publishes LIMITS_CHANGED afterwards.
"""

import logging
from functools import partial
from typing import Final

from django.db.models import Q

from tasks_app.databases import dialect
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS, Tx, run_transaction
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.fairness.changes import KeyChanges
from tasks_app.domain.limits import count_parts, key_gates
from tasks_app.domain.limits.key_gates import KeySettings
from tasks_app.instants import to_datetime
from tasks_app.models import FairnessKey, Queue

logger = logging.getLogger(__name__)

REOPEN_BATCH: Final = 500

_IS_RESTRICTED = Q(paused=True) | Q(max_running__isnull=False) | Q(start_rate_starts__isnull=False)


def store(tx: Tx, queue_id: str, key: str, settings: KeySettings) -> None:
    """The settings also apply to the tasks that are already queued."""
    # A transaction that found the key without limits locks only its count part, not the queue. Wait for such
    # transactions to end, so that the new limits count the tasks that they claim.
    count_parts.wait_for_writers(tx, queue_id)
    now_us = tx.now_us
    gate = key_gates.read(tx, queue_id, [key])[key]
    budget = gate.budget
    full_at = now_us if budget is None else backlogs.full_at(budget, now_us)
    is_partly_spent = full_at > now_us
    is_default = settings == KeySettings()
    # With default settings, the key's row is needed only until its token bucket is full and its hold is over.
    needed_until = max(full_at, gate.held_until)
    if is_default and needed_until <= now_us:
        FairnessKey.objects.filter(queue_id=queue_id, fairness_key=key).delete()
    else:
        starts, per_ms = settings.start_rate or (None, None)
        columns = {
            "weight": settings.weight,
            "paused": settings.paused,
            "max_running": settings.max_running,
            "start_rate_starts": starts,
            "start_rate_per_ms": per_ms,
            "tokens": backlogs.tokens_of(budget, now_us) if budget is not None and is_partly_spent else None,
            "tokens_at": to_datetime(now_us),
            "expires_at": to_datetime(needed_until) if is_default else None,
        }
        FairnessKey.objects.update_or_create(queue_id=queue_id, fairness_key=key, defaults=columns)
    has_restricted_keys = FairnessKey.objects.filter(_IS_RESTRICTED, queue_id=queue_id).exists()
    Queue.objects.filter(pk=queue_id).update(has_restricted_keys=has_restricted_keys)

    changes = KeyChanges()
    changes.of(queue_id, key).has_new_settings = True
    backlogs.apply(tx, changes)


def reopen_all(tx: Tx, queue_id: str) -> None:
    """Makes claims consider every closed key again, after the queue's defaults for keys have changed.

    A claim checks the limits of each key that it considers, and closes those that may not start. A queue can have any
    number of keys, so `tx` reopens only the first batch. The others follow its commit, one transaction each.
    """
    count_parts.wait_for_writers(tx, queue_id)
    last_key = _reopen_batch(tx, queue_id, after="")
    if last_key is not None:
        tx.after_commit(partial(_reopen_rest, queue_id, last_key))


def _reopen_rest(queue_id: str, after: str | None) -> None:
    try:
        while after is not None:
            after = run_transaction(partial(_lock_and_reopen_batch, queue_id=queue_id, after=after))
    except UNAVAILABLE_ERRORS:
        # The new defaults are committed, so the change must not look failed.
        message = "could not reopen all held fairness keys; maintenance will reopen the rest"
        logger.warning(message, exc_info=True, extra={"queue_id": queue_id})


def _lock_and_reopen_batch(tx: Tx, queue_id: str, after: str) -> str | None:
    Queue.objects.select_for_update().get(pk=queue_id)
    return _reopen_batch(tx, queue_id, after)


def _reopen_batch(tx: Tx, queue_id: str, after: str) -> str | None:
    """Returns the last key if more may follow. It pages by key, because claims close keys again between batches."""
    table = f"orbit_key_backlog{backlogs.by_key_index(tx)}"
    rows = tx.rows(
        f"SELECT fairness_key, opens_at FROM {table} WHERE queue_id = %s AND fairness_key > %s"
        " ORDER BY fairness_key LIMIT %s",
        [queue_id, after, REOPEN_BATCH],
    )
    closed_keys = {key for key, opens_at in rows if opens_at != backlogs.OPEN}
    if closed_keys:
        placeholders = dialect.placeholders(closed_keys)
        sql = f"UPDATE {table} SET opens_at = %s WHERE queue_id = %s AND fairness_key IN ({placeholders})"
        tx.execute(sql, [backlogs.OPEN, queue_id, *closed_keys])
    return rows[-1][0] if len(rows) == REOPEN_BATCH else None
