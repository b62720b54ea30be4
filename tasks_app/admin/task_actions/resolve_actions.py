"""The actions that resolve an UNKNOWN task or its open step, and that correct a step result entered there.

Orbit does not know what a step's function returns, so it checks an entered result against an *example*: a result of the
same step in another task.
"""

import json
from typing import Final, cast

from django import forms
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import AdminActions, FormData, Outcome, ReasonForm
from tasks_app.admin.task_actions.task_forms import (
    BoundedJson,
    guarded,
    is_dead_letter,
    open_step,
    seen_corrections,
    seen_state,
)
from tasks_app.domain.core.reconciliation import Decision, Verdict, reconcile
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.workflows.step_decisions import correct_step
from tasks_app.models import Step, Task
from tasks_app.states import Steps, StepState, TaskState

ACTIONS = AdminActions(seen=seen_state, right=Right.RECONCILE)
CORRECTION_ACTIONS = AdminActions(seen=seen_state, right=Right.RECONCILE)

EXAMPLE_STEPS_MAX: Final = 1_000
_STEP_RESULT_HELP: Final = _('Enter what the step\'s function returns, such as "R-77" or {"id": "R-77"}.')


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


def step_result_field(*, required: bool) -> BoundedJson:
    return BoundedJson(
        label=_("Result of the step (JSON)"),
        help_text=_STEP_RESULT_HELP,
        required=required,
        bytes_max=limits.STEP_VALUE_BYTES_MAX,
        level=2,  # how deep a worker's request nests the result, which counts toward the depth limit
    )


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
    """Records the decision: about an open step for the action "decide", or about the task for "reconcile"."""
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


def answered_steps(task: Task) -> list[str]:
    """Returns the steps whose result an operator has entered."""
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


@CORRECTION_ACTIONS.add(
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


def example_result(task: Task, name: str) -> str | None:
    """Returns a recent result of this step in a task with the same handler, or None.

    Only the latest `EXAMPLE_STEPS_MAX` steps of all tasks are searched.
    """
    latest = Step.objects.order_by("-step_id").values_list("task_id", "name", "state", "decided_by")[:EXAMPLE_STEPS_MAX]
    task_ids = [
        task_id
        for task_id, step_name, state, decided_by in latest
        if step_name == name and state == StepState.DONE and decided_by is None  # not entered by an operator
    ]
    same_handler = Task.objects.filter(
        task_id__in=task_ids, namespace_id=task.namespace_id, handler__handler=task.handler.handler
    )
    not_sensitive = same_handler.filter(is_sensitive=None)  # The column is true or NULL.
    newest_task_id = not_sensitive.order_by("-task_id").values_list("task_id", flat=True).first()
    return Step.objects.filter(name=name, task_id=newest_task_id).values_list("result", flat=True).first()


def check_step_result(task: Task, name: str, result: str | None) -> None:
    """Raises ValidationError if the result is missing or has another JSON type than the example. Null always fits."""
    example = example_result(task, name)
    if example is None or "null" in (example, result):
        return
    if result is None:
        missing = _("This step returned a value in other tasks. Enter its result, or null if there is none.")
        raise forms.ValidationError({"result": missing})
    if _json_type(result) is not _json_type(example):
        other = _("This step returned another JSON type in other tasks. Follow the example, or enter null.")
        raise forms.ValidationError({"result": other})


def _json_type(text: str) -> type:
    return type(json.loads(text, parse_int=float))  # JSON has one type of number.
