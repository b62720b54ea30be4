"""Reads the first tasks of fairness keys' backlogs, without locks."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.claims.key_index import Backlog
from tasks_app.domain.core.claims.shared_reads import Read
from tasks_app.domain.core.claims.values import Candidate
from tasks_app.domain.fairness.changes import Group

_COLUMNS: Final = "t.tier, t.dispatch_at, t.available_at, t.task_id, t.fairness_key, t.lane, t.handler_ref"


class KeyTask(NamedTuple):
    candidate: Candidate
    key: str
    group: Group


def read_first_tasks(tx: Tx, queue_id: str, wanted: Sequence[tuple[Backlog, int]]) -> Read[list[KeyTask]]:
    # The cheaper query reads one task, and joins the backlog's row, so that row must have been written.
    single: list[int] = []
    several: list[tuple[Backlog, int]] = []
    for backlog, count in wanted:
        if count == 1 and backlog.backlog_ref is not None:
            single.append(backlog.backlog_ref)
        else:
            several.append((backlog, count))
    queries = []
    if single:
        queries.append(_single_query(tx, single))
    if several:
        queries.append(_several_query(tx, queue_id, several))
    if not queries:
        return []
    results = yield queries
    return [
        KeyTask(Candidate(tier, dispatch_at, available_at, task_id, queue_id), key, Group(lane, handler_ref, tier))
        for rows in results
        for tier, dispatch_at, available_at, task_id, key, lane, handler_ref in rows
    ]


def _single_query(tx: Tx, backlog_refs: Sequence[int]) -> Query:
    """Selects one task of each backlog with a join, which is cheaper to plan than a UNION."""
    first_task = (
        f"SELECT f.task_id FROM orbit_task f{tx.dialect.force_index('task_of_fairness_key')}"
        " WHERE f.queue_id = b.queue_id AND f.state = 'READY' AND f.fairness_key = b.fairness_key AND f.lane = b.lane"
        " AND f.handler_ref = b.handler_ref AND f.tier = b.tier"
        " ORDER BY f.dispatch_at, f.available_at, f.task_id LIMIT 1"
    )
    by_id = tx.dialect.force_primary_key()
    sql = (
        f"SELECT {_COLUMNS} FROM orbit_key_backlog b{by_id} JOIN orbit_task t{by_id} ON t.task_id = ({first_task})"
        f" WHERE b.backlog_ref IN ({dialect.placeholders(backlog_refs)})"
    )
    return sql, backlog_refs


def _several_query(tx: Tx, queue_id: str, wanted: Sequence[tuple[Backlog, int]]) -> Query:
    select = (
        f"SELECT {_COLUMNS} FROM orbit_task t{tx.dialect.force_index('task_of_fairness_key')}"
        " WHERE queue_id = {queue_id} AND state = 'READY' AND fairness_key = {key} AND lane = {lane} AND handler_ref ="
        " {handler_ref} AND tier = {tier} ORDER BY dispatch_at, available_at, task_id LIMIT {count}"
    )
    rows = [(queue_id, backlog.key, *backlog.group, count) for backlog, count in wanted]
    return tx.dialect.for_each(select, ("queue_id", "key", *Group._fields, "count"), rows)
