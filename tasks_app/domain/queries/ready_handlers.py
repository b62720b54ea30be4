"""Lists the handlers that have READY tasks in each queue. It reads one row of an index per handler and lane."""

from collections.abc import Sequence
from typing import NamedTuple

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.states import Lane


class QueueHandlers(NamedTuple):
    queue_id: str
    handlers: list[tuple[str, str]]


def page(principal: Principal, *, limit: int, after: str | None) -> tuple[list[QueueHandlers], str | None]:
    page_of_queues, continue_after = queues.page(principal, limit=limit, after=after)
    if not page_of_queues:
        return [], continue_after
    by_queue = {queue.queue_id: QueueHandlers(queue.queue_id, []) for queue in page_of_queues}
    queue_ids = list(by_queue)
    with reading() as tx:
        rows = tx.rows(
            f"SELECT g.queue_id, h.handler, h.handler_version FROM ({_groups_sql(tx, queue_ids)}) g"
            f" {tx.dialect.ordered_join} orbit_handler h ON h.handler_ref = g.handler_ref",
            queue_ids,
        )
    for queue_id, name, version in sorted(set(rows)):
        by_queue[queue_id].handlers.append((name, version))
    return list(by_queue.values()), continue_after


def _groups_sql(tx: Tx, queue_ids: Sequence[str]) -> str:
    """The recursive form also returns rows whose `handler_ref` is -1 or NULL, which the caller's join drops."""
    ready = f"orbit_task t{tx.dialect.force_index('task_to_claim')} WHERE t.state = 'READY'"
    in_queues = f"queue_id IN ({placeholders(queue_ids)})"
    lanes = " UNION ALL ".join(f"SELECT {lane} AS lane" for lane in Lane.values)
    if not tx.dialect.has_correlated_ranges:
        # MySQL cannot seek to the next handler in a subquery, so this probes each of the namespace's handlers in the
        # lanes that have tasks. GROUP BY would scan the queue if the table's statistics are old.
        in_lane = f"SELECT 1 FROM {ready} AND t.queue_id = q.queue_id AND t.lane = lanes.lane"
        join = tx.dialect.ordered_join
        return (
            f"SELECT q.queue_id, own.handler_ref FROM orbit_queue q {join} ({lanes}) lanes"
            f" {join} orbit_handler own ON own.namespace_id = q.namespace_id WHERE {in_queues}"
            f" AND ({in_lane} LIMIT 1) = 1 AND ({in_lane} AND t.handler_ref = own.handler_ref LIMIT 1) = 1"
        )
    # The walk skips from each handler to the next with one seek.
    following = (
        f"SELECT CAST(t.handler_ref AS bigint) FROM {ready} AND t.queue_id = w.queue_id AND t.lane = w.lane"
        " AND t.handler_ref > w.handler_ref ORDER BY t.handler_ref LIMIT 1"
    )
    return (
        "WITH RECURSIVE walk (queue_id, lane, handler_ref) AS ("
        f"SELECT queue_id, lane, CAST(-1 AS bigint) FROM orbit_queue, ({lanes}) lanes WHERE {in_queues}"
        f" UNION ALL SELECT queue_id, lane, ({following}) FROM walk w WHERE w.handler_ref IS NOT NULL"
        ") SELECT * FROM walk"
    )
