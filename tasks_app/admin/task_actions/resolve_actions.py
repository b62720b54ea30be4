"""The Resolve action on a task's page. One form asks about the whole task, and the other about an open step."""

from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import AdminActions, FormData, Outcome, ReasonForm
from tasks_app.admin.task_actions.step_results import check_step_result, step_result_field
from tasks_app.admin.task_actions.task_forms import (
    BoundedJson,
    guarded,
    open_step,
    seen_state,
)
from tasks_app.domain.core.reconciliation import Decision, Verdict, reconcile
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.models import Task
from tasks_app.states import Steps, TaskState

ACTIONS = AdminActions(seen=seen_state, right=Right.RECONCILE)


class ResolveTaskForm(ReasonForm):
    field_order = ("decision", "result", "reason")

    decision = fields.Radios(
        label=_("Outcome"),
        choices=[
            (Decision.SUCCEEDED.value, _("The task succeeded. Mark it as succeeded.")),
            (Decision.FAILED.value, _("The task failed. Move it to the dead letters.")),
            (Decision.RETRY.value, _("The task had no effect. Run it again.")),
        ],
    )
    result = BoundedJson(
        label=_("Result (JSON)"),
        required=False,
        help_text=_("Only for a task that succeeded. Leave empty for null."),
        bytes_max=limits.RESULT_BYTES_MAX,
    )

    def clean(self) -> None:
        if self.cleaned_data.get("result") and self.cleaned_data.get("decision") != Decision.SUCCEEDED.value:
            self.add_error("result", _("Only a task that succeeded has a result."))


class ResolveStepForm(ReasonForm):
    field_order = ("decision", "result", "reason")

    decision = fields.Radios(
        choices=[
            (Decision.CONTINUE.value, _("Yes. Continue the task after this step.")),
            (Decision.RETRY.value, _("No. Run the step again.")),
            (Decision.FAILED.value, _("Fail the task instead. Completed steps are not undone.")),
        ]
    )
    result = step_result_field(required=False)

    def prepare(self) -> None:
        self.step = open_step(self.target) or "?"
        self.fields["decision"].label = _("Did the step “%(step)s” take effect?") % {"step": self.step}

    def clean(self) -> None:
        data = self.cleaned_data
        if data.get("decision") == Decision.CONTINUE.value and "result" in data:
            check_step_result(self.target, self.step, data["result"])
        elif data.get("result"):
            self.add_error("result", _("Only a step that took effect has a result."))


@ACTIONS.add(
    "decide",
    _("Resolve"),
    _(
        "A step that must run only once was interrupted. Check the system that it calls, such as the payment "
        "provider, before you answer. If the step took effect and you run it again, it takes effect twice. "
        "Earlier steps do not run again."
    ),
    form=ResolveStepForm,
    applies_to=lambda task: task.state == TaskState.UNKNOWN and task.steps == Steps.OPEN,
    is_dangerous=True,
)
@ACTIONS.add(
    "reconcile",
    _("Resolve"),
    _(
        "Orbit does not know whether this task completed. Check the systems that it changes before you answer. "
        "If the task took effect and you run it again, it takes effect twice."
    ),
    form=ResolveTaskForm,
    applies_to=lambda task: task.state == TaskState.UNKNOWN and task.steps != Steps.OPEN,
    is_dangerous=True,
)
def _resolve(operator: Operator, task: Task, data: FormData) -> Outcome:
    decision = Decision(data["decision"])
    step = open_step(task) if decision is Decision.CONTINUE else None
    verdict = Verdict(decision, data["reason"], result=data["result"], step=step)
    row = reconcile(allowed(operator, Right.RECONCILE, task), task.pk, verdict, **guarded(operator, data))
    messages = {
        TaskState.SUCCEEDED: _("Resolved. The task is marked as succeeded."),
        TaskState.FAILED: _("Resolved. The task is now a dead letter."),
        TaskState.CANCELED: _("Resolved. The task is canceled, as was requested earlier."),
    }
    return Outcome(messages.get(row.state, _("Resolved. The task is queued again.")))
