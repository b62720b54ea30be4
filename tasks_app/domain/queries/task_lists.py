"""Reads a page of a filtered list of tasks, without locks.

The IDs of the page are found first, so that whole rows are read only for those tasks.
"""

from collections.abc import Sequence

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.records.references import newest_task_query
from tasks_app.domain.core.records.tags import has_tag
from tasks_app.domain.queries.id_search import NEWEST_FIRST, OLDEST_FIRST, find_ids
from tasks_app.domain.queries.reads import TaskView, children_sql, summaries
from tasks_app.domain.queries.task_filters import Conditions, TaskFilter, all_of, conditions_of
from tasks_app.domain.sequences.sequences import sequence_id
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import CHILD_RESULTS_BYTES_MAX


def page(
    principal: Principal, wanted: TaskFilter, *, limit: int, before: str | None
) -> tuple[list[TaskView], str | None]:
    """Returns up to `limit` tasks without payloads, newest first, and the next value of `before`, or None at the end.

    If a filter matches few of very many tasks, the page may be short or empty although it is not the last. The tasks of
    a sequence come in the sequence's order instead, and `before` is then a position in it.
    """
    conditions = _authorized_conditions(principal, wanted)
    if conditions is None:
        return [], None
    with reading() as tx:
        if wanted.in_sequence is not None:
            sequence = sequence_id(principal.namespace_id, wanted.in_sequence)
            task_ids, cursor = _page_of_sequence(tx, sequence, wanted, conditions, limit=limit, after=before)
        elif wanted.parent_task_id is not None:
            task_ids, cursor = _page_of_children(tx, principal, wanted, conditions, limit=limit, before=before)
        else:
            task_ids, cursor = find_ids(tx, principal, wanted, conditions, NEWEST_FIRST, limit=limit, after=before)
    return summaries(task_ids, with_results=wanted.with_results), cursor


def matching_ids(
    principal: Principal, wanted: TaskFilter, *, limit: int, after: str | None, also: Sequence[Query] = ()
) -> tuple[list[str], str | None]:
    """Returns a page like `page`, but only of IDs, and oldest first. The children of one parent come newest first.

    `also` has further conditions on the task `t`.
    """
    conditions = _authorized_conditions(principal, wanted)
    if conditions is None:
        return [], None
    conditions.checked_per_task += also
    with reading() as tx:
        if wanted.parent_task_id is not None:
            return _page_of_children(tx, principal, wanted, conditions, limit=limit, before=after)
        return find_ids(tx, principal, wanted, conditions, OLDEST_FIRST, limit=limit, after=after)


def _authorized_conditions(principal: Principal, wanted: TaskFilter) -> Conditions | None:
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)
    return conditions_of(principal, wanted)


def _page_of_children(
    tx: Tx, principal: Principal, wanted: TaskFilter, conditions: Conditions, *, limit: int, before: str | None
) -> tuple[list[str], str | None]:
    """With results, the page ends as soon as their size reaches `CHILD_RESULTS_BYTES_MAX`."""
    # The caller may name the parent by its reference. If no task has that reference, it is taken as the task's ID.
    id_or_reference = wanted.parent_task_id
    by_reference, reference_params = newest_task_query(principal.namespace_id, id_or_reference)
    of_parent = (f"c.parent_id = COALESCE(({by_reference}), %s)", [*reference_params, id_or_reference])
    child_conditions = [*conditions.combined(), of_parent]
    if before is not None:
        child_conditions.append(("c.child_id < %s", [before]))
    if wanted.tag is not None:
        child_conditions.append(has_tag(wanted.tag))
    where, params = all_of(child_conditions)
    size = f"COALESCE({tx.dialect.byte_length('t.result')}, 0)" if wanted.with_results else "0"
    rows = tx.rows(
        f"SELECT c.child_id, {size} FROM {children_sql(tx)} WHERE {where} ORDER BY c.child_id DESC LIMIT {limit + 1}",
        params,
    )
    child_ids = _until_results_fill_page(rows[:limit])
    next_before = child_ids[-1] if len(rows) > len(child_ids) else None
    return child_ids, next_before


def _until_results_fill_page(children: Sequence[tuple[str, int]]) -> list[str]:
    child_ids = []
    bytes_left = CHILD_RESULTS_BYTES_MAX
    for child_id, result_bytes in children:
        child_ids.append(child_id)
        bytes_left -= result_bytes
        if bytes_left <= 0:
            break
    return child_ids


def _page_of_sequence(
    tx: Tx, sequence: str, wanted: TaskFilter, conditions: Conditions, *, limit: int, after: str | None
) -> tuple[list[str], str | None]:
    task_conditions = conditions.combined()
    if wanted.tag is not None:
        task_conditions.append(has_tag(wanted.tag))
    task_matches, task_params = all_of(task_conditions)
    # Unlike a join, this subquery makes the database read the places `p` first, and look up the task of each.
    lookup = f"SELECT CASE WHEN {task_matches} THEN 1 END FROM orbit_task t WHERE t.task_id = p.task_id"
    member_conditions: list[Query] = [("p.sequence_id = %s", [sequence]), (f"({lookup}) = 1", task_params)]
    if after is not None:
        member_conditions.append(("p.position > %s", [int(after)]))
    where, params = all_of(member_conditions)
    members = f"orbit_sequence_place p{tx.dialect.force_index('place_in_sequence')}"
    sql = f"SELECT p.task_id, p.position FROM {members} WHERE {where} ORDER BY p.position LIMIT {limit + 1}"
    rows = tx.rows(sql, params)
    task_ids = [task_id for task_id, _ in rows[:limit]]
    if len(rows) <= limit:
        return task_ids, None
    _, last_position = rows[limit - 1]
    return task_ids, str(last_position)
