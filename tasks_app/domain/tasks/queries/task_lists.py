"""Reads tasks: one by id, or a page of a filtered list. Takes no locks.

A task is looked up by id and namespace together, so another tenant's id costs the same as one that was never issued.

No index serves every filter, so a list is read in three steps. `conditions_of` sorts the filter's conditions by the indexes
that can serve them, `find_ids` finds the IDs of a page within a time limit, and `summaries` reads those tasks.

In the SQL, `t` is the task and `g` a row of the tag index. A *summary* is a task without its payload and, by default,
its result. A tag's *seeks* are the ranges of the tag index that contain its matching tasks. A credential's *scope* is
the set of queues that it may use.
"""

from collections.abc import Sequence

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.tasks.ordering.sequences import sequence_id
from tasks_app.domain.tasks.queries.id_search import NEWEST_FIRST, OLDEST_FIRST, find_ids, through_tag
from tasks_app.domain.tasks.queries.reads import TaskView, children_sql, summaries
from tasks_app.domain.tasks.queries.task_filters import (
    Conditions,
    TaskFilter,
    all_of,
    conditions_of,
)
from tasks_app.domain.tasks.records.references import newest_task_query
from tasks_app.domain.tasks.records.tags import has_tag
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import CHILD_RESULTS_BYTES_MAX


def page(
    principal: Principal, wanted: TaskFilter, *, limit: int, before: str | None
) -> tuple[list[TaskView], str | None]:
    """Returns up to `limit` summaries in the credential's scope, newest first, and the ID to continue before.

    That ID is None at the end.

    If a filter matches few of very many tasks, the page may be short or empty although there is an id to continue at.
    Raises NotFound or PermissionDenied for the queue of the filter.
    """
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)
    plan = conditions_of(principal, wanted)
    if plan is None:
        return [], None
    with reading() as tx:
        # Select the ids first, then read full rows only for the page.
        if wanted.in_sequence is not None:
            sequence = sequence_id(principal.namespace_id, wanted.in_sequence)
            found, last = _page_of_sequence(tx, sequence, wanted.tag, plan, limit=limit, after=before)
        elif wanted.parent_task_id is not None:
            found, last = _page_of_children(tx, principal.namespace_id, wanted, plan, limit=limit, before=before)
        else:
            is_scoped = principal.queue_scope is not None
            plan = through_tag(tx, plan, principal.namespace_id, wanted)
            found, last = find_ids(tx, plan, NEWEST_FIRST, start=before, count=limit + 1, is_scoped=is_scoped)
            if len(found) > limit:
                found, last = found[:limit], found[limit - 1]
    return summaries(found, with_results=wanted.with_results), last


def matching_ids(
    principal: Principal, wanted: TaskFilter, *, limit: int, after: str | None, also: Sequence[Query] = ()
) -> tuple[list[str], str | None]:
    """Like `page`, but returns only IDs, oldest first. The children of one parent come newest first.

    `also` has further conditions on the task `t`.
    """
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)
    plan = conditions_of(principal, wanted)
    if plan is None:
        return [], None
    plan.rest += also
    with reading() as tx:
        if wanted.parent_task_id is not None:
            return _page_of_children(tx, principal.namespace_id, wanted, plan, limit=limit, before=after)
        is_scoped = principal.queue_scope is not None
        plan = through_tag(tx, plan, principal.namespace_id, wanted)
        found, last = find_ids(tx, plan, OLDEST_FIRST, start=after, count=limit + 1, is_scoped=is_scoped)
    if len(found) > limit:
        return found[:limit], found[limit - 1]
    return found, last


def _page_of_children(
    tx: Tx, namespace_id: str, wanted: TaskFilter, plan: Conditions, *, limit: int, before: str | None
) -> tuple[list[str], str | None]:
    """Returns the IDs of a parent's matching children, newest first, and the ID to continue before.

    With results, the page ends as soon as their size reaches `CHILD_RESULTS_BYTES_MAX`.
    """
    parent = wanted.parent_task_id  # an ID or a reference
    newest, newest_params = newest_task_query(namespace_id, parent)
    of_parent = (f"c.parent_id = COALESCE(({newest}), %s)", [*newest_params, parent])
    family: list[Query] = [of_parent]
    if before is not None:
        family.append(("c.child_id < %s", [before]))
    if wanted.tag is not None:
        family.append(has_tag(wanted.tag))
    where, params = all_of([*plan.scan, *plan.rest, *family])
    size = f"COALESCE({tx.dialect.byte_length('t.result')}, 0)" if wanted.with_results else "0"
    rows = tx.rows(
        f"SELECT c.child_id, {size} FROM {children_sql(tx)} WHERE {where} ORDER BY c.child_id DESC LIMIT {limit + 1}",
        params,
    )
    found = []
    bytes_left = CHILD_RESULTS_BYTES_MAX
    for child_id, result_bytes in rows[:limit]:
        found.append(child_id)
        bytes_left -= result_bytes
        if bytes_left <= 0:
            break
    next_before = found[-1] if len(rows) > len(found) else None
    return found, next_before


def _page_of_sequence(
    tx: Tx, sequence: str, tag: str | None, plan: Conditions, *, limit: int, after: str | None
) -> tuple[list[str], str | None]:
    """Returns the IDs of a sequence's matching tasks, head first, and the position to continue after."""
    task_conditions = [*plan.scan, *plan.rest]
    if tag is not None:
        task_conditions.append(has_tag(tag))
    matches, values = all_of(task_conditions)
    conditions: list[Query] = [
        ("p.sequence_id = %s", [sequence]),
        (f"(SELECT CASE WHEN {matches} THEN 1 END FROM orbit_task t WHERE t.task_id = p.task_id) = 1", values),
    ]
    if after is not None:
        conditions.append(("p.position > %s", [int(after)]))
    where, params = all_of(conditions)
    places = f"orbit_sequence_place p{tx.dialect.force_index('place_in_sequence')}"
    sql = f"SELECT p.task_id, p.position FROM {places} WHERE {where} ORDER BY p.position LIMIT {limit + 1}"
    rows = tx.rows(sql, params)
    next_after = str(rows[limit - 1][1]) if len(rows) > limit else None
    return [task_id for task_id, _ in rows[:limit]], next_after
