"""The action that replaces a wrong step result, which an operator entered when resolving the task."""

from typing import cast

from django import forms
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import AdminActions, FormData, Outcome, ReasonForm
from tasks_app.admin.task_actions.step_results import check_step_result, step_result_field
from tasks_app.admin.task_actions.task_forms import (
    guarded,
    is_dead_letter,
    seen_corrections,
    seen_state,
)
from tasks_app.domain.core.reconciliation import correct_step
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.models import Step, Task
from tasks_app.states import Steps, StepState

ACTIONS = AdminActions(seen=seen_state, right=Right.RECONCILE)


def answered_steps(task: Task) -> list[str]:
    if task.steps < Steps.RECORDED:
        return []
    steps = Step.objects.filter(task_id=task.task_id, state=StepState.DONE, decided_by__isnull=False)
    return list(steps.order_by("-done_at").values_list("name", flat=True))


class CorrectStepForm(ReasonForm):
    field_order = ("step", "result", "reason")

    step = fields.Select(label=_("Step"))
    result = step_result_field(required=True)

    def prepare(self) -> None:
        cast(forms.ChoiceField, self.fields["step"]).choices = [(name, name) for name in answered_steps(self.target)]

    def clean(self) -> None:
        if {"step", "result"} <= self.cleaned_data.keys():
            check_step_result(self.target, self.cleaned_data["step"], self.cleaned_data["result"])


@ACTIONS.add(
    "correct",
    _("Correct step result"),
    _(
        "An operator entered the result of a step, and the task failed afterward. If that result was wrong, "
        "replace it here. The task does not run until you retry or replay it. Later steps keep the results that they "
        "computed from the wrong value, unless you choose to run them again in Replay."
    ),
    form=CorrectStepForm,
    applies_to=lambda task: is_dead_letter(task) and bool(answered_steps(task)),
)
def _correct_step(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.RECONCILE, task)
    # A correction does not change the task's revision, so the number of corrections is compared too.
    guard = {"corrections": seen_corrections(data), **guarded(operator, data)}
    correct_step(principal, task.pk, data["step"], data["result"], reason=data["reason"], **guard)
    return Outcome(_("The result was corrected. Retry or replay the task to continue with it."))
