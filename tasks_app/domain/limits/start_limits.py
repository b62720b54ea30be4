"""Checks the limits again when reserved tasks start, and spends the start budgets of queues and applications.

Only a start takes a token from a budget. A claim therefore counts each RESERVED task as a spent token, and reserves no
more tasks than the rates will let start.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from tasks_app.contract.start_budgets import StartBudget
from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.transactions import Tx
from tasks_app.domain.limits import key_gates
from tasks_app.domain.limits.key_gates import KeyGate
from tasks_app.domain.limits.queue_limits import GATE_COLUMNS, Gate, QueueLimits, gates_from
from tasks_app.domain.limits.quotas import Counters, RunningLimit, spend_statement


class BudgetConflict(Exception):
    """Another transaction spent the start budget after this one had read it."""


class KeyLimit(RunningLimit):
    """Another transaction has paused a fairness key, or used its last permit or start, since this one read its gate.

    The ledger's flush raises it.
    """


class StartingTask(Protocol):
    application_id: str
    queue_id: str
    fairness_key: str | None


@dataclass(slots=True)
class _Usage:
    """The limits of a fairness key, a queue or an application, as one transaction uses them up."""

    over_limit: int  # if positive, the tasks beyond a lowered `max_running`
    budget: int | None  # starts left; None without a start rate
    paused: bool
    spent: int = 0


class StartLimits:
    """The limits that apply to the starts of one transaction. Call `load`, `admit` for each task, and then `spend`."""

    def __init__(self) -> None:
        self._queues: dict[str, _Usage] = {}
        self._applications: dict[str, _Usage] = {}
        self._keys: dict[tuple[str, str], _Usage] = {}  # by (queue, key), in queues that have limits for keys

    def load(self, tx: Tx, queues: Mapping[str, QueueLimits], tasks: Iterable[StartingTask]) -> None:
        for limits in queues.values():
            self._queues[limits.queue_id] = _usage(tx, limits.queue, paused=limits.paused)
            self._applications[limits.application_id] = _usage(tx, limits.application)
        keys_by_queue: dict[str, set[str]] = defaultdict(set)
        for task in tasks:
            if task.fairness_key is not None and queues[task.queue_id].has_key_limits:
                keys_by_queue[task.queue_id].add(task.fairness_key)
        for queue_id, keys in keys_by_queue.items():
            for key, gate in key_gates.read(tx, queue_id, keys).items():
                self._keys[queue_id, key] = _usage(tx, gate, paused=gate.paused or gate.held_until > tx.now_us)

    def treat_budgets_as_spent(self) -> None:
        """After repeated conflicts, lets only the tasks without a start rate start."""
        for usage in (*self._queues.values(), *self._applications.values(), *self._keys.values()):
            if usage.budget is not None:
                usage.budget = 0

    def free_finished_slots(self, counters: Counters, change_of_key: Callable[[str, str], int]) -> None:
        """Frees the permits of the attempts that this transaction has ended. Call it once, before any start.

        `change_of_key(queue_id, key)` returns the change in the number of a fairness key's running tasks.
        """
        for owner_id, usage in (*self._queues.items(), *self._applications.items()):
            usage.over_limit += counters.running_change(owner_id)
        for (queue_id, key), usage in self._keys.items():
            usage.over_limit += change_of_key(queue_id, key)

    def has_rate(self, task: StartingTask) -> bool:
        return any(usage.budget is not None for usage in self._of(task))

    def key_has_rate(self, queue_id: str, key: str) -> bool:
        usage = self._keys.get((queue_id, key))
        return usage is not None and usage.budget is not None

    def admit(self, task: StartingTask, *, is_refused: bool) -> bool:
        """Returns whether the task may start, and if so counts the start against the budgets.

        `is_refused` means that the caller refuses it for another reason.
        """
        usages = self._of(task)
        for usage in usages:
            if usage.over_limit > 0:
                usage.over_limit -= 1  # The refused task gives up its reservation.
                return False
        if is_refused or any(usage.paused or usage.spent == usage.budget for usage in usages):
            return False
        for usage in usages:
            usage.spent += 1
        return True

    @property
    def queues_to_spend_from(self) -> set[str]:
        return {queue_id for queue_id, usage in self._queues.items() if usage.budget is not None and usage.spent}

    def spend(self, tx: Tx) -> None:
        """Writes the admitted starts to the budgets of queues and applications. Raises BudgetConflict.

        The ledger's flush spends the budgets of fairness keys.
        """
        _spend(tx, "orbit_queue", "queue_id", self._queues)
        _spend(tx, "orbit_application", "application_id", self._applications)

    def _of(self, task: StartingTask) -> list[_Usage]:
        usages = [self._applications[task.application_id], self._queues[task.queue_id]]
        of_key = None if task.fairness_key is None else self._keys.get((task.queue_id, task.fairness_key))
        return usages if of_key is None else [of_key, *usages]


def _usage(tx: Tx, gate: Gate | KeyGate, *, paused: bool = False) -> _Usage:
    starts_left = None if gate.budget is None else gate.budget.left(tx.now_us)
    return _Usage(over_limit=gate.excess, budget=starts_left, paused=paused)


def _spend(tx: Tx, table: str, key: str, usages: Mapping[str, _Usage]) -> None:
    for owner_id, usage in sorted(usages.items()):
        if usage.budget is not None and usage.spent:
            statement = spend_statement(table, key, owner_id, amount=usage.spent, now_us=tx.now_us)
            if tx.execute(*statement) != 1:
                raise BudgetConflict


class Starts(NamedTuple):
    """A budget, and how many reserved tasks will draw on it."""

    budget: StartBudget
    reserved: int

    def free(self, now_us: int) -> int:
        return self.budget.left(now_us) - self.reserved

    def next_at(self, now_us: int) -> int | None:
        """Returns when the budget allows one start more than is reserved, or None if the whole bucket is reserved."""
        return self.budget.next_at(now_us, self.reserved + 1) if self.reserved < self.budget.starts else None


def read_budgets(tx: Tx, application_id: str, queue_ids: Collection[str]) -> dict[str, Starts]:
    """Returns the budgets of those that have a start rate, by the ID of the queue or application."""
    return _by_id(application_id, tx.rows(*_query(tx, application_id, queue_ids)))


def confirm_budgets(tx: Tx, application_id: str, queue_ids: Collection[str]) -> None:
    """Raises RunningLimit if a concurrent claim relies on the same tokens. Call it after the claim's last flush."""
    if tx.dialect.has_single_writer:
        return
    # The lock makes concurrent claims check one after the other. The flush takes it only if the counters change.
    lock = f"SELECT 1 FROM orbit_application WHERE application_id = %s{tx.dialect.for_update()}", [application_id]
    _, rows = tx.queries(lock, _query(tx, application_id, queue_ids))
    if any(starts.free(tx.now_us) < 0 for starts in _by_id(application_id, rows).values()):
        raise RunningLimit("start_rate")


def _query(tx: Tx, application_id: str, queue_ids: Collection[str]) -> Query:
    """One statement reads budgets and reservations, because two could miss a task that started between them."""
    tasks = f"orbit_task t{tx.dialect.force_index('task_in_state')}"
    sql = (
        f"SELECT q.queue_id, (SELECT COUNT(*) FROM {tasks} WHERE t.queue_id = q.queue_id AND t.state = 'RESERVED'),"
        f" (SELECT COUNT(*) FROM orbit_queue o JOIN {tasks} ON t.queue_id = o.queue_id"
        f" WHERE o.application_id = %s AND t.state = 'RESERVED'), {GATE_COLUMNS}"
        " FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE q.queue_id IN ({placeholders(queue_ids)})"
    )
    return sql, [application_id, *queue_ids]


def _by_id(application_id: str, rows: Sequence[Sequence[Any]]) -> dict[str, Starts]:
    starts_by_id = {}
    for queue_id, reserved_in_queue, reserved_in_application, *gate_columns in rows:
        queue, application = gates_from(gate_columns)
        if queue.budget is not None:
            starts_by_id[queue_id] = Starts(queue.budget, reserved_in_queue)
        if application.budget is not None:
            starts_by_id[application_id] = Starts(application.budget, reserved_in_application)
    return starts_by_id
