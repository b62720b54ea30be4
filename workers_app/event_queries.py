"""Reads the newest events for `event_tail.py`: all of them, or only those of a server's `Interest`.

A hint needs three *details* that an event's row lacks: the application, the handler if the task is still ready, and the
resource key that the task may have freed. They cost subqueries, so they are read only when necessary.
"""

from collections.abc import Collection
from typing import NamedTuple

from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.transactions import Tx

ROWS_MAX = 500
BUSY_EVENTS = 16  # Fewer events than this are cheaper to read than to filter.

_COLUMNS = "event_id, namespace_id, queue_id, task_id, type, state"
# In the SQL fragments below, `e` is the event and `t` is its task. Each subquery finds the task by its primary key
# alone, so that no query plan can read a range of tasks. A CASE around a subquery skips it where it is not needed.
_OF_TASK = "FROM orbit_task t WHERE t.task_id = e.task_id"
_APPLICATION = "(SELECT n.application_id FROM orbit_namespace n WHERE n.namespace_id = e.namespace_id)"
# The task's handler, if the event made the task ready and no claim has taken it since. Otherwise NULL.
_HANDLER = (
    f"CASE WHEN e.state = 'READY' THEN (SELECT CASE WHEN t.state = 'READY' THEN t.handler_ref END {_OF_TASK}) END"
)
# Whether the task may have stopped counting towards a concurrency limit.
_FREES_PERMIT = "e.state <> 'RUNNING' AND e.type <> 'ACCEPTED'"
# The task's resource key. Freeing it can make a task of any queue claimable. The end of a task in a sequence can do the
# same, so it is reported as the made-up key 0. That is enough, because callers only test the value for NULL.
_KEY = "COALESCE(t.resource_ref, CASE WHEN t.sequence_key IS NOT NULL AND t.finished_at IS NOT NULL THEN 0 END)"
_RESOURCE = f"CASE WHEN {_FREES_PERMIT} THEN (SELECT {_KEY} {_OF_TASK}) END"
_WITH_DETAILS = f"{_COLUMNS}, {_APPLICATION} AS application_id, {_HANDLER} AS handler_ref, {_RESOURCE} AS resource_ref"
# Empty details. `NULLIF(0, 0)` is an integer NULL: in a subquery, a plain NULL would count as text in the UNION.
_NO_DETAILS = f"{_COLUMNS}, '', NULLIF(0, 0), NULLIF(0, 0)"
_STOPS_ATTEMPT = "(e.type = 'CANCEL_REQUESTED' OR e.state IN ('CANCELED', 'EXPIRED'))"
# Whether any resource key or sequence exists. If none does, the database can skip the subquery for each event.
_KEYS_EXIST = (
    "((SELECT MAX(resource_ref) FROM orbit_resource_key) IS NOT NULL"
    " OR (SELECT MAX(sequence_id) FROM orbit_sequence) IS NOT NULL)"
)


class TailEvent(NamedTuple):
    event_id: str
    namespace_id: str
    queue_id: str
    task_id: str
    type: str
    state: str
    # The details are left out if the server cannot need them.
    application_id: str = ""
    ready_handler_ref: int | None = None  # None unless the event left the task ready, and it still is
    resource_ref: int | None = None  # None unless the event may have freed the task's resource key, or its sequence


class Interest(NamedTuple):
    """The ids of what a server is waiting for. In the comments, "it" is that server."""

    # The tasks that its workers have reserved or are running. It needs their cancellations and expiries.
    owned_tasks: Collection[str] = ()
    # What clients' long polls are waiting for. It needs all their events.
    polled_tasks: Collection[str] = ()
    polled_namespaces: Collection[str] = ()
    # The queues of its workers. It needs the events of tasks that are still ready.
    waiting_queues: Collection[str] = ()
    # The namespaces of its workers that accept resource keys. It needs the events that free a key.
    waiting_namespaces: Collection[str] = ()
    # Where a concurrency limit may have stopped its last claim. It needs the events that free a permit.
    limited_queues: Collection[str] = ()
    limited_applications: Collection[str] = ()


class Window(NamedTuple):
    events: list[TailEvent]  # oldest first
    newest_id: str  # also of the events that were left out; empty if there are none
    is_busy: bool  # there were at least `BUSY_EVENTS` events, including those that were left out


def read_all(tx: Tx, after: str, *, with_details: bool) -> Window:
    rows = tx.rows(_newest(_WITH_DETAILS if with_details else _COLUMNS, ROWS_MAX), [after])
    events = [TailEvent(*row) for row in reversed(rows)]
    newest_id = events[-1].event_id if events else ""
    return Window(events, newest_id, is_busy=len(events) >= BUSY_EVENTS)


def read_matching(tx: Tx, after: str, interest: Interest) -> Window:
    """Returns the events after the id `after` that `interest` asks for, in one statement.

    The statement returns two kinds of row, which the sign of the first column tells apart:

        an event      -1, and then the fields of `TailEvent`
        the summary   the number of all events (at most `BUSY_EVENTS`), the newest event's id, and then NULLs
    """
    padding = ", NULL" * (len(TailEvent._fields) - 1)
    summary = f"SELECT COUNT(*), MAX(event_id){padding} FROM ({_newest('event_id', BUSY_EVENTS)}) e"
    selects = [*_by_task(tx, after, interest), *_by_time(after, interest), (summary, [after])]
    statement = " UNION ALL ".join(sql for sql, _ in selects)
    rows = tx.rows(statement, [param for _, params in selects for param in params])

    events = [TailEvent(*columns) for marker, *columns in rows if marker < 0]
    # Two selects may return the same event. `to_hints` uses only the first copy, so the one with details goes first.
    events.sort(key=lambda event: (event.event_id, not event.application_id))
    (summary_row,) = [row for row in rows if row[0] >= 0]
    total, newest_id = summary_row[:2]
    return Window(events, newest_id or "", is_busy=total >= BUSY_EVENTS)


def _by_task(tx: Tx, after: str, interest: Interest) -> list[Query]:
    """Returns the selects for the events of owned tasks, and of those that long polls wait for.

    Owned tasks' events come without details: stopping an attempt needs none, and the database would take longer to plan
    their subqueries than to read the events.
    """
    reads = [(interest.owned_tasks, _NO_DETAILS, _STOPS_ATTEMPT), (interest.polled_tasks, _WITH_DETAILS, "TRUE")]
    return [_of_tasks(tx, after, task_ids, columns, condition) for task_ids, columns, condition in reads if task_ids]


def _of_tasks(tx: Tx, after: str, task_ids: Collection[str], columns: str, condition: str) -> Query:
    """Returns a select for the events of these tasks that meet `condition`.

    It uses the index by task. Other tasks' events therefore cost nothing, and do not count towards a limit on rows.
    """
    hint = tx.dialect.force_index("event_of_task")
    select = f"SELECT -1, {columns} FROM orbit_event e{hint} WHERE {condition}"
    if hint:  # an SQL index hint, which is empty on PostgreSQL
        return f"{select} AND e.event_id > %s AND e.task_id IN ({placeholders(task_ids)})", [after, *task_ids]
    # PostgreSQL has no index hints, and with old statistics it would prefer the primary key. The condition is a range
    # that only `event_of_task` can serve, run once per task. `OFFSET 0` keeps the planner from making it a join.
    select += " AND (e.task_id, e.event_id) > ({first}, {after}) AND e.task_id <= {last} OFFSET 0"
    return tx.dialect.for_each(select, ("first", "after", "last"), [(task_id, after, task_id) for task_id in task_ids])


def _by_time(after: str, interest: Interest) -> list[Query]:
    """Returns the select for the events of queues, namespaces and applications, if any are wanted.

    It filters the newest events in the database, because no index has them by queue.
    """
    of_applications = "SELECT namespace_id FROM orbit_namespace WHERE application_id IN ({})"
    conditions = [
        (interest.polled_namespaces, "e.namespace_id IN ({})"),
        (interest.limited_queues, f"{_FREES_PERMIT} AND e.queue_id IN ({{}})"),
        (interest.limited_applications, f"{_FREES_PERMIT} AND e.namespace_id IN ({of_applications})"),
        (interest.waiting_queues, f"e.queue_id IN ({{}}) AND {_HANDLER} IS NOT NULL"),
        (interest.waiting_namespaces, f"{_KEYS_EXIST} AND e.namespace_id IN ({{}}) AND {_RESOURCE} IS NOT NULL"),
    ]
    where = " OR ".join(f"({condition.format(placeholders(ids))})" for ids, condition in conditions if ids)
    if not where:
        return []
    params = [after]
    for ids, _ in conditions:
        params.extend(ids)
    return [(f"SELECT -1, {_WITH_DETAILS} FROM ({_newest(_COLUMNS, ROWS_MAX)}) e WHERE {where}", params)]


def _newest(columns: str, count: int) -> str:
    return f"SELECT {columns} FROM orbit_event e WHERE event_id > %s ORDER BY event_id DESC LIMIT {count}"
