"""Reads recorded attempts, with the errors and late reports that workers sent for them.

An uncounted attempt adds one to its task's `max_attempts`. It is one that ends in a wait, or that records a step before
its worker's orderly stop ends it. The limit on steps bounds the number of the latter.
"""

from collections.abc import Sequence
from typing import Final

from django.db.models.functions import Coalesce, Length

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow, require_own
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import KIB
from tasks_app.models import Attempt
from tasks_app.states import AttemptState, RetryMode, Steps

PAGE_REPORTS_LENGTH_MAX: Final = 1024 * KIB  # a page ends after the attempt whose reports reach this many characters


def latest_progress(task_id: str) -> tuple[int | None, str | None] | None:
    """Returns the latest reported percentage and message. The caller must check that it may read the task."""
    reported = Attempt.objects.filter(task_id=task_id, progress_percent__isnull=False)
    return reported.order_by("-number").values_list("progress_percent", "progress_message").first()


def page(principal: Principal, task_id: str, *, limit: int, after: int | None) -> tuple[list[Attempt], int | None]:
    """Returns attempts, and the number to continue after (None at the end)."""
    require_own(principal, task_id)
    # Large reports that do not fit into the page are never loaded.
    later = Attempt.objects.filter(task_id=task_id, number__gt=after or 0).order_by("number")
    reports_length = Coalesce(Length("error"), 0) + Coalesce(Length("late_report"), 0)
    lengths = list(later.values_list("number", reports_length)[: limit + 1])
    numbers: list[int] = []
    total = 0
    for number, length in lengths[:limit]:
        numbers.append(number)
        total += length
        if total >= PAGE_REPORTS_LENGTH_MAX:
            break
    has_more = len(lengths) > len(numbers)
    attempts = list(later.filter(number__in=numbers))
    return attempts, numbers[-1] if has_more else None


def locate(namespace_id: str, attempt_ids: Sequence[str], queue_scope: frozenset[str] | None = None) -> dict[str, str]:
    """Returns the task ID of each attempt that is in the namespace and in `queue_scope`."""
    started = with_ids(Attempt, attempt_ids)
    rows = started.values_list("attempt_id", "task_id", "task__namespace_id", "task__queue_id")
    return {
        attempt_id: task_id
        for attempt_id, task_id, task_namespace_id, queue_id in rows
        if task_namespace_id == namespace_id and (queue_scope is None or queue_id in queue_scope)
    }


def count_uncounted(tx: Tx, task_id: str) -> int:
    # An attempt that reports a wait after a cancel or the deadline is WAITING too, but its task is not suspended. It
    # writes no row in `orbit_wait`, so the condition on `number` leaves it out.
    has_waited = "state = %s AND number <= (SELECT attempt FROM orbit_wait WHERE task_id = %s)"
    index = tx.dialect.force_unique_index("attempt_number_unique")
    ((attempts,),) = tx.rows(
        f"SELECT COUNT(*) FROM orbit_attempt{index} WHERE task_id = %s AND (is_uncounted IS TRUE OR ({has_waited}))",
        [task_id, AttemptState.WAITING.value, task_id],
    )
    return int(attempts)


def has_made_progress(tx: Tx, row: TaskRow) -> bool:
    """Whether the running attempt has completed a step, and a retry could continue from there.

    An open step makes the task UNKNOWN instead, and the decision about that step adds the attempt.
    """
    if row.steps != Steps.RECORDED or row.retry_mode != RetryMode.SAFE:
        return False
    sql = "SELECT 1 FROM orbit_step WHERE task_id = %s AND state = 'DONE' AND attempt = %s LIMIT 1"
    return tx.row(sql, [row.task_id, row.attempts]) is not None
