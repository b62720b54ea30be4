"""Reads the limits, pauses and holds that decide whether a queue's tasks may be claimed or started, without locks.

What is read may be out of date. The final decision is made by the UPDATE of each counter, whose condition checks the
limit again. A count with a limit is never split into count parts, so the column `running` has all of it.

A handler can be paused too, which changes no task. Claims look up waiting tasks by handler, so they just leave out the
paused ones, whose tasks then delay no others.
"""

from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from tasks_app.contract.start_budgets import StartBudget
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Preparable, Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.limits import key_gates

# To follow `FROM orbit_queue q`. It gives one row per paused handler, or a single row with a NULL `h.handler_ref`.
PAUSED_HANDLERS_JOIN_SQL: Final = (
    "LEFT JOIN orbit_handler_pause p ON p.namespace_id = q.namespace_id"
    " LEFT JOIN orbit_handler h ON h.namespace_id = p.namespace_id AND h.handler = p.handler"
)

_JOINS = f"JOIN orbit_application a ON a.application_id = q.application_id {PAUSED_HANDLERS_JOIN_SQL}"

# The columns of a gate. `start_level` is what its budget had left at `start_level_at`.
_COLUMNS = ("max_running", "running", "start_rate_starts", "start_rate_per_ms", "start_level", "start_level_at")

GATE_COLUMNS = ", ".join(f"{alias}.{column}" for alias in ("q", "a") for column in _COLUMNS)
# The SQL form of "not paused, and neither gate `is_full`". It ignores start rates.
HAS_FREE_PERMIT_SQL = (
    "NOT q.paused AND (q.max_running IS NULL OR q.running < q.max_running)"
    " AND (a.max_running IS NULL OR a.running < a.max_running)"
)


# Permits are scarce if a claim could leave fewer than this: the next claim of another worker might be cut short.
_SPARE_PERMITS = 32


class QueueLimits(NamedTuple):
    queue_id: str
    application_id: str
    weight: int
    paused: bool
    has_fairness_keys: bool
    has_key_limits: bool  # whether any fairness key has a limit, a pause or a hold
    queue: Gate
    application: Gate
    paused_handlers: set[int]  # the `handler_ref`, or ID, of each version of a paused handler
    held_until: int | None


def of_queues_query(tx: Tx, namespace_id: str, queue_ids: Collection[str]) -> Query:
    where = f"q.queue_id IN ({dialect.placeholders(queue_ids)}) AND q.namespace_id = %s"
    return Preparable(f"SELECT {_columns(tx)} FROM orbit_queue q {_JOINS} WHERE {where}"), [*queue_ids, namespace_id]


def of_tasks_query(tx: Tx, task_ids: Sequence[str]) -> Query:
    queues = (
        f"SELECT DISTINCT queue_id FROM orbit_task{tx.dialect.force_primary_key()}"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)})"
    )
    join = f"{tx.dialect.ordered_join} orbit_queue q ON q.queue_id = t.queue_id"
    return Preparable(f"SELECT {_columns(tx)} FROM ({queues}) t {join} {_JOINS}"), task_ids


def by_queue(tx: Tx, rows: Sequence[Sequence[Any]]) -> dict[str, QueueLimits]:
    """Parses the rows of either query above, and sets the transaction's clock."""
    queues: dict[str, QueueLimits] = {}
    for now_us, paused_ref, queue_id, application_id, weight, paused, has_keys, has_key_limits, *rest in rows:
        tx.set_now(now_us)
        if queue_id not in queues:
            held_until, keys_held_until, *gates = rest
            is_queue_on_hold = (held_until or 0) > tx.now_us
            is_any_key_on_hold = (keys_held_until or 0) > tx.now_us
            queues[queue_id] = QueueLimits(
                queue_id,
                application_id,
                weight,
                paused,
                has_keys,
                has_key_limits or is_any_key_on_hold,
                *gates_from(gates),
                paused_handlers=set(),
                held_until=held_until if is_queue_on_hold else None,
            )
        if paused_ref is not None:
            queues[queue_id].paused_handlers.add(paused_ref)
    return queues


def _columns(tx: Tx) -> str:
    return (
        f"{tx.now_sql}, h.handler_ref, q.queue_id, q.application_id, q.weight, q.paused, q.has_fairness_keys,"
        f" {key_gates.HAS_KEY_LIMITS_SQL}, q.held_until, q.keys_held_until, {GATE_COLUMNS}"
    )


def paused_handlers_in(tx: Tx, queue_id: str) -> frozenset[int]:
    rows = tx.rows(
        f"SELECT h.handler_ref FROM orbit_queue q {PAUSED_HANDLERS_JOIN_SQL} WHERE q.queue_id = %s", [queue_id]
    )
    return frozenset(ref for (ref,) in rows if ref is not None)


class Gate(NamedTuple):
    max_running: int | None
    running: int
    budget: StartBudget | None

    @property
    def free_permits(self) -> int | None:
        """None if there is no limit, and negative if the limit is exceeded."""
        return None if self.max_running is None else self.max_running - self.running

    @property
    def is_full(self) -> bool:
        free = self.free_permits
        return free is not None and free < 1

    @property
    def excess(self) -> int:
        """The number of tasks above a `max_running` that was lowered after they were claimed."""
        return max(0, -(self.free_permits or 0))

    def after(self, running_change: int) -> Gate:
        return Gate(self.max_running, self.running + running_change, self.budget)


def gates_from(columns: Sequence[Any]) -> tuple[Gate, Gate]:
    return _gate(*columns[: len(_COLUMNS)]), _gate(*columns[len(_COLUMNS) :])


def _gate(max_running: int | None, running: int, *start_rate: Any) -> Gate:
    return Gate(max_running, running, StartBudget.of(*start_rate))


def is_scarce(gate: Gate | key_gates.KeyGate, wanted: int) -> bool:
    """Whether other workers may have to wait for the permits or starts that a claim of `wanted` tasks takes.

    A worker must not keep such tasks in its reserve.
    """
    is_nearly_full = gate.max_running is not None and gate.max_running - gate.running < wanted + _SPARE_PERMITS
    return is_nearly_full or gate.budget is not None
