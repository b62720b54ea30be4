"""Keeps claims from reserving more tasks than the start rates will let start.

A budget is a token bucket. A task takes its token only when it starts, so a claim sets one aside for each reserved
task. One statement reads budgets and reservations, because two could miss a task that started between them.
"""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims.values import ClaimOutcome
from tasks_app.domain.limits.gates import GATE_COLUMNS, gates_from
from tasks_app.domain.limits.quotas import RunningLimit, StartBudget


class Starts(NamedTuple):
    budget: StartBudget
    reserved: int

    def free(self, now_us: int) -> int:
        return self.budget.left(now_us) - self.reserved

    def next_at(self, now_us: int) -> int | None:
        """Returns when the budget allows one start more than is reserved, or None if the whole bucket is reserved."""
        return self.budget.next_at(now_us, self.reserved + 1) if self.reserved < self.budget.starts else None


def read(tx: Tx, application_id: str, queue_ids: Collection[str]) -> dict[str, Starts]:
    return _by_id(application_id, tx.rows(*_query(tx, application_id, queue_ids)))


def confirm(tx: Tx, outcome: ClaimOutcome) -> None:
    """Raises RunningLimit if a concurrent claim relies on the same tokens. Call it after the claim's last flush."""
    if not outcome.has_start_rate or not outcome.offers or tx.dialect.has_single_writer:
        return
    application_id = outcome.offers[0].task.application_id
    queue_ids = {offer.task.queue_id for offer in outcome.offers}
    # The lock makes concurrent claims check one after the other. The flush takes it only if the counters change.
    lock = f"SELECT 1 FROM orbit_application WHERE application_id = %s{tx.dialect.for_update()}", [application_id]
    _, rows = tx.queries(lock, _query(tx, application_id, queue_ids))
    if any(starts.free(tx.now_us) < 0 for starts in _by_id(application_id, rows).values()):
        raise RunningLimit("start_rate")


def _query(tx: Tx, application_id: str, queue_ids: Collection[str]) -> Query:
    tasks = f"orbit_task t{tx.dialect.force_index('task_in_state')}"
    sql = (
        f"SELECT q.queue_id, (SELECT COUNT(*) FROM {tasks} WHERE t.queue_id = q.queue_id AND t.state = 'RESERVED'),"
        f" (SELECT COUNT(*) FROM orbit_queue o JOIN {tasks} ON t.queue_id = o.queue_id"
        f" WHERE o.application_id = %s AND t.state = 'RESERVED'), {GATE_COLUMNS}"
        " FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE q.queue_id IN ({dialect.placeholders(queue_ids)})"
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
