"""Polls the events that other servers committed, and publishes them as hints.

It may miss an event that commits after newer ones were read, which delays work until the next periodic claim.

This process's own events are skipped, by task and state. The task alone is not enough: one that was accepted here often
finishes on another server a moment later, and a local worker may be waiting for its permit.

A hint needs three *details* that an event's row lacks: the application, the handler and the resource key. They cost
subqueries, so they are read only when necessary.
"""

import time
from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from tasks_app import ids
from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.transactions import Tx, reading
from tasks_app.instants import US_PER_MS
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.states import LEASED, EventType, TaskState

INTEREST_IDS_MAX = 250  # A filter with more ids costs as much as reading `ROWS_MAX` events.
LOOK_BACK_US = 300 * US_PER_MS  # events that committed a little late are still seen
OVERLOAD_LOOK_BACK_US = 800 * US_PER_MS  # long enough even if every transaction is slow
OWN_SECONDS = 2.0  # for how long an event is recognized as one that this process has committed

_STATES_WITHOUT_PERMIT = frozenset(TaskState) - LEASED

ROWS_MAX = 500
BUSY_EVENTS = 16  # Fewer events than this are cheaper to read than to filter.

_COLUMNS = "event_id, namespace_id, queue_id, task_id, type, state"
# Each subquery finds the task `t` of the event `e` by its primary key alone, so that no plan can read a range.
_OF_TASK = "FROM orbit_task t WHERE t.task_id = e.task_id"
_APPLICATION = "(SELECT n.application_id FROM orbit_namespace n WHERE n.namespace_id = e.namespace_id)"
_HANDLER = (
    f"CASE WHEN e.state = 'READY' THEN (SELECT CASE WHEN t.state = 'READY' THEN t.handler_ref END {_OF_TASK}) END"
)
_FREES_PERMIT = "e.state <> 'RUNNING' AND e.type <> 'ACCEPTED'"
# Like a freed resource key, the end of a task in a sequence can make a task of any queue claimable. It is reported as
# the key 0, because callers only test for NULL.
_KEY = "COALESCE(t.resource_ref, CASE WHEN t.sequence_key IS NOT NULL AND t.finished_at IS NOT NULL THEN 0 END)"
_RESOURCE = f"CASE WHEN {_FREES_PERMIT} THEN (SELECT {_KEY} {_OF_TASK}) END"
_WITH_DETAILS = f"{_COLUMNS}, {_APPLICATION} AS application_id, {_HANDLER} AS handler_ref, {_RESOURCE} AS resource_ref"
# `NULLIF(0, 0)` is an integer NULL. A plain one would count as text in the UNION.
_NO_DETAILS = f"{_COLUMNS}, '', NULLIF(0, 0), NULLIF(0, 0)"
_STOPS_ATTEMPT = "(e.type = 'CANCEL_REQUESTED' OR e.state IN ('CANCELED', 'EXPIRED'))"
# If no resource key or sequence exists, the database can skip the subquery for each event.
_KEYS_EXIST = (
    "((SELECT MAX(resource_ref) FROM orbit_resource_key) IS NOT NULL"
    " OR (SELECT MAX(sequence_id) FROM orbit_sequence) IS NOT NULL)"
)


class EventTail:
    """Call `read` in a thread, and the rest in the event loop."""

    def __init__(self, load: Load = UNLOADED) -> None:
        # While it is busy, the hub passes `read` an `Interest`, so that the database filters the events.
        self.is_busy = False
        self._load = load
        self._after: str | None = None  # the newest event id that was read
        self._needs_details = False
        self._seen: OrderedDict[str, None] = OrderedDict()  # Reads overlap, so this filters out repeats.
        self._own: OrderedDict[tuple[str, str], float] = OrderedDict()  # (task, state) -> when it was committed here

    def record_local(self, hint: Hint) -> None:
        """Remembers a commit of this process, so that its event is skipped."""
        if not hint.task_id or hint.kind not in (HintKind.WORK_ADDED, HintKind.TASK_CHANGED):
            return
        state = TaskState.READY.value if hint.kind is HintKind.WORK_ADDED else hint.detail
        now = time.monotonic()
        self._own[hint.task_id, state] = now
        self._own.move_to_end((hint.task_id, state))
        while now - next(iter(self._own.values())) >= OWN_SECONDS:
            self._own.popitem(last=False)

    def has_read(self, event_id: str) -> bool:
        return self._after is not None and event_id <= self._after

    def read(self, now_us: int, interest: Interest | None = None) -> list[TailEvent]:
        """Returns the events since the last read, or only those of `interest`. The first call returns none.

        Beyond `ROWS_MAX`, the oldest are skipped, because a server that busy is claiming anyway.
        """
        look_back_us = OVERLOAD_LOOK_BACK_US if self._load.is_heavy else LOOK_BACK_US
        floor = ids.id_floor(now_us - look_back_us)
        with reading() as tx:
            if self._after is None:
                self._after = ids.id_floor(tx.now_us)
                return []
            # The read goes back to `floor`, because an event with an older id may have committed since the last one.
            window = self._window(tx, min(self._after, floor), interest)
        self._after, self.is_busy = max(self._after, window.newest_id), window.is_busy
        return window.events

    def _window(self, tx: Tx, after: str, interest: Interest | None) -> Window:
        """Only other processes' events need details, so a read without details is repeated if it finds one."""
        if interest is not None and sum(map(len, interest)) <= INTEREST_IDS_MAX:
            return read_matching(tx, after, interest)
        has_details = self._needs_details
        window = read_all(tx, after, with_details=has_details)
        self._needs_details = not all(map(self._is_own, window.events))
        if self._needs_details and not has_details:
            return read_all(tx, after, with_details=True)
        return window

    def to_hints(self, events: Iterable[TailEvent]) -> list[Hint]:
        hints: list[Hint] = []
        for event in events:
            if event.event_id in self._seen:
                continue
            self._seen[event.event_id] = None
            if len(self._seen) > ROWS_MAX * 4:
                self._seen.popitem(last=False)
            # These two stop an attempt, so they are published even for this process's commits.
            if event.type == EventType.CANCEL_REQUESTED:
                hints.append(_hint(HintKind.CANCEL_REQUESTED, event, detail="REQUESTED"))
            if event.state in (TaskState.CANCELED, TaskState.EXPIRED):
                hints.append(_hint(HintKind.ATTEMPT_REVOKED, event, detail=event.state))
            if self._is_own(event):
                continue
            hints.append(_hint(HintKind.TASK_CHANGED, event))
            if event.ready_handler_ref is not None:
                hints.append(_hint(HintKind.WORK_ADDED, event))
            if event.state in _STATES_WITHOUT_PERMIT and event.type != EventType.ACCEPTED:
                hints.append(_hint(HintKind.PERMIT_FREED, event))
        return hints

    def _is_own(self, event: TailEvent) -> bool:
        return time.monotonic() - self._own.get((event.task_id, event.state), float("-inf")) < OWN_SECONDS


def _hint(kind: HintKind, event: TailEvent, *, detail: str = "") -> Hint:
    return Hint(
        kind,
        event.application_id,
        event.namespace_id,
        event.queue_id,
        event.task_id,
        handler_ref=event.ready_handler_ref or 0,  # 0 means any handler.
        detail=detail,
        resource_key=event.resource_ref is not None,
    )


class TailEvent(NamedTuple):
    event_id: str
    namespace_id: str
    queue_id: str
    task_id: str
    type: str
    state: str
    application_id: str = ""
    ready_handler_ref: int | None = None  # None unless the event left the task ready, and it still is
    resource_ref: int | None = None  # None unless the event may have freed the task's resource key, or its sequence


class Interest(NamedTuple):
    """The ids of what a server is waiting for, each with the events that it needs."""

    # Cancellations and expiries.
    owned_tasks: Collection[str] = ()
    # All events, for clients' long polls.
    polled_tasks: Collection[str] = ()
    polled_namespaces: Collection[str] = ()
    # Those of tasks that are still ready.
    waiting_queues: Collection[str] = ()
    # Those that free a resource key.
    waiting_namespaces: Collection[str] = ()
    # Those that free a permit.
    limited_queues: Collection[str] = ()
    limited_applications: Collection[str] = ()


class Window(NamedTuple):
    events: list[TailEvent]  # oldest first
    newest_id: str  # also of the events that were left out; empty if there are none
    is_busy: bool


def read_all(tx: Tx, after: str, *, with_details: bool) -> Window:
    rows = tx.rows(_newest(_WITH_DETAILS if with_details else _COLUMNS, ROWS_MAX), [after])
    events = [TailEvent(*row) for row in reversed(rows)]
    newest_id = events[-1].event_id if events else ""
    return Window(events, newest_id, is_busy=len(events) >= BUSY_EVENTS)


def read_matching(tx: Tx, after: str, interest: Interest) -> Window:
    """Returns the events after the id `after` that `interest` asks for. The statement has two kinds of row:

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
    """Selects the events of single tasks. Stopping an owned one needs no details, whose subqueries are slow to plan."""
    reads = [(interest.owned_tasks, _NO_DETAILS, _STOPS_ATTEMPT), (interest.polled_tasks, _WITH_DETAILS, "TRUE")]
    return [_of_tasks(tx, after, task_ids, columns, condition) for task_ids, columns, condition in reads if task_ids]


def _of_tasks(tx: Tx, after: str, task_ids: Collection[str], columns: str, condition: str) -> Query:
    """Uses the index by task, so that other tasks' events cost nothing and count towards no limit."""
    hint = tx.dialect.force_index("event_of_task")
    select = f"SELECT -1, {columns} FROM orbit_event e{hint} WHERE {condition}"
    if hint:  # The database has index hints, unlike PostgreSQL.
        return f"{select} AND e.event_id > %s AND e.task_id IN ({placeholders(task_ids)})", [after, *task_ids]
    # With old statistics, PostgreSQL would prefer the primary key. Only `event_of_task` can serve this range, and
    # `OFFSET 0` keeps the planner from making it a join.
    select += " AND (e.task_id, e.event_id) > ({first}, {after}) AND e.task_id <= {last} OFFSET 0"
    return tx.dialect.for_each(select, ("first", "after", "last"), [(task_id, after, task_id) for task_id in task_ids])


def _by_time(after: str, interest: Interest) -> list[Query]:
    """Selects among the newest events, because no index has them by queue."""
    of_applications = "SELECT namespace_id FROM orbit_namespace WHERE application_id IN ({})"
    conditions = [
        (interest.polled_namespaces, "e.namespace_id IN ({})"),
        (interest.limited_queues, f"{_FREES_PERMIT} AND e.queue_id IN ({{}})"),
        (interest.limited_applications, f"{_FREES_PERMIT} AND e.namespace_id IN ({of_applications})"),
        (interest.waiting_queues, f"e.queue_id IN ({{}}) AND {_HANDLER} IS NOT NULL"),
        (interest.waiting_namespaces, f"{_KEYS_EXIST} AND e.namespace_id IN ({{}}) AND {_RESOURCE} IS NOT NULL"),
    ]
    where = " OR ".join(f"({condition.format(placeholders(wanted))})" for wanted, condition in conditions if wanted)
    if not where:
        return []
    params = [after]
    for wanted, _ in conditions:
        params.extend(wanted)
    return [(f"SELECT -1, {_WITH_DETAILS} FROM ({_newest(_COLUMNS, ROWS_MAX)}) e WHERE {where}", params)]


def _newest(columns: str, count: int) -> str:
    return f"SELECT {columns} FROM orbit_event e WHERE event_id > %s ORDER BY event_id DESC LIMIT {count}"
