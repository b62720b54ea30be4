"""Actions that give a task missing information: an unknown outcome, a step's result or a signal."""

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
    listed,
    open_step,
    seen_corrections,
    seen_state,
)
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.tasks.unknown.reconciliation import Decision, Verdict, correct_step, reconcile
from tasks_app.domain.tasks.workflows.signals import signal
from tasks_app.errors import InvalidArgument
from tasks_app.models import Step, Task, Wait
from tasks_app.states import Steps, StepState, TaskState
from tasks_app.wire.printable import printable_fault

EXAMPLE_STEPS_MAX: Final = 1_000  # how many of the latest steps are searched for an example
_STEP_RESULT_HELP: Final = _('Enter what the step\'s function returns, such as "R-77" or {"id": "R-77"}.')

ACTIONS = AdminActions(seen=seen_state, right=Right.RECONCILE)


def example_result(task: Task, name: str) -> str | None:
    """Returns a recent result of the same step in another task of the same handler."""
    latest = Step.objects.order_by("-step_id").values_list("task_id", "name", "state", "decided_by")[:EXAMPLE_STEPS_MAX]
    found = [task_id for task_id, *columns in latest if columns == [name, StepState.DONE, None]]
    same = Task.objects.filter(task_id__in=found, namespace_id=task.namespace_id, handler__handler=task.handler.handler)
    same = same.filter(is_sensitive=None)
    steps = Step.objects.filter(name=name, task_id=same.order_by("-task_id").values_list("task_id", flat=True).first())
    return steps.values_list("result", flat=True).first()


def answered_steps(task: Task) -> list[str]:
    """Returns the steps whose result an operator entered, newest first."""
    if task.steps < Steps.RECORDED:
        return []
    steps = Step.objects.filter(task_id=task.task_id, state=StepState.DONE, decided_by__isnull=False)
    return list(steps.order_by("-done_at").values_list("name", flat=True))


def awaited_signals(task: Task) -> list[str]:
    if task.state != TaskState.SCHEDULED:
        return []
    wait = Wait.objects.filter(task_id=task.task_id, attempt=task.attempts).first()
    return [] if wait is None else list(json.loads(wait.signals))


def _check_result(task: Task, name: str, result: str | None) -> None:
    """Rejects a result whose JSON type differs from that of the same step in another task."""
    example = example_result(task, name)
    if example is None or "null" in (example, result):
        return
    if result is None:
        missing = _("This step returned a value in other tasks. Enter its result, or null if there is none.")
        raise forms.ValidationError({"result": missing})
    if type(json.loads(result, parse_int=float)) is not type(json.loads(example, parse_int=float)):
        other = _("This step returned another JSON type in other tasks. Follow the example, or enter null.")
        raise forms.ValidationError({"result": other})


def _step_result(*, required: bool) -> BoundedJson:
    return BoundedJson(
        label=_("Result of the step (JSON)"),
        help_text=_STEP_RESULT_HELP,
        required=required,
        bytes_max=limits.STEP_RESULTS_BYTES_MAX,
        level=2,
    )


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
    result = _step_result(required=False)

    def prepare(self) -> None:
        self.step = open_step(self.target) or "?"
        self.fields["decision"].label = _("Did the step “%(step)s” take effect?") % {"step": self.step}

    def clean(self) -> None:
        data = self.cleaned_data
        if data.get("decision") == Decision.CONTINUE.value and "result" in data:
            _check_result(self.target, self.step, data["result"])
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


class CorrectStepForm(ReasonForm):
    field_order = ("step", "result", "reason")

    step = fields.Select(label=_("Step"))
    result = _step_result(required=True)

    def prepare(self) -> None:
        cast(forms.ChoiceField, self.fields["step"]).choices = [(name, name) for name in answered_steps(self.target)]

    def clean(self) -> None:
        if {"step", "result"} <= self.cleaned_data.keys():
            _check_result(self.target, self.cleaned_data["step"], self.cleaned_data["result"])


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
    guard = {"corrections": seen_corrections(data), **guarded(operator, data)}
    correct_step(principal, task.pk, data["step"], data["result"], reason=data["reason"], **guard)
    return Outcome(_("The result was corrected. Retry or replay the task to continue with it."))


class SignalForm(ReasonForm):
    field_order = ("name", "payload", "reason")

    name = fields.Text(label=_("Signal"), max_length=limits.SIGNAL_NAME_LENGTH_MAX)
    payload = BoundedJson(
        label=_("Signal payload (JSON)"),
        required=False,
        help_text=_("The value that the task receives. Leave empty for null."),
        bytes_max=limits.SIGNAL_PAYLOAD_BYTES_MAX,
    )

    def prepare(self) -> None:
        if names := awaited_signals(self.target):
            self.initial.setdefault("name", names[0])
            self.fields["name"].help_text = _("The task is waiting for %(names)s.") % {"names": listed(names)}

    def clean_payload(self) -> str:
        return self.cleaned_data["payload"] or "null"


@ACTIONS.add(
    "signal",
    _("Send signal"),
    _("A signal is a named message to a task, such as an approval. A task accepts each signal name only once."),
    form=SignalForm,
    applies_to=lambda task: bool(awaited_signals(task)),
)
def _send_signal(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal, name = allowed(operator, Right.RECONCILE, task), data["name"]
    if fault := printable_fault(name, length_max=limits.SIGNAL_NAME_LENGTH_MAX):
        raise InvalidArgument.field("name", fault)
    awaited = awaited_signals(task)
    signal(principal, task.pk, name, data["payload"], key=data["key"], reason=data["reason"], actor=operator.actor)
    if awaited and name not in awaited:
        message = _("The signal “%(name)s” was stored, but the task is still waiting for %(names)s.")
        return Outcome(message % {"name": name, "names": listed(awaited)}, is_warning=True)
    return Outcome(_("The signal “%(name)s” was sent.") % {"name": name})
