"""Selects the tasks that a sweep processes next.

The applications share each batch equally, so that no task waits behind another tenant's backlog.

The oldest tasks come first, so a few that cannot be swept would fill every batch. The selector therefore skips, for a
while, the busy tasks, and the tasks and applications whose sweep has failed.
"""

import math
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.records.wake_index import after_bookmark, due_by_application
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Application
from tasks_app.runtime.failure_backoff import FailureBackoff
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.runtime.overload import Load

BATCH = 200
OVERLOAD_SHARE_MAX = 50  # rows of one application in a batch, while the server is overloaded
FLOODING_SHARE_MAX = 10  # rows of an application that sends more requests than the server can queue
APPLICATIONS_PER_BATCH = 50
LOOKAHEAD_US = US_PER_SECOND  # how far ahead `expected` looks; longer than the interval between two sweeps
LOCKED_SECONDS = 2.0  # how long a locked row is skipped, so that the rows behind it are swept


class DueTask(NamedTuple):
    application_id: str
    task_id: str


class Batch(NamedTuple):
    due: list[DueTask]
    more: bool  # whether due tasks may remain after this batch


class BatchSelector:
    def __init__(self) -> None:
        self._failing_tasks: FailureBackoff[DueTask] = FailureBackoff("task")
        self._failing_applications: FailureBackoff[str] = FailureBackoff("application")
        self._locked: dict[DueTask, float] = {}  # the busy tasks, and until when to skip them
        self.last = ""  # the application after which the next batch continues
        # The applications whose tasks were due or nearly due at the last sweep, each with its earliest `wake_at`.
        self.expected: Sequence[tuple[str, int]] = ()
        self.next_due_at = math.inf  # the first of those times that is still ahead, in monotonic seconds

    def next_batch(self, load: Load) -> Batch:
        """Reads an equal share of due tasks for each application whose turn it is."""
        skipped = self._tasks_to_skip()
        skipped_applications = self._failing_applications.skipped()
        with reading() as tx:
            waiting = sorted(self._applications_with_due_tasks(tx) - skipped_applications)
            selected = self._next_applications(waiting)
            if not selected:
                return Batch([], more=False)
            equal_share = max(1, BATCH // len(selected))
            shares = {application_id: min(equal_share, _share_max(application_id, load)) for application_id in selected}
            # Read extra rows, so that skipped tasks do not use up an application's share.
            skipped_counts = Counter(task.application_id for task in skipped)
            limits = {
                application_id: shares[application_id] + skipped_counts[application_id] for application_id in selected
            }
            rows = _read_due(tx, limits)
        read_counts = Counter(row.application_id for row in rows)
        reached_a_limit = any(read_counts[application_id] == limit for application_id, limit in limits.items())
        due = _within_shares([row for row in rows if row not in skipped], shares)
        return Batch(due, more=reached_a_limit or len(selected) < len(waiting))

    def split_off_earlier_failures(self, due: Sequence[DueTask]) -> list[list[DueTask]]:
        """Splits a batch, so that tasks that failed before are tried last, and separately for each application."""
        healthy: list[DueTask] = []
        failed_by_application: dict[str, list[DueTask]] = defaultdict(list)
        for task in due:
            if task in self._failing_tasks or task.application_id in self._failing_applications:
                failed_by_application[task.application_id].append(task)
            else:
                healthy.append(task)
        failed = [failed_by_application[application_id] for application_id in sorted(failed_by_application)]
        return [healthy, *failed] if healthy else failed

    def skip_busy_tasks(self, tasks: Iterable[DueTask]) -> None:
        self._locked.update(dict.fromkeys(tasks, time.monotonic() + LOCKED_SECONDS))

    def stop_skipping_busy_tasks(self) -> None:
        self._locked.clear()

    def record_failed_task(self, task: DueTask, error: Exception) -> None:
        self._failing_tasks.failed(task, error, application=_name_of(task.application_id), task_id=task.task_id)

    def record_locked_application(self, application_id: str, error: Exception) -> None:
        """Skips the whole application for a while, after its sweep has failed on a lock."""
        self._failing_applications.failed(application_id, error, application=_name_of(application_id))

    def record_success(self, tasks: Iterable[DueTask]) -> None:
        for task in tasks:
            self._failing_tasks.succeeded(task)
            self._failing_applications.succeeded(task.application_id)

    def _tasks_to_skip(self) -> set[DueTask]:
        # The sweep clears the busy tasks when nothing else is due. One tenant's backlog could put that off forever, so
        # they also expire by time.
        self._locked = {task: until for task, until in self._locked.items() if until > time.monotonic()}
        return self._failing_tasks.skipped() | self._locked.keys()

    def _next_applications(self, waiting: Sequence[str]) -> list[str]:
        if len(waiting) <= APPLICATIONS_PER_BATCH:
            return list(waiting)
        start = bisect_right(waiting, self.last)
        chosen = [*waiting[start:], *waiting[:start]][:APPLICATIONS_PER_BATCH]
        self.last = chosen[-1]
        return chosen

    def _applications_with_due_tasks(self, tx: Tx) -> set[str]:
        """Returns the applications with due tasks, and updates `expected` and `next_due_at`.

        It also wakes this server's workers for each expected time that has come. Another server may already have made
        that task READY, which writes no event that this server could notice.
        """
        now_us = tx.now_us
        came_due = [application_id for application_id, wake_at in self.expected if wake_at <= now_us]
        publish(*(Hint(HintKind.CAME_DUE, application_id=application_id) for application_id in came_due))
        self.expected = due_by_application(tx, now_us + LOOKAHEAD_US)
        waits_us = (wake_at - now_us for _, wake_at in self.expected if wake_at > now_us)
        self.next_due_at = time.monotonic() + min(waits_us, default=math.inf) / US_PER_SECOND
        return {application_id for application_id, wake_at in self.expected if wake_at <= now_us}


def _read_due(tx: Tx, limits: Mapping[str, int]) -> list[DueTask]:
    select_one = (
        f"SELECT application_id, task_id FROM orbit_task{tx.dialect.force_index('task_to_wake')}"
        f" WHERE application_id = %s AND wake_at <= %s{after_bookmark()} ORDER BY wake_at LIMIT %s"
    )
    params = [value for application_id, limit in limits.items() for value in (application_id, tx.now_us, limit)]
    rows = tx.rows(tx.dialect.union_all([select_one] * len(limits)), params)
    return [DueTask._make(row) for row in rows]


def _within_shares(tasks: Sequence[DueTask], shares: Mapping[str, int]) -> list[DueTask]:
    share_left = Counter(shares)
    batch = []
    for task in tasks:
        if share_left[task.application_id]:
            share_left[task.application_id] -= 1
            batch.append(task)
    return batch


def _share_max(application_id: str, load: Load) -> int:
    if application_id in load.flooding:
        return FLOODING_SHARE_MAX
    return OVERLOAD_SHARE_MAX if load.is_heavy else BATCH


def _name_of(application_id: str) -> str:
    return Application.objects.filter(pk=application_id).values_list("name", flat=True).first() or application_id
