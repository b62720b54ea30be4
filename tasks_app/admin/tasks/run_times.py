"""Computes the run time that lists show for a task, which is that of its latest attempt."""

from typing import Any

from django.db.models import BigIntegerField, ExpressionWrapper, F, OuterRef, QuerySet, Subquery

from tasks_app.admin.display.columns import EMPTY
from tasks_app.instants import duration_text, from_datetime
from tasks_app.models import Attempt
from tasks_app.states import AttemptState


def with_run_time(tasks: QuerySet[Any]) -> QuerySet[Any]:
    """Annotates each task with `run_us`. A lost attempt has no run time, because nobody knows when it stopped."""
    latest = Attempt.objects.filter(task_id=OuterRef("pk"), number=OuterRef("attempts"))
    duration = ExpressionWrapper(F("finished_at") - F("started_at"), output_field=BigIntegerField())
    timed: QuerySet[Any] = tasks.annotate(run_us=Subquery(latest.exclude(state=AttemptState.LOST).values(us=duration)))
    return timed


def run_time_text(task: Any, now_us: int) -> str:
    run_us = task.run_us if task.started_at is None else now_us - from_datetime(task.started_at)
    return EMPTY if run_us is None else duration_text(max(0, run_us))
