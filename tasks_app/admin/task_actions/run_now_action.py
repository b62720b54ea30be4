"""The action that makes one delayed or retrying task due."""

from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms.actions import AdminActions, FormData, Outcome, ReasonForm
from tasks_app.admin.task_actions.task_forms import guarded, seen_state
from tasks_app.domain.controls.run_now import run_now
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.sequences.sequences import is_behind
from tasks_app.models import Task
from tasks_app.states import Lane, TaskState

ACTIONS = AdminActions(seen=seen_state, right=Right.RUN_NOW)


def _is_delayed_or_retrying(task: Task) -> bool:
    # Every retry waits in the lane BACK_OFF.
    is_delayed = not task.attempts and not is_behind(task)
    return task.state == TaskState.SCHEDULED and (task.lane == Lane.BACK_OFF or is_delayed)


@ACTIONS.add(
    "run-now",
    _("Run now"),
    _("The next attempt becomes due now, and counts toward the retry limit. Pauses and limits still apply."),
    form=ReasonForm,
    applies_to=_is_delayed_or_retrying,
)
def _run_now(operator: Operator, task: Task, data: FormData) -> Outcome:
    run_now(allowed(operator, Right.RUN_NOW, task), task.pk, reason=data["reason"], **guarded(operator, data))
    return Outcome(_("The task is due now."))
