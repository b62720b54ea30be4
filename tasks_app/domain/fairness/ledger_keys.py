"""Updates the shares of fairness keys in a transaction that only ends attempts, as a shortcut for `backlogs.py`.

Most keys have no settings, so one statement lowers their shares without reading them. Keys with a weight or limits are
read and recomputed, because they may open again.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.fairness.changes import KeyChange, KeyChanges
from tasks_app.domain.limits import key_gates
from tasks_app.domain.limits.key_gates import Defaults, KeyRow
from tasks_app.rules import key_choice


def apply(tx: Tx, changes: KeyChanges, *, after: Sequence[Query]) -> list[int]:
    """Runs `after`, which must lock the queues, then updates the keys. Returns the row counts of `after`."""
    queues = {queue_id: queue.keys for queue_id, queue in changes.queues.items()}
    share_updates = [_lower_plain_shares(tx, queue_id, keys) for queue_id, keys in queues.items()]
    queries = [_rows_with_settings_query(tx, queue_id, keys) for queue_id, keys in queues.items()]
    row_counts, results = tx.script_then_queries([*after, *share_updates], queries)
    for (queue_id, keys), rows in zip(queues.items(), results, strict=True):
        if rows:
            _recompute(tx, queue_id, keys, rows)
    return row_counts[: len(after)]


def _lower_plain_shares(tx: Tx, queue_id: str, keys: Mapping[str, KeyChange]) -> Query:
    amounts = [key_choice.share_of(-change.slots, weight=1) for change in keys.values()]
    amount, amount_params = dialect.value_by_id("fairness_key", list(keys), amounts)
    sql = (
        f"UPDATE orbit_key_backlog{backlogs.by_key_index(tx)}"
        f" SET share = CASE WHEN share > {amount} THEN share - {amount} ELSE 0 END"
        f" WHERE queue_id = %s AND fairness_key IN ({dialect.placeholders(keys)}) AND (SELECT 1"
        " FROM orbit_fairness_key k WHERE k.queue_id = %s AND k.fairness_key = orbit_key_backlog.fairness_key) IS NULL"
    )
    return sql, [*amount_params, *amount_params, queue_id, *keys, queue_id]


def _rows_with_settings_query(tx: Tx, queue_id: str, keys: Mapping[str, KeyChange]) -> Query:
    sql = (
        f"SELECT b.fairness_key, backlog_ref, share, opens_at, {key_gates.DEFAULT_COLUMNS}, {key_gates.KEY_COLUMNS}"
        f" FROM orbit_queue q JOIN orbit_key_backlog b{backlogs.by_key_index(tx)} ON b.queue_id = q.queue_id"
        " LEFT JOIN orbit_fairness_key k ON k.queue_id = b.queue_id AND k.fairness_key = b.fairness_key"
        f" WHERE q.queue_id = %s AND b.fairness_key IN ({dialect.placeholders(keys)})"
        " AND COALESCE(k.weight, q.key_max_running, q.key_start_rate_starts) IS NOT NULL"
    )
    return sql, [queue_id, *keys]


def _recompute(tx: Tx, queue_id: str, keys: Mapping[str, KeyChange], rows: Sequence[Sequence[Any]]) -> None:
    idle, shares = {}, {}
    for key, _, share, _, max_running, starts, per_ms, *settings in rows:
        idle[key] = key_gates.idle_gate(Defaults(max_running, starts, per_ms), KeyRow._make(settings))
        shares[key] = share
    gates = backlogs.gates_with_slots(tx, queue_id, idle, shares, keys)
    updates = {}
    for key, backlog_ref, stored_share, stored_opens_at, *_ in rows:
        gate = gates[key]
        share = key_choice.share_of(gate.running, gate.weight)
        opens_at = backlogs.opens_at(gate, tx.now_us)
        if (share, opens_at) != (stored_share, stored_opens_at):
            updates[backlog_ref] = {"share": share, "opens_at": opens_at}
    if updates:
        tx.execute(*tx.dialect.update_by_id("orbit_key_backlog", "backlog_ref", list(updates), list(updates.values())))
