"""Notes in `KeyChanges` how a ledger's tasks affect their fairness keys, and writes the keys in the cheapest way."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from tasks_app.contract import key_choice
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.fairness import backlogs, deferred
from tasks_app.domain.fairness.changes import Group, KeyChange, KeyChanges
from tasks_app.domain.limits import key_gates
from tasks_app.domain.limits.key_gates import Defaults, KeyRow
from tasks_app.domain.limits.quotas import CounterWrites
from tasks_app.states import LEASED, Lane, TaskState


@dataclass(slots=True)
class LedgerKeys(KeyChanges):
    # A claim counts slots in the task rows, which lack this transaction's changes until the ledger writes them. So it
    # adds this change, by queue, for tasks without a key, and `KeyChange.unwritten_slots` for the others.
    keyless_slots: defaultdict[str, int] = field(default_factory=partial(defaultdict, int))

    def note_added(self, task: TaskRow) -> None:
        if task.fairness_key is not None:
            self.note_new_task(task.queue_id)  # This marks the queue as having fairness keys.
            if task.state is TaskState.READY:
                self.note_ready(task)

    def note_move(self, task: TaskRow, before: TaskState, to: TaskState) -> None:
        slots = (to in LEASED) - (before in LEASED)
        if task.fairness_key is None:
            self.keyless_slots[task.queue_id] += slots
            return
        if slots or before is TaskState.READY:
            change = self.of(task.queue_id, task.fairness_key)
            change.slots += slots
            change.may_be_empty |= before is TaskState.READY  # It may have been the last task of its backlog.
        if slots > 0:
            self.note_claim(task.queue_id, task.fairness_key, is_started=to is TaskState.RUNNING)
        if to is TaskState.READY:
            self.note_ready(task)

    def note_ready(self, task: TaskRow) -> None:
        """Notes a READY task as claimable. One with a resource key becomes so only when it gets a permit."""
        if task.fairness_key is not None and task.lane == Lane.OPEN:
            self.note_claimable(task.queue_id, task.fairness_key, Group(task.lane, task.handler_ref, task.tier))

    def note_postponed(self, task: TaskRow) -> None:
        """Notes that a READY task is hidden from claims for a while."""
        if task.fairness_key is not None:
            self.of(task.queue_id, task.fairness_key).may_be_empty = True

    def note_tasks_written(self) -> None:
        """The ledger calls this after it has written the task rows, so that claims do not count the changes twice."""
        self.keyless_slots.clear()
        for queue in self.queues.values():
            for change in queue.keys.values():
                change.slots_written = change.slots

    def write(self, tx: Tx, task_writes: Sequence[Query], counters: CounterWrites) -> list[int]:
        """Writes the keys, tasks and counters. The row counts begin with the tasks', and end with the counters'."""
        writes = [*task_writes, *counters.statements]
        # Changes that only reorder keys without limits can be *deferred*: they stay in memory until a job writes them.
        # Only this server's count parts are locked then, and not the queues.
        if deferred.is_possible(tx, self, counters.parts):
            return deferred.apply(tx, self, after=writes)
        # The keys' rows may be changed only under their queue's lock. If the counter updates take that lock anyway, a
        # transaction that only ends attempts can send them first. That usually saves the second round trip.
        if self.only_free_slots and all(map(counters.locks_queue_for_running_tasks, self.queues)):
            return _write_ended_attempts(tx, self, after=writes)
        row_counts, key_writes = backlogs.recompute(tx, self, task_writes=task_writes, also_lock=counters.queues)
        return row_counts + tx.script([*key_writes, *counters.statements])


def _write_ended_attempts(tx: Tx, changes: KeyChanges, *, after: Sequence[Query]) -> list[int]:
    """Runs `after`, which must lock the queues, then updates the keys. Returns the row counts of `after`.

    Most keys have no settings, so one statement lowers their shares without reading them. Keys with a weight or limits
    are read and recomputed, because they may open again. A key whose limits come from its queue gets both, but its
    slots are counted afresh, so nothing is subtracted twice.
    """
    queues = {queue_id: queue.keys for queue_id, queue in changes.queues.items()}
    share_updates = [_lower_plain_shares(tx, queue_id, keys) for queue_id, keys in queues.items()]
    queries = [_rows_with_settings_query(tx, queue_id, keys) for queue_id, keys in queues.items()]
    row_counts, results = tx.script_then_queries([*after, *share_updates], queries)
    for (queue_id, keys), rows in zip(queues.items(), results, strict=True):
        if rows:
            _recompute(tx, queue_id, keys, rows)
    return row_counts[: len(after)]


def _lower_plain_shares(tx: Tx, queue_id: str, keys: Mapping[str, KeyChange]) -> Query:
    """Returns the update that takes the freed slots off the shares of keys without a row in `orbit_fairness_key`."""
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
    """Returns the query for the backlogs of those keys that have their own settings, or limits from their queue."""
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
