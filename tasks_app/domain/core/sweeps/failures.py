"""Keeps one bad row, or one application whose counters are locked, from stopping a sweep.

A batch that fails is split and tried again: first by application, then into halves. Once the cause is isolated, that
row or application is reported and skipped for a while.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence

from tasks_app.databases import crash_points
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.sweeps.selection import BatchSelector, DueTask
from tasks_app.runtime.failure_backoff import is_lock_error, may_be_caused_by_a_row, short_lock_timeout

Part = Sequence[DueTask]


def run_isolating_failures(sweep: Callable[[Part], int], due: Part, selector: BatchSelector) -> int:
    """Raises only the errors that no row has caused."""
    changed = 0
    parts: list[Part] = [*selector.split_off_earlier_failures(due)]
    while parts:
        part = parts.pop(0)
        try:
            with short_lock_timeout():
                changed += sweep(part)
        except Exception as error:
            if not may_be_caused_by_a_row(error):
                raise
            if len(part) > 1 and not is_lock_error(error):
                log_fallback("sweep", error)
            parts = _split_or_skip(part, error, selector) + parts
        else:
            crash_points.point("sweep.committed")
            selector.record_success(part)
    return changed


def _split_or_skip(failed: Part, error: Exception, selector: BatchSelector) -> list[Part]:
    applications = _by_application(failed)
    if len(applications) > 1:
        return applications
    if is_lock_error(error):  # A locked counter or key blocks every row of the application.
        selector.record_locked_application(failed[0].application_id, error)
        return []
    if len(failed) == 1:
        selector.record_failed_task(failed[0], error)
        return []
    middle = len(failed) // 2
    return [failed[:middle], failed[middle:]]


def _by_application(due: Part) -> list[Part]:
    groups: dict[str, list[DueTask]] = defaultdict(list)
    for task in due:
        groups[task.application_id].append(task)
    return list(groups.values())
