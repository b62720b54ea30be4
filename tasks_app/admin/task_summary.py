"""Short descriptions of a task, shared by the task list and the task page."""

import json
from collections.abc import Sequence

from django.db.models import Q
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.task_actions import is_dead_letter
from tasks_app.ids import id_floor
from tasks_app.instants import from_datetime
from tasks_app.models import IdempotencyRecord, Task
from tasks_app.models.records import Operation
from tasks_app.states import TaskState

ERROR_SHOWN_MAX = 160
KEY_MADE_WITHIN_US = 5_000  # after its task


def state_badge(task: Task) -> SafeString:
    """Render the task's state. A failed task that was replayed or dismissed looks different from a dead letter."""
    kind, words = task.state.lower(), task.get_state_display()
    if task.state == TaskState.FAILED and not is_dead_letter(task):
        kind, words = "dealt", str(_("Failed, replayed") if task.replayed_as else _("Failed, dismissed"))
    return format_html('<span class="orbit-state orbit-state-{}">{}</span>', kind, words)


def error_summary(task: Task) -> str:
    message = error_message(task.error)
    return f"{task.error_code or ''}: {message}"[:ERROR_SHOWN_MAX] if message else task.error_code or "–"


def error_message(error: str | None) -> str:
    try:
        return json.loads(error or "{}").get("message") or ""
    except (ValueError, AttributeError):
        return ""


def submitted_keys(tasks: Sequence[Task]) -> dict[str, str]:
    """Task id -> idempotency key. A key's record is made with its task, so the time finds it by its primary key."""
    near = Q()
    for one in tasks:
        at = from_datetime(one.created_at)
        near |= Q(task_id=one.task_id, record_id__gte=id_floor(at), record_id__lt=id_floor(at + KEY_MADE_WITHIN_US))
    if not near:
        return {}
    found = IdempotencyRecord.objects.filter(near, operation=Operation.TASK_SUBMIT)
    return {one.task_id: one.idempotency_key for one in found if one.task_id}
