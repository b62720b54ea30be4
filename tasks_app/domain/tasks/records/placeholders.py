"""Recognizes the task that a relay submits in place of a canceled outbox entry, to take its idempotency key.

A placeholder is SCHEDULED until the relay's cancel arrives, and must never start. No column marks it. It is recognized
by its exact delay and deadline, which are the same in every release.
"""

from typing import Final

from django.db.models import BigIntegerField, ExpressionWrapper, F, Q

from tasks_app.domain.tasks.records.rows import TaskRow
from tasks_app.instants import US_PER_MS, from_datetime
from tasks_app.limits import PLACEHOLDER_DELAY_MS, PLACEHOLDER_EXPIRES_IN_MS
from tasks_app.models import Task
from tasks_app.rules.submission_request import SubmitRequest

_DELAY_US: Final = PLACEHOLDER_DELAY_MS * US_PER_MS
_EXPIRES_IN_US: Final = PLACEHOLDER_EXPIRES_IN_MS * US_PER_MS

IS_PLACEHOLDER: Final = Q(
    available_at=ExpressionWrapper(F("created_at") + _DELAY_US, BigIntegerField()),
    deadline_at=ExpressionWrapper(F("created_at") + _EXPIRES_IN_US, BigIntegerField()),
)
# The same condition on the task `t`. It is never NULL, so it can be negated.
IS_PLACEHOLDER_SQL: Final = (
    f"(t.available_at = t.created_at + {_DELAY_US} AND COALESCE(t.deadline_at, 0) = t.created_at + {_EXPIRES_IN_US})"
)


def is_placeholder_request(request: SubmitRequest) -> bool:
    return (request.delay_ms, request.expires_in_ms) == (PLACEHOLDER_DELAY_MS, PLACEHOLDER_EXPIRES_IN_MS)


def is_placeholder(task: Task | TaskRow) -> bool:
    if task.deadline_at is None:
        return False
    times = (task.created_at, task.available_at, task.deadline_at)
    created_at, available_at, deadline_at = (at if isinstance(at, int) else from_datetime(at) for at in times)
    return (available_at - created_at, deadline_at - created_at) == (_DELAY_US, _EXPIRES_IN_US)
