"""Keeps a task that kills its worker from making the tasks that ran beside it fail too.

Nobody knows which task caused a worker's death, so every task with `losses` (expired leases) is a suspect. A worker may
not hold several suspects if one of them is on its last retry.
"""

import random
from collections.abc import Sequence
from functools import cached_property
from itertools import takewhile

from django.conf import settings

from tasks_app.databases import dialect
from tasks_app.domain.core.claims.values import Candidate
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TASK_COLUMNS, TaskRow, from_columns, held_by_session
from tasks_app.instants import US_PER_SECOND
from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import RetryMode, TaskState

_DELAY_US_MIN, _DELAY_US_MAX = US_PER_SECOND, 30 * US_PER_SECOND


class CrashIsolation:
    """Decides, for one claim, which tasks its worker may take."""

    def __init__(self, ledger: Ledger, claimant: Claimant) -> None:
        self._ledger = ledger
        self._claimant = claimant
        self._refused: set[str] = set()  # the tasks in which `refuse_leading` has found a conflict
        self.postponed_any = False

    def admit(self, task: TaskRow) -> bool:
        """Returns whether the session may take this locked task, and otherwise postpones it."""
        if task.task_id not in self._refused and not self._conflicts(task):
            return True
        self.postpone(task)
        return False

    def postpone(self, task: TaskRow) -> None:
        """Hides a refused task from all claims for a random time."""
        now_us = self._ledger.tx.now_us
        # The delay grows with the task's wait, so that claims meet the task less often in a long conflict.
        delay_us = min(max((now_us - task.available_at) // 4, _DELAY_US_MIN), _DELAY_US_MAX)
        self._ledger.postpone(task, until=now_us + random.randint(1, delay_us))  # noqa: S311 - jitter
        self.postponed_any = True

    def refuse_leading(self, candidates: Sequence[Candidate]) -> list[Candidate]:
        """Returns the candidates before the first one that the session may take.

        The claim then locks them together and passes them to `admit`, which postpones them. This read takes no locks,
        because other claims would skip the acceptable candidates while those were locked.
        """
        if not candidates:
            return []
        tx = self._ledger.tx
        rows = tx.rows(
            f"SELECT {TASK_COLUMNS} FROM orbit_task{tx.dialect.force_primary_key()}"
            f" WHERE task_id IN ({dialect.placeholders(candidates)})",
            [candidate.task_id for candidate in candidates],
        )
        self._refused.update(task.task_id for task in map(from_columns, rows) if self._conflicts(task))
        return list(takewhile(lambda candidate: candidate.task_id in self._refused, candidates))

    def note_assigned(self, task: TaskRow) -> None:
        if task.losses:
            self._session_tasks_with_losses.append(task)

    def _conflicts(self, task: TaskRow) -> bool:
        """Whether the task would join other suspects on this worker, and another crash would fail one of them."""
        if not task.losses:
            return False
        others = self._session_tasks_with_losses
        return bool(others) and any(map(_needs_separation, (task, *others)))

    @cached_property
    def _session_tasks_with_losses(self) -> list[TaskRow]:
        """The suspects that the worker holds. They need no lock, because a connection runs one claim at a time."""
        tasks = held_by_session(self._ledger.tx, self._claimant.session_id, self._claimant.queue_ids)
        return [task for task in tasks if task.losses]


def can_survive_loss(task: TaskRow) -> bool:
    """Whether the task's limits allow a retry if its attempt is lost: the running one, or else the next."""
    attempt = task.attempts if task.state is TaskState.RUNNING else task.attempts + 1
    return attempt < task.max_attempts and task.losses + 1 < settings.ORBIT.max_losses


def _needs_separation(task: TaskRow) -> bool:
    """Whether the task is safe to repeat, but one more loss would fail it."""
    return task.retry_mode == RetryMode.SAFE and not can_survive_loss(task)
