"""Counts and pages through the direct children of a task."""

from collections import Counter
from datetime import datetime
from functools import cached_property
from typing import Any, Final

from django.core.paginator import Paginator
from django.db.models import Count

from tasks_app.admin.display import calls
from tasks_app.admin.tasks.run_times import with_run_time
from tasks_app.admin.tasks.task_summary import task_address
from tasks_app.databases.transactions import reading
from tasks_app.models import Child, Task
from tasks_app.states import TaskState

CHILDREN_PER_PAGE: Final = 50
# Children are listed in this order, so that the ones an operator must look at are on the first page.
_BY_URGENCY: Final = (
    *(TaskState.UNKNOWN, TaskState.FAILED, TaskState.EXPIRED, TaskState.RUNNING, TaskState.RESERVED),
    *(TaskState.READY, TaskState.SCHEDULED, TaskState.CANCELED, TaskState.SUCCEEDED),
)


def children_address(task_id: str) -> str:
    return f"{task_address(task_id)}?tab=children"


def child_caption(child: Any) -> str:
    """Tells a child from its siblings by its arguments or ID, because its idempotency key is usually generated."""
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
        """The children as (state, is handled, count). A child is handled if it needs no operator's attention."""
        columns = "t.state, t.attention IS NULL, COUNT(*)"
        return [(state, bool(handled), int(count)) for state, handled, count in self._select(columns, "GROUP BY 1, 2")]

    def _read(self, counts: dict[TaskState, int], offset: int, limit: int) -> list[Task]:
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
        # A child that changes its state between two of the queries can be listed twice, so duplicates are removed.
        return [tasks_by_id[task_id] for task_id in dict.fromkeys(task_ids) if task_id in tasks_by_id]

    def _select(self, columns: str, rest: str, *params: object) -> Any:
        """Queries the children's tasks `t` and their links `c`. `rest` is the SQL after the parent's condition."""
        with reading() as tx:
            join = tx.dialect.ordered_join  # Start from the parent's index, not from all tasks.
            tables = f"orbit_child c {join} orbit_task t ON t.task_id = c.child_id"
            return tx.rows(f"SELECT {columns} FROM {tables} WHERE c.parent_id = %s {rest}", [self.parent.pk, *params])
