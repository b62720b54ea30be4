"""Builds the Child tasks, Logs and Events tabs of a task's page.

The SDK records every kind of activity as a step, and also its own bookkeeping, which `step_records` recognizes by name.
Their events would all read "Step completed", so the Events tab looks up what each record stands for.

The bookkeeping records mean:

- Result marker: an ordinary step returned a value that could be mistaken for one of the SDK's records.
- Failed try: a step with its own retries failed.
- Gather part: a gather submitted some of its children, and then waited for room under a quota or was interrupted.
- Branch child: the task submitted a child from a thread or an asyncio task.
- Loose match: a later attempt repeated a gather, but with other UUIDs or timestamps in the children's arguments than
  the earlier attempt. It got the existing children instead of new ones.
"""

import json
from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from functools import cached_property
from typing import Any, Final

from django.core.paginator import Paginator
from django.db.models import Count, QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from tasks_app.admin.display import calls
from tasks_app.admin.display.labels import state_label
from tasks_app.admin.links import task_address
from tasks_app.admin.tasks.reasons import phrases, suspended_ids
from tasks_app.admin.tasks.task_summary import error_summary, run_time_text, state_badge, with_run_time
from tasks_app.contract import celery_calls
from tasks_app.contract.record_names import RecordKind, kind_of
from tasks_app.databases.transactions import reading
from tasks_app.domain.workflows import step_records
from tasks_app.domain.workflows.step_records import Activity, Kind
from tasks_app.instants import from_datetime
from tasks_app.models import Attempt, Child, Event, Task, TaskLog
from tasks_app.states import EventType, TaskState

EVENTS_PER_PAGE: Final = 50
LOGS_PER_PAGE: Final = 5
_EVENT_LABELS: Final[Mapping[str, Any]] = {
    EventType.ACCEPTED: gettext_lazy("Submitted"),
    EventType.STARTED: gettext_lazy("Attempt started"),
    EventType.PROGRESS: gettext_lazy("Progress reported"),
    EventType.YIELDED: gettext_lazy("Yielded to a higher priority"),
    EventType.RETRY_SCHEDULED: gettext_lazy("Retry scheduled"),
    EventType.CANCEL_REQUESTED: gettext_lazy("Cancellation requested"),
    EventType.SUCCEEDED: gettext_lazy("Succeeded"),
    EventType.FAILED: gettext_lazy("Failed"),
    EventType.CANCELED: gettext_lazy("Canceled"),
    EventType.EXPIRED: gettext_lazy("Expired"),
    EventType.UNKNOWN: gettext_lazy("Outcome unknown"),
    EventType.RECONCILED: gettext_lazy("Outcome resolved"),
    EventType.REPLAYED: gettext_lazy("Replayed"),
    EventType.DISMISSED: gettext_lazy("Dismissed"),
    EventType.STEP_BEGUN: gettext_lazy("Step started"),
    EventType.STEP_DONE: gettext_lazy("Step completed"),
    EventType.STEP_UNDONE: gettext_lazy("Step ended without effect"),
    EventType.SIGNALED: gettext_lazy("Signal received"),
    EventType.WAITING: gettext_lazy("Suspended"),
}

CHILDREN_PER_PAGE: Final = 50
# Children are listed in this order, so that the ones an operator must look at are on the first page.
_BY_URGENCY: Final = (
    *(TaskState.UNKNOWN, TaskState.FAILED, TaskState.EXPIRED, TaskState.RUNNING, TaskState.RESERVED),
    *(TaskState.READY, TaskState.SCHEDULED, TaskState.CANCELED, TaskState.SUCCEEDED),
)


def children_tab(children: Children, query: Mapping[str, Any], *, may_read: bool) -> dict[str, Any]:
    state = query.get("state") if query.get("state") in TaskState.values else None
    page, tasks = children.page(query.get("page"), state)
    waits = phrases(tasks)
    suspended = suspended_ids(tasks)
    rows = [
        {
            "task": task,
            "caption": child_caption(task),
            "run_time": run_time_text(task, from_datetime(children.now)),
            "state": state_badge(task, is_suspended=task.task_id in suspended),
            "waiting_for": waits.get(task.task_id),
            "error": task.error_code and (error_summary(task) if may_read else task.error_code),
        }
        for task in tasks
    ]
    filters = [(child_state.value, state_label(child_state), count) for child_state, count in children.counts.items()]
    return {"page": page, "rows": rows, "filters": filters, "state": state}


def logged_attempts(task: Task) -> QuerySet[Attempt]:
    logged = TaskLog.objects.values("attempt_id")
    return Attempt.objects.filter(task_id=task.task_id, attempt_id__in=logged).only("number").order_by("-number")


def logs_tab(task: Task, query: Mapping[str, Any]) -> dict[str, Any]:
    page = Paginator(logged_attempts(task), LOGS_PER_PAGE).get_page(query.get("page", 1))
    logs = TaskLog.objects.in_bulk([attempt.attempt_id for attempt in page])
    rows = [(attempt.number, logs[attempt.attempt_id]) for attempt in page if attempt.attempt_id in logs]
    return {"page": page, "rows": rows, "is_celery": task.handler.handler_version == celery_calls.VERSION}


def events(task: Task) -> QuerySet[Event]:
    return Event.objects.filter(task_id=task.task_id).order_by("event_id")


def events_tab(task: Task, query: Mapping[str, Any], *, may_read: bool) -> dict[str, Any]:
    page = Paginator(events(task), EVENTS_PER_PAGE).get_page(query.get("page", 1))
    # Real steps are left out, because their events have the right labels. `awaited_signals` matters only for a
    # signal wait that Orbit 1.0.0 recorded and that has not ended. Without it, such a wait is labeled as a sleep.
    activities_by_record = {
        record.name: activity
        for activity in step_records.activities(task, awaited_signals=[])
        for record in (activity.first, activity.last)
        if record is not None and activity.kind is not Kind.STEP
    }
    rows = [(event, *_describe(event, activities_by_record, may_read=may_read)) for event in page]
    # Every task's first event is ACCEPTED. If that is missing, retention has deleted the oldest events.
    is_pruned = events(task).values_list("type", flat=True).first() != EventType.ACCEPTED
    return {"page": page, "rows": rows, "is_pruned": is_pruned}


def _describe(event: Event, activities_by_record: Mapping[str, Activity], *, may_read: bool) -> tuple[str, str]:
    data = json.loads(event.data or "{}")
    step = data.get("step")
    if step in activities_by_record:
        activity = activities_by_record[step]
        return _activity_label(activity, step), activity.name
    match kind_of(step or ""):
        case RecordKind.RESULT_MARKER:
            return _("Step result checked"), ""
        case RecordKind.FAILED_TRY:
            return _("Step failed"), ""
        case RecordKind.GATHER_PART:
            return _("Waiting for room for more child tasks"), ""
        case RecordKind.BRANCH_CHILD:
            return _("Child tasks"), ""
        case RecordKind.LOOSE_MATCH:
            return _("Child tasks"), _(
                "A later attempt passed other UUIDs or timestamps, and got the results of these tasks."
            )
    # Undoing a replay cancels the new task, and gives the original a second REPLAYED event that names no replay.
    if event.type == EventType.REPLAYED and not data.get("replayed_as"):
        return _("Replay undone"), ""
    details = [
        _("Attempt %(number)s") % {"number": data["attempt"]} if "attempt" in data else None,
        *(data.get(name) for name in ("worker_name", "step", "signal", "error_code", "decision", "reason")),
        *data.get("signals", ()),
        data.get("replayed_as"),
        _("Superseded by %(task)s") % {"task": data["superseded_by"]} if "superseded_by" in data else None,
        None if data.get("percent") is None else f"{data['percent']}%",
        data.get("message") if may_read else None,
    ]
    return str(_EVENT_LABELS.get(event.type, event.type)), " · ".join(str(detail) for detail in details if detail)


def _activity_label(activity: Activity, record_name: str) -> str:
    is_first = record_name == activity.first.name
    if activity.kind is Kind.EXCEPTION:
        # The first record says that the task caught the exception. A second is added if the exception later ends the
        # attempt after all.
        return _("Exception caught") if is_first else _("Failed")
    if activity.kind is Kind.GATHER:
        return _("Child tasks submitted") if is_first else _("Child tasks finished")
    if activity.kind is Kind.SLEEP:
        return _("Sleep started")
    return _("Signal wait started") if is_first else _("Signal wait timed out")


def children_address(task_id: str) -> str:
    return f"{task_address(task_id)}?tab=children"


def child_caption(child: Any) -> str:
    """Tells a child from its siblings by its arguments or ID, because its idempotency key is usually generated.

    `payload_start` is an annotation with the first characters of the payload. It is empty if the payload is hidden.
    """
    return calls.arguments_text(child.payload_start) or str(child.task_id)


class Children:
    def __init__(self, parent: Task, now: datetime, *, may_read: bool) -> None:
        self.parent, self.now, self._may_read = parent, now, may_read

    @cached_property
    def counts(self) -> dict[TaskState, int]:
        by_state: Counter[str] = Counter()
        for state, _is_handled, count in self._groups:
            by_state[state] += count
        return {state: by_state[state] for state in _BY_URGENCY if by_state[state]}

    @property
    def total(self) -> int:
        return sum(self.counts.values())

    @property
    def failed(self) -> int:
        return sum(count for state, is_handled, count in self._groups if state == TaskState.FAILED and not is_handled)

    def most_urgent(self, limit: int) -> list[Task]:
        return self._read(self.counts, offset=0, limit=limit)

    def page(self, number: object, state: str | None) -> tuple[Any, list[Task]]:
        counts = {child_state: count for child_state, count in self.counts.items() if state in (None, child_state)}
        page = Paginator(range(sum(counts.values())), CHILDREN_PER_PAGE).get_page(str(number))
        tasks = self._read(counts, (page.number - 1) * CHILDREN_PER_PAGE, CHILDREN_PER_PAGE)
        links = Child.objects.filter(parent_id__in=[task.task_id for task in tasks])
        child_counts = dict(links.values_list("parent_id").annotate(Count("pk")))
        for task in tasks:
            task.child_count = child_counts.get(task.task_id, 0)  # type: ignore[attr-defined]
        return page, tasks

    @cached_property
    def _groups(self) -> list[tuple[str, bool, int]]:
        """Returns (state, is handled, count). A child is *handled* unless it is a dead letter or UNKNOWN."""
        columns = "t.state, t.attention IS NULL, COUNT(*)"
        return [(state, bool(handled), int(count)) for state, handled, count in self._select(columns, "GROUP BY 1, 2")]

    def _read(self, counts: dict[TaskState, int], offset: int, limit: int) -> list[Task]:
        """Reads `limit` children from `offset` on, in a list that has the states of `counts` one after another."""
        task_ids: list[str] = []
        for state, count in counts.items():
            rows_to_read = min(count - offset, limit - len(task_ids))
            if rows_to_read > 0:
                rest = "AND t.state = %s ORDER BY c.child_id LIMIT %s OFFSET %s"
                task_ids += [
                    task_id for (task_id,) in self._select("c.child_id", rest, state.value, rows_to_read, offset)
                ]
            offset = max(0, offset - count)
        tasks = with_run_time(calls.with_payload_start(Task.objects.all(), may_read=self._may_read))
        tasks_by_id = tasks.prefetch_related("handler").in_bulk(task_ids)
        # A child that changes its state between two queries can be listed twice.
        return [tasks_by_id[task_id] for task_id in dict.fromkeys(task_ids) if task_id in tasks_by_id]

    def _select(self, columns: str, rest: str, *params: object) -> Any:
        """Queries the children's tasks `t` and their links `c`. `rest` is the SQL after the parent's condition."""
        with reading() as tx:
            join = tx.dialect.ordered_join  # Start from the parent's index, not from all tasks.
            tables = f"orbit_child c {join} orbit_task t ON t.task_id = c.child_id"
            return tx.rows(f"SELECT {columns} FROM {tables} WHERE c.parent_id = %s {rest}", [self.parent.pk, *params])
