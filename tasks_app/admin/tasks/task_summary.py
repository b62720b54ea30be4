"""Formats a task's state, error, run time and URLs for both the task list and the task page."""

import json
from typing import Any, Final

from django.db.models import BigIntegerField, ExpressionWrapper, F, OuterRef, QuerySet, Subquery
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext, gettext_noop
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.display.columns import EMPTY, shortened
from tasks_app.admin.task_actions.task_forms import is_dead_letter
from tasks_app.contract.rulings import WORKER_LOST
from tasks_app.domain.sequences.sequences import is_behind
from tasks_app.instants import duration_text, from_datetime
from tasks_app.models import Attempt, Task
from tasks_app.states import AttemptState, TaskState

ERROR_SHOWN_MAX = 160
# The errors that Orbit itself stores with a task, in the domain's wording. Pages translate them.
OWN_ERRORS: Final = (
    gettext_noop("the worker was lost and the task has no retries left"),
    gettext_noop("the worker was lost, so the task was queued again"),
    gettext_noop("the worker shut down before the task had finished, and the task has no retries left"),
    gettext_noop("the worker shut down before the task had finished, so the task was queued again"),
    gettext_noop("the attempt took longer than its timeout (attempt_timeout_ms)"),
    gettext_noop("a step was started, but its outcome is unknown"),
    gettext_noop("the database was restored from a backup, and this task may have run after the backup was made"),
    gettext_noop("the database was restored from a backup, and this step may have run after the backup was made"),
    gettext_noop("the outcome was already unknown before the backup was made, and the task may also have run after it"),
    gettext_noop("the message was erased, because the task is sensitive"),
)
_RESERVED = _("A worker has been offered this task but has not started it yet.")
_SUSPENDED = _("Suspended until a signal arrives, child tasks finish or a sleep ends. The API state is SCHEDULED.")


def state_badge(task: Task, *, is_suspended: bool = False) -> SafeString:
    is_handled = task.state == TaskState.FAILED and not is_dead_letter(task)
    kind = "dealt" if is_handled else task.state.lower()  # "dealt" is the style of a replayed or dismissed task
    label = state_text(task, is_suspended=is_suspended)
    if is_suspended or task.state == TaskState.RESERVED:
        hint = _SUSPENDED if is_suspended else _RESERVED
        return format_html('<span class="orbit-state orbit-state-{}" title="{}">{}</span>', kind, hint, label)
    return format_html('<span class="orbit-state orbit-state-{}">{}</span>', kind, label)


def state_text(task: Task, *, is_suspended: bool = False) -> str:
    if is_suspended or is_behind(task):
        return str(_("Waiting"))
    if task.state == TaskState.FAILED and not is_dead_letter(task):
        return str(_("Failed, replayed") if task.replayed_as else _("Failed, dismissed"))
    return str(task.get_state_display())


def document_address(task_id: str, name: str, row_id: str | None = None) -> str:
    address = reverse("admin:tasks_app_task_json", args=[task_id, name])
    return address if row_id is None else f"{address}?id={row_id}"


def error_summary(task: Task) -> str:
    message = error_message(task.error)
    if not message:
        return task.error_code or "–"
    return shortened(f"{task.error_code or ''}: {message}", ERROR_SHOWN_MAX)


def error_message(error: str | None) -> str:
    try:
        members = json.loads(error or "{}")
        if members.get("code") == WORKER_LOST:  # Its cause, if the worker reported one, says how it was lost.
            members = members.get("cause") or members
        message: str = members.get("message") or ""
    except ValueError, AttributeError:
        return ""
    return gettext(message) if message in OWN_ERRORS else message


def with_run_time(tasks: QuerySet[Any]) -> QuerySet[Any]:
    """Adds `run_us`, which is None after a lost attempt, because nobody knows when that stopped."""
    latest = Attempt.objects.filter(task_id=OuterRef("pk"), number=OuterRef("attempts"))
    duration = ExpressionWrapper(F("finished_at") - F("started_at"), output_field=BigIntegerField())
    timed: QuerySet[Any] = tasks.annotate(run_us=Subquery(latest.exclude(state=AttemptState.LOST).values(us=duration)))
    return timed


def run_time_text(task: Any, now_us: int) -> str:
    # A task has a `started_at` only while it is running.
    run_us = task.run_us if task.started_at is None else now_us - from_datetime(task.started_at)
    return EMPTY if run_us is None else duration_text(max(0, run_us))
