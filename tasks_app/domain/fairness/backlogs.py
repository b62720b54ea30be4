"""Keeps `orbit_key_backlog` in sync with the tasks, and enforces the limits of keys.

Under the queue's lock, each transaction sees the tasks of all earlier ones. Limits are therefore exact, and a row is
never deleted while its group has a claimable task. A row that a crash has left stale is corrected by the next submit
for its key, or by `upkeep/fairness_keys.py`.

Budgets are stored in `orbit_fairness_key`, where a key without settings gets a row that expires when its bucket is
full. One start counts as `per_us` units in a `StartBudget`, and as `TOKENS_PER_START` units in the column `tokens`.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tasks_app.contract import key_choice
from tasks_app.contract.key_choice import Key, Position, RoundRobin
from tasks_app.contract.start_budgets import StartBudget
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain.fairness.changes import Group, KeyChange, KeyChanges, QueueChanges
from tasks_app.domain.limits import key_gates, resource_keys
from tasks_app.domain.limits.key_gates import TOKENS_PER_START, Defaults, KeyGate
from tasks_app.domain.limits.start_limits import KeyLimit
from tasks_app.states import Lane

# Values of `opens_at`, other than the time at which a start rate or a hold allows the next start.
OPEN: Final = 0
CLOSED: Final = 253_402_214_400_000_000  # the year 9999: until a task of the key ends or its settings change

# The columns of a new row in `orbit_fairness_key`.
_COLUMNS = ("queue_id", "fairness_key", "weight", "paused", "tokens", "tokens_at", "expires_at")


class _KeyState(NamedTuple):
    """The columns that are the same in all rows of a key."""

    share: int
    turn: int
    turn_at: int  # when the key got this turn; it breaks ties
    opens_at: int


class _Row(NamedTuple):
    backlog_ref: int
    group: Group
    state: _KeyState
    has_tasks: bool


class _Queue(NamedTuple):
    has_fairness_keys: bool
    key_clock: int
    keyless_turn: int


class _Snapshot(NamedTuple):
    queue: _Queue
    gates: dict[str, KeyGate]
    rows: dict[str, list[_Row]]


def recompute(
    tx: Tx, changes: KeyChanges, *, task_writes: Sequence[Query] = (), also_lock: Collection[str] = ()
) -> tuple[list[int], list[Query]]:
    """Runs `task_writes` and locks the queues, in one round trip.

    Returns the row counts of `task_writes`, and the statements that update the keys. `also_lock` names the other queues
    whose rows the transaction is going to update, so that all are locked in id order.
    """
    if not changes:
        return tx.script(task_writes), []
    queries = _queries(tx, changes, {*changes.queues, *also_lock}, lock=True)
    row_counts, results = tx.script_then_queries(task_writes, queries)
    return row_counts, _statements_from(tx, changes, results)


def apply(tx: Tx, changes: KeyChanges) -> None:
    _, statements = recompute(tx, changes)
    tx.script(statements)


def is_out_of_date(tx: Tx, changes: KeyChanges) -> bool:
    """Whether `apply` would write anything. It takes no locks, so a concurrent change can cause a false alarm."""
    results = tx.queries(*_queries(tx, changes, changes.queues.keys(), lock=False))
    return bool(_statements_from(tx, changes, results))


def refresh(tx: Tx, queue_id: str, keys: Collection[str]) -> None:
    """Builds the rows of keys whose tasks were written without a ledger, as in a change of the namespace's policy."""
    changes = KeyChanges()
    changes.note_new_task(queue_id)  # so that the queue is marked as having fairness keys
    for key in keys:
        sql = (
            "SELECT DISTINCT lane, handler_ref, tier FROM orbit_task"
            f"{tx.dialect.force_index('task_of_fairness_key')}"
            " WHERE queue_id = %s AND state = 'READY' AND fairness_key = %s"
            f" AND lane IN ({Lane.OPEN.value}, {Lane.KEYED.value})"
        )
        changes.of(queue_id, key).groups.update(map(Group._make, tx.rows(sql, [queue_id, key])))
    apply(tx, changes)


def _queries(tx: Tx, changes: KeyChanges, queue_ids: Collection[str], *, lock: bool) -> list[Query]:
    """Returns the reads for `_statements_from`. The queues come first, so that the rest is read after the locks."""
    queries: list[Query] = [
        (
            f"SELECT q.queue_id, q.has_fairness_keys, q.key_clock, q.keyless_turn, {key_gates.DEFAULT_COLUMNS}"
            f" FROM orbit_queue q WHERE q.queue_id IN ({dialect.placeholders(queue_ids)}) ORDER BY q.queue_id"
            f"{tx.dialect.for_update() if lock else ''}",
            sorted(queue_ids),
        )
    ]
    for queue_id, queue in changes.queues.items():
        if queue.keys:
            queries += [key_gates.settings_query(queue_id, queue.keys), _rows_query(tx, queue_id, queue.keys)]
        counted_keys = _always_counted(queue)
        if counted_keys:
            queries.append(key_gates.counts_query(tx, queue_id, counted_keys))
    return queries


def _statements_from(tx: Tx, changes: KeyChanges, results: Sequence[Sequence[Sequence[Any]]]) -> list[Query]:
    remaining = iter(results)
    queue_columns = {queue_id: columns for queue_id, *columns in next(remaining)}
    statements: list[Query] = []
    for queue_id, queue in changes.queues.items():
        settings = next(remaining) if queue.keys else []
        rows = _rows_by_key(next(remaining)) if queue.keys else {}
        counted_keys = _always_counted(queue)
        counts = next(remaining) if counted_keys else []
        if queue_id not in queue_columns:
            continue  # The queue was deleted after these changes were deferred.

        has_keys, clock, keyless_turn, *defaults = queue_columns[queue_id]
        idle_gates = key_gates.idle_gates(Defaults._make(defaults), queue.keys, settings)
        gates = key_gates.with_counts(idle_gates, counts)
        uncounted_gates = {key: gates[key] for key in gates.keys() - counted_keys}
        stored_shares = {key: key_rows[0].state.share for key, key_rows in rows.items()}
        gates |= gates_with_slots(tx, queue_id, uncounted_gates, stored_shares, queue.keys)

        snapshot = _Snapshot(_Queue(bool(has_keys), clock, keyless_turn), gates, rows)
        statements += _statements_for_queue(tx, queue_id, queue, snapshot)
    return statements


def _always_counted(changes: QueueChanges) -> list[str]:
    """Returns the keys whose slots are counted even without limits, which corrects a stale share.

    They are those that gained a claimable task (`groups`), or that changed without a claim or a change of slots. Keys
    that only had tasks claimed or ended change too often to be counted.
    """
    return [key for key, change in changes.keys.items() if change.groups or not (change.claimed or change.slots)]


def gates_with_slots(
    tx: Tx, queue_id: str, idle: Mapping[str, KeyGate], shares: Mapping[str, int], changes: Mapping[str, KeyChange]
) -> dict[str, KeyGate]:
    """Returns the gates with the slots that their keys occupy after this transaction.

    Counting is slow on a busy queue, whose index still has the tasks that have just ended. So only keys with limits are
    counted, and the slots of the others are worked out from their stored shares.
    """
    limited: dict[str, KeyGate] = {}
    adjusted: dict[str, KeyGate] = {}
    for key, gate in idle.items():
        if gate.has_limits:
            limited[key] = gate
        else:
            change = changes[key]
            running_before = key_choice.running_of(shares.get(key, 0), gate.weight)
            # The stored share may be stale, but the key has at least the tasks that were just claimed.
            running_after = max(change.claimed, running_before + change.slots)
            adjusted[key] = gate.after(running=running_after, reserved=0)
    counts = tx.rows(*key_gates.counts_query(tx, queue_id, limited)) if limited else []
    return adjusted | key_gates.with_counts(limited, counts)


def by_key_index(tx: Tx) -> str:
    return tx.dialect.force_unique_index("key_backlog_unique")


def has_tasks_sql(tx: Tx) -> str:
    """Returns a subquery that finds a task in the group of the backlog row `b`."""
    return (
        f"SELECT 1 FROM orbit_task t{tx.dialect.force_index('task_of_fairness_key')}"
        " WHERE t.queue_id = b.queue_id AND t.state = 'READY' AND t.fairness_key = b.fairness_key AND t.lane = b.lane"
        " AND t.handler_ref = b.handler_ref AND t.tier = b.tier LIMIT 1"
    )


def _rows_query(tx: Tx, queue_id: str, keys: Collection[str]) -> Query:
    sql = (
        "SELECT fairness_key, backlog_ref, lane, handler_ref, tier, share, turn, turn_at, opens_at,"
        f" ({has_tasks_sql(tx)}) FROM orbit_key_backlog b{by_key_index(tx)}"
        f" WHERE queue_id = %s AND fairness_key IN ({dialect.placeholders(keys)})"
    )
    return sql, [queue_id, *keys]


def _rows_by_key(rows: Sequence[Sequence[Any]]) -> dict[str, list[_Row]]:
    by_key: dict[str, list[_Row]] = defaultdict(list)
    for key, backlog_ref, lane, handler_ref, tier, *state, has_tasks in rows:
        by_key[key].append(_Row(backlog_ref, Group(lane, handler_ref, tier), _KeyState._make(state), bool(has_tasks)))
    return by_key


def _statements_for_queue(tx: Tx, queue_id: str, changes: QueueChanges, snapshot: _Snapshot) -> list[Query]:
    now_us = tx.now_us
    gates = {key: _admit(gate, changes.keys[key], now_us) for key, gate in snapshot.gates.items()}
    queue, positions = _advance_round_robin(changes, snapshot, now_us)

    inserts: list[Sequence[Any]] = []
    updates: dict[int, _KeyState] = {}
    deletes: list[int] = []
    for key, gate in gates.items():
        turn, turn_at, _ = positions[key]
        share = key_choice.share_of(gate.running, gate.weight)
        state = _KeyState(share, turn, turn_at, opens_at(gate, now_us))
        rows = snapshot.rows[key]
        gained_groups = changes.keys[key].groups
        if gained_groups:
            missing = gained_groups - {row.group for row in rows}
            inserts += [(queue_id, key, *group, *state) for group in sorted(missing)]
        for row in rows:
            if not row.has_tasks:
                deletes.append(row.backlog_ref)
            elif row.state != state:
                updates[row.backlog_ref] = state
    if not queue.has_fairness_keys and (inserts or changes.has_new_tasks):
        queue = queue._replace(has_fairness_keys=True, keyless_turn=key_choice.next_turn(queue.key_clock, weight=1))

    changed_budgets = {
        key: gate.budget for key, gate in gates.items() if gate.budget is not None and changes.keys[key].starts
    }
    statements = _row_statements(tx, inserts, updates, deletes) + _token_statements(tx, queue_id, changed_budgets)
    if queue != snapshot.queue:
        sql = "UPDATE orbit_queue SET has_fairness_keys = %s, key_clock = %s, keyless_turn = %s WHERE queue_id = %s"
        statements.append((sql, [*queue, queue_id]))
    return statements


def _admit(gate: KeyGate, change: KeyChange, now_us: int) -> KeyGate:
    """Spends the transaction's starts, or raises KeyLimit. The gate already counts the claimed tasks."""
    budget = gate.budget
    if change.starts and budget is not None:
        budget = budget.after(change.starts, now_us)
        if budget.level < 0:
            raise KeyLimit
        gate = gate._replace(budget=budget)
    if change.claimed:
        allowance = gate.allowance(now_us)
        if allowance is not None and allowance < 0:
            raise KeyLimit
    return gate


def _advance_round_robin(changes: QueueChanges, snapshot: _Snapshot, now_us: int) -> tuple[_Queue, dict[Key, Position]]:
    """Applies the turns that claims have used, and returns the queue's new clock and each key's position."""
    queue = snapshot.queue
    positions: dict[Key, Position] = {None: Position(queue.keyless_turn, turn_at=0, weight=1)}
    for number, (key, gate) in enumerate(snapshot.gates.items()):
        # Each key gets a `turn_at` one microsecond after the last, which keeps keys that arrive together in order.
        as_newcomer = Position(key_choice.next_turn(queue.key_clock, gate.weight), now_us + number, gate.weight)
        rows = snapshot.rows[key]
        if not rows:
            positions[key] = as_newcomer
            continue
        stored = Position(rows[0].state.turn, rows[0].state.turn_at, gate.weight)
        # After its weight is raised, a key must not wait longer than a new key with that weight would.
        positions[key] = min(stored, as_newcomer) if changes.keys[key].has_new_settings else stored

    round_robin = RoundRobin(queue.key_clock, positions)
    round_robin.replay(changes.turns, now_us)
    queue = queue._replace(key_clock=round_robin.clock, keyless_turn=round_robin.positions[None].turn)
    return queue, round_robin.positions


def opens_at(gate: KeyGate, now_us: int) -> int:
    if gate.closed_reason(now_us) is None:
        return OPEN
    return gate.next_start_at(now_us) or CLOSED


def _row_statements(
    tx: Tx, inserts: Sequence[Sequence[Any]], updates: dict[int, _KeyState], deletes: Sequence[int]
) -> list[Query]:
    statements: list[Query] = []
    if deletes:
        sql = f"DELETE FROM orbit_key_backlog WHERE backlog_ref IN ({dialect.placeholders(deletes)})"
        statements.append((sql, deletes))
    if updates:
        columns = [state._asdict() for state in updates.values()]
        statements.append(tx.dialect.update_by_id("orbit_key_backlog", "backlog_ref", list(updates), columns))
    if inserts:
        names = ("queue_id", "fairness_key", *Group._fields, *_KeyState._fields)
        statements.append(insert_statement("orbit_key_backlog", names, inserts))
    return statements


def _token_statements(tx: Tx, queue_id: str, budgets: Mapping[str, StartBudget]) -> list[Query]:
    if not budgets:
        return []
    default_weight, is_paused = 1, False
    rows = []
    for key, budget in sorted(budgets.items()):
        tokens = tokens_of(budget, budget.level_at)
        expiry = full_at(budget, budget.level_at)
        rows.append((queue_id, key, default_weight, is_paused, tokens, budget.level_at, expiry))
    sql, params = insert_statement("orbit_fairness_key", _COLUMNS, rows)
    # A row with settings never expires (NULL), and no row expires before its hold ends. The hold is checked in SQL,
    # because it may have been committed after this transaction read the row.
    expires_at = "CASE WHEN {old} IS NULL OR orbit_fairness_key.held_until > {new} THEN {old} ELSE {new} END"
    changes = {"tokens": "{new}", "tokens_at": "{new}", "expires_at": expires_at}
    clause = tx.dialect.on_conflict("orbit_fairness_key", ("queue_id", "fairness_key"), changes)
    return [(f"{sql} {clause}", params)]


def tokens_of(budget: StartBudget, now_us: int) -> int:
    """Converts a budget's level for the column `tokens`. It rounds down, so as not to exceed the rate."""
    return budget.level_now(now_us) * TOKENS_PER_START // budget.per_us


def full_at(budget: StartBudget, now_us: int) -> int:
    return budget.next_at(now_us, budget.starts)


def recheck_resource_waiters(tx: Tx, resource_ref: int) -> None:
    """Rechecks a resource key, and adds backlog rows for the tasks that this makes claimable."""
    changes = KeyChanges()
    now_claimable = resource_keys.recheck(tx, resource_ref)
    changes.note_opened(now_claimable)
    apply(tx, changes)
