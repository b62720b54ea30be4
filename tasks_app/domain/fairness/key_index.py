"""Reads the fairness keys whose turn is next in a queue, without locks.

The stored rows lack two kinds of *unwritten* changes, which are applied to what is read: this transaction's own
(`changes`), and those that this server's earlier transactions have committed but deferred (`deferred.unwritten`).
"""

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from tasks_app.contract import key_choice
from tasks_app.contract.key_choice import Contender, Key, Position, RoundRobin
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims import ready_index
from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.ready_index import Read, Seek
from tasks_app.domain.core.claims.values import Candidate
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.fairness import backlogs, deferred
from tasks_app.domain.fairness.changes import Group, KeyChange
from tasks_app.domain.limits import key_gates
from tasks_app.domain.limits.key_gates import Defaults, KeyGate, KeyRow
from tasks_app.states import Lane

_DUE_KEYS_MAX = 64
_CHECK_ROWS_SECONDS = 2.0

_checks_rows_until: dict[str, float] = {}  # by queue, in monotonic seconds; a wrong entry costs only time


class Backlog(NamedTuple):
    """Its `gate` includes this transaction's changes."""

    backlog_ref: int | None  # None if this transaction has yet to write the row
    key: str
    group: Group
    turn: int
    turn_at: int  # when it got that turn; this breaks ties
    opens_at: int  # `backlogs.OPEN` (0), or until when the key is closed
    gate: KeyGate


class FirstKeys(NamedTuple):
    clock: int  # a counter, not a time
    next_opens_at: int | None  # of the closed key that opens first
    backlogs: list[Backlog]
    # The tasks without a key have no backlog rows, so their contender and first tasks are read directly.
    keyless: Contender
    keyless_tasks: list[Candidate]


class _BacklogRow(NamedTuple):
    backlog_ref: int
    key: str
    group: Group
    share: int
    turn: int
    turn_at: int
    opens_at: int
    key_columns: Sequence[Any]


def read_first_keys(
    ledger: Ledger,
    queue_id: str,
    seeks: Sequence[Seek],
    capacity: Capacity,
    tried: Collection[str],
    skipped: Collection[tuple[str, Group]],
    extra_rows: int,
) -> Read[FirstKeys]:
    """Returns the keys that could get one of the claim's slots.

    It omits the `skipped` backlogs, which an earlier read found closed or without tasks. A `Seek` is the range of the
    claim index for one queue, lane and handler. For each seek, it reads `extra_rows` more backlogs than the claim
    needs, to make up for keys that are near their limits.
    """
    tx = ledger.tx
    changes = ledger.keys.for_queue(queue_id)
    unwritten = deferred.unwritten.of(queue_id)
    outdated = set(unwritten.keys)  # Their stored shares are stale, so their slots are counted from the tasks.
    # The row of a key that was just served still has its old rank, and can push a deserving key beyond the limit.
    just_served_keys = {key for key, change in changes.items() if change.claimed} | {
        turn.key for turn in unwritten.turns
    }
    extra_rows += len(skipped) + len(just_served_keys)
    skips_empty = _expects_empty_rows(queue_id, has_found_some=bool(skipped))
    queries = [
        _queue_query(tx, queue_id),
        _backlogs_query(tx, queue_id, seeks, capacity, {*changes, *outdated}, extra_rows, skips_empty=skips_empty),
        ready_index.rows_query(tx, seeks, capacity.remaining, capacity.urgent_left, tried=len(tried), keyless=True),
    ]
    if outdated:
        queries.append(key_gates.counts_query(tx, queue_id, outdated))
    (queue_row,), backlog_rows, keyless_rows, *counts = yield queries
    clock, keyless_turn, next_opens_at, keyless_running, *default_columns = queue_row
    rows = [_backlog_row(row) for row in backlog_rows]
    counted_slots = dict.fromkeys(outdated, 0)
    for _, key, count in chain(*counts):
        counted_slots[key] += count
    stored = yield from _backlogs_from(tx, queue_id, rows, Defaults._make(default_columns), changes, counted_slots)
    backlog_of = {(backlog.key, backlog.group): backlog for backlog in stored}
    for backlog in _unwritten_backlogs(tx, queue_id, changes, backlog_of, clock):
        backlog_of[backlog.key, backlog.group] = backlog

    round_robin = _round_robin_of(backlog_of.values(), clock, keyless_turn)
    round_robin.replay(unwritten.turns, tx.now_us)
    ledger.keys.note_read(queue_id, round_robin)  # The claim advances this copy as it serves keys.
    positions = round_robin.positions
    for key_and_group, backlog in backlog_of.items():
        if backlog.key in outdated:
            position = positions[backlog.key]
            backlog_of[key_and_group] = backlog._replace(turn=position.turn, turn_at=position.turn_at)
    _reopen_due_keys(ledger, queue_id, backlog_of.values(), capacity)

    lanes_and_handlers = {(seek.lane, seek.handler_ref) for seek in seeks}
    unskipped = [backlog for key_and_group, backlog in backlog_of.items() if key_and_group not in skipped]
    keyless_running += ledger.keys.keyless_slots[queue_id]
    return FirstKeys(
        clock=round_robin.clock,
        next_opens_at=next_opens_at,
        backlogs=[
            backlog for backlog in unskipped if (backlog.group.lane, backlog.group.handler_ref) in lanes_and_handlers
        ],
        keyless=Contender(None, weight=1, running=keyless_running, turn=positions[None].turn, turn_at=0),
        keyless_tasks=[task for task in ready_index.candidates_of(keyless_rows) if task.task_id not in tried],
    )


def _round_robin_of(found: Iterable[Backlog], clock: int, keyless_turn: int) -> RoundRobin:
    positions: dict[Key, Position] = {None: Position(keyless_turn, turn_at=0, weight=1)}
    for backlog in found:
        positions[backlog.key] = Position(backlog.turn, backlog.turn_at, backlog.gate.weight)
    return RoundRobin(clock, positions)


def _reopen_due_keys(ledger: Ledger, queue_id: str, found: Iterable[Backlog], capacity: Capacity) -> None:
    """Makes the ledger reopen the keys that are stored as closed until a time that has passed."""
    now_us = ledger.tx.now_us
    due = {backlog.key for backlog in found if backlogs.OPEN < backlog.opens_at <= now_us}
    for key in due:
        ledger.keys.of(queue_id, key)  # This marks the key as changed, so the flush recomputes its rows.
    capacity.may_have_more |= len(due) >= _DUE_KEYS_MAX


def _expects_empty_rows(queue_id: str, *, has_found_some: bool) -> bool:
    """Whether the query should leave out backlogs without tasks. That slows it down, but saves a second read.

    Servers that defer their changes leave the rows of emptied keys behind for a while. Once a claim has had to skip
    an empty or closed row (`has_found_some`), the check stays on for `_CHECK_ROWS_SECONDS`.
    """
    if not deferred.applies_to(queue_id):
        return False
    now = time.monotonic()
    if has_found_some:
        _checks_rows_until[queue_id] = now + _CHECK_ROWS_SECONDS
    elif now >= _checks_rows_until.get(queue_id, now):
        _checks_rows_until.pop(queue_id, None)
        return False
    return True


def _queue_query(tx: Tx, queue_id: str) -> Query:
    keyless_in_state = (  # With `state IN`, old statistics can make MariaDB read the whole queue.
        f"(SELECT COUNT(*) FROM orbit_task{tx.dialect.force_index('task_of_fairness_key')}"
        " WHERE queue_id = %s AND state = %s AND fairness_key IS NULL)"
    )
    sql = (
        "SELECT q.key_clock, q.keyless_turn,"
        f" (SELECT opens_at FROM orbit_key_backlog{tx.dialect.force_index('key_backlog_in_order')}"
        " WHERE queue_id = %s AND opens_at > %s ORDER BY opens_at LIMIT 1),"
        f" {keyless_in_state} + {keyless_in_state},"
        f" {key_gates.DEFAULT_COLUMNS} FROM orbit_queue q WHERE q.queue_id = %s"
    )
    return sql, [queue_id, tx.now_us, queue_id, "RESERVED", queue_id, "RUNNING", queue_id]


def _backlogs_query(
    tx: Tx,
    queue_id: str,
    seeks: Sequence[Seek],
    capacity: Capacity,
    changed: Collection[str],
    extra_rows: int,
    *,
    skips_empty: bool,
) -> Query:
    select = (
        "SELECT backlog_ref, b.fairness_key, lane, handler_ref, tier, share, turn, turn_at, opens_at,"
        f" {key_gates.KEY_COLUMNS} FROM orbit_key_backlog b{{}} LEFT JOIN orbit_fairness_key k"
        " ON k.queue_id = b.queue_id AND k.fairness_key = b.fairness_key WHERE b.queue_id = %s"
    )
    if skips_empty:
        select += f" AND ({backlogs.has_tasks_sql(tx)}) IS NOT NULL"
    in_order = select.format(tx.dialect.force_index("key_backlog_in_order"))
    # Each arm is one SELECT of the union. The first finds the closed backlogs whose time to reopen has come.
    arms = [f"{in_order} AND opens_at BETWEEN %s AND %s ORDER BY opens_at LIMIT %s"]
    params: list[Any] = [queue_id, backlogs.OPEN + 1, tx.now_us, _DUE_KEYS_MAX]
    for _, lane, handler_ref in seeks:
        for urgency, wanted in ready_index.urgency_limits(capacity.remaining, capacity.urgent_left):
            arms.append(
                f"{in_order} AND opens_at = %s AND lane = %s AND handler_ref = %s{urgency}"
                " ORDER BY tier, share, turn, turn_at LIMIT %s"
            )
            # A key has a row in each tier. Claiming its task in one tier raises its share, so a key further down may
            # beat it in the next. Each task can thus use one row and waste another.
            rows = 2 * capacity.remaining if capacity.has_tiers else wanted
            params += [queue_id, backlogs.OPEN, lane, handler_ref, rows + extra_rows]
    if changed:
        by_key = select.format(backlogs.by_key_index(tx))
        arms.append(f"{by_key} AND b.fairness_key IN ({dialect.placeholders(changed)})")
        params += [queue_id, *changed]
    return tx.dialect.union_all(arms), params


def _backlog_row(row: Sequence[Any]) -> _BacklogRow:
    backlog_ref, key, lane, handler_ref, tier, share, turn, turn_at, opens_at, *key_columns = row
    return _BacklogRow(backlog_ref, key, Group(lane, handler_ref, tier), share, turn, turn_at, opens_at, key_columns)


def _backlogs_from(
    tx: Tx,
    queue_id: str,
    rows: Sequence[_BacklogRow],
    defaults: Defaults,
    changes: Mapping[str, KeyChange],
    slots: Mapping[str, int],
) -> Read[list[Backlog]]:
    """`slots` counts the tasks of the keys whose stored shares are out of date."""
    gates: dict[str, KeyGate] = {}
    limited: dict[str, KeyGate] = {}
    for row in rows:
        if row.key not in gates:
            gate = key_gates.idle_gate(defaults, KeyRow._make(row.key_columns))
            running = slots.get(row.key, key_choice.running_of(row.share, gate.weight))
            gates[row.key] = gate.after(running=running, reserved=0)
            if gate.has_limits:
                limited[row.key] = gate
    # The stored share is enough to rank a key. A limit needs a count: with a stale share, claims would keep failing.
    if limited:
        (counts,) = yield [key_gates.counts_query(tx, queue_id, limited)]
        gates |= key_gates.with_counts(limited, counts)
    gates = {key: _after_change(gate, changes.get(key)) for key, gate in gates.items()}
    return [
        Backlog(row.backlog_ref, row.key, row.group, row.turn, row.turn_at, row.opens_at, gates[row.key])
        for row in rows
    ]


def _unwritten_backlogs(
    tx: Tx, queue_id: str, changes: Mapping[str, KeyChange], found: Mapping[tuple[str, Group], Backlog], clock: int
) -> list[Backlog]:
    """Returns the backlogs that this transaction has created by freeing a resource key.

    A task that waited for that key moves to the lane KEYED. A claim in the same transaction must see the task, although
    its fairness key may have no row for that lane yet.
    """
    keyed_groups = [
        (key, group) for key, change in changes.items() for group in change.groups if group.lane == Lane.KEYED
    ]
    missing = [key_and_group for key_and_group in keyed_groups if key_and_group not in found]
    if not missing:
        return []
    # All backlogs of a key have the same turn and gate, so a new one is a copy of a *model*, with its group replaced.
    model_by_key = {backlog.key: backlog for backlog in found.values()}
    unread_keys = {key for key, _ in missing} - model_by_key.keys()
    for key, gate in key_gates.read(tx, queue_id, unread_keys).items():
        turn = key_choice.next_turn(clock, gate.weight)
        change = changes[key]
        model_by_key[key] = Backlog(
            None, key, min(change.groups), turn, tx.now_us, backlogs.OPEN, _after_change(gate, change)
        )
    return [model_by_key[key]._replace(backlog_ref=None, group=group) for key, group in missing]


def _after_change(gate: KeyGate, change: KeyChange | None) -> KeyGate:
    # A claimed task counts in both: `running` is checked against `max_running`, and `reserved` against the budget.
    return gate if change is None else gate.after(running=change.unwritten_slots, reserved=change.claimed)
