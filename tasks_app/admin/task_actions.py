"""Actions that operators can take on one task."""

import json
from typing import Any, Final, cast

from django import forms
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldAdminRadioSelectWidget, UnfoldAdminSelectWidget

from tasks_app.admin import fields
from tasks_app.admin.actions import ActionForm, AdminActions, FormData, Outcome, ReasonForm
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.tasks import children, replays
from tasks_app.domain.tasks.cancellation import cancel
from tasks_app.domain.tasks.reconciliation import Decision, Verdict, correct_step, reconcile
from tasks_app.domain.tasks.signals import signal
from tasks_app.errors import InvalidArgument
from tasks_app.limits import SIGNAL_NAME_LENGTH_MAX
from tasks_app.models import Step, Task, Wait
from tasks_app.rules.submission_request import priority_range
from tasks_app.states import NOT_STARTED, REPLAYABLE, Policy, RetryMode, Steps, StepState, TaskState
from tasks_app.wire.printable import printable_fault

UNDO_SECONDS: Final = 10
EXAMPLE_STEPS_MAX: Final = 1_000  # how many of the latest steps are searched for an example


def open_step(task: Task) -> str | None:
    return Step.objects.filter(task_id=task.task_id, state=StepState.OPEN).values_list("name", flat=True).first()


def example_result(task: Task, name: str) -> str | None:
    """A recent result of the same step in another such task, as an example for an operator who must type one."""
    latest = Step.objects.order_by("-step_id").values_list("task_id", "name", "state", "decided_by")[:EXAMPLE_STEPS_MAX]
    found = [one for one, *what in latest if what == [name, StepState.DONE, None]]
    same = Task.objects.filter(task_id__in=found, namespace_id=task.namespace_id, handler__handler=task.handler.handler)
    steps = Step.objects.filter(name=name, task_id=same.order_by("-task_id").values_list("task_id", flat=True).first())
    return steps.values_list("result", flat=True).first()


def answered_steps(task: Task) -> list[str]:
    """The steps whose result an operator entered, the latest first."""
    if task.steps < Steps.RECORDED:
        return []
    steps = Step.objects.filter(task_id=task.task_id, state=StepState.DONE, decided_by__isnull=False)
    return list(steps.order_by("-done_at").values_list("name", flat=True))


def check_result(task: Task, name: str, result: str | None) -> None:
    """Refuses a step's result that the rest of the task could hardly use, judged by an example from another task."""
    example = example_result(task, name)
    if example is None or "null" in (example, result):
        return
    if result is None:
        missing = _("The rest of the task needs this: other tasks got something back here. If there is nothing: null")
        raise forms.ValidationError({"result": missing})
    if type(json.loads(result, parse_int=float)) is not type(json.loads(example, parse_int=float)):
        other = _("Other tasks got this in another form. Write it like the example, or null if there is nothing.")
        raise forms.ValidationError({"result": other})


def awaited_signals(task: Task) -> list[str]:
    wait = Wait.objects.filter(task_id=task.task_id, attempt=task.attempts).first()
    return [] if wait is None or task.state != TaskState.SCHEDULED else list(json.loads(wait.signals))


def is_dead_letter(task: Task) -> bool:
    return task.state == TaskState.FAILED and task.replayed_as is None and task.dismissed_at is None


class ReconcileForm(ReasonForm):
    field_order = ("decision", "result", "reason")

    decision = forms.ChoiceField(
        label=_("Decision"),
        choices=[
            ("", _("Choose what is true")),
            (Decision.SUCCEEDED.value, _("It succeeded: the work was done")),
            (Decision.FAILED.value, _("It failed: it becomes a dead letter")),
            (Decision.RETRY.value, _("It was not done: run it again. If you are wrong, it is done twice")),
        ],
        widget=UnfoldAdminSelectWidget,
    )
    result = fields.Json(
        label=_("Result (JSON)"),
        required=False,
        help_text=_("For a task that succeeded. It is kept exactly as written here; empty means null."),
    )

    def clean(self) -> None:
        if self.cleaned_data.get("result") and self.cleaned_data.get("decision") != Decision.SUCCEEDED.value:
            self.add_error("result", _("Only a task that succeeded has a result."))


class StepForm(ReasonForm):
    """One question in plain words, for somebody who never heard of steps."""

    field_order = ("decision", "result", "reason")

    decision = forms.ChoiceField(
        choices=[
            (Decision.CONTINUE.value, _("Yes, it happened. It is not done again; the task goes on behind it.")),
            (Decision.RETRY.value, _("No, it did not happen. It is done now: if you are wrong, it happens twice.")),
            (Decision.FAILED.value, _("End the task here. Nothing more of it is done, and nothing is undone.")),
        ],
        widget=UnfoldAdminRadioSelectWidget,
    )
    result = fields.Json(
        label=_("If yes: what did it give back? (JSON)"),
        required=False,
        help_text=_(
            'Just as the code of this step returns it, such as "R-77" or {"id": "R-77"}. Text stands in quotes.'
        ),
    )

    def prepare(self) -> None:
        self.step = open_step(self.target) or "?"
        self.fields["decision"].label = _("Did “%(step)s” happen?") % {"step": self.step}

    def clean(self) -> None:
        data = self.cleaned_data
        if data.get("decision") == Decision.CONTINUE.value and "result" in data:
            check_result(self.target, self.step, data["result"])
        elif data.get("result"):
            self.add_error("result", _("Only with “yes”: what did not happen gave nothing back."))


class CorrectionForm(ReasonForm):
    field_order = ("step", "result", "reason")

    step = forms.ChoiceField(label=_("Step"), widget=UnfoldAdminSelectWidget)
    result = fields.Json(
        label=_("What did it really give back? (JSON)"), help_text=StepForm.base_fields["result"].help_text
    )

    def prepare(self) -> None:
        cast(forms.ChoiceField, self.fields["step"]).choices = [(name, name) for name in answered_steps(self.target)]

    def clean(self) -> None:
        if {"step", "result"} <= self.cleaned_data.keys():
            check_result(self.target, self.cleaned_data["step"], self.cleaned_data["result"])


class SignalForm(ReasonForm):
    field_order = ("name", "payload", "reason")

    name = fields.Text(
        label=_("Name"), max_length=SIGNAL_NAME_LENGTH_MAX, help_text=_("What the task waits for, letter by letter.")
    )
    payload = fields.Json(
        label=_("Payload (JSON)"), required=False, help_text=_("What the task is told with it. Empty means nothing.")
    )

    def prepare(self) -> None:
        if names := awaited_signals(self.target):
            self.initial.setdefault("name", names[0])

    def clean_payload(self) -> str:
        return self.cleaned_data["payload"] or "null"


class ReplayForm(ActionForm):
    priority = fields.Integer(label=_("Priority"), required=False, help_text=_("Empty: the priority that it had."))

    def clean(self) -> None:
        priority = self.cleaned_data.get("priority")
        lowest, highest = priority_range(Policy(self.target.namespace.policy))
        if priority is not None and not lowest <= priority <= highest:
            self.add_error("priority", _("Must be %(lowest)s to %(highest)s.") % {"lowest": lowest, "highest": highest})


ACTIONS = AdminActions(seen=lambda task: f"{task.state} · {task.revision}")


def _guarded(operator: Operator, data: FormData) -> dict[str, Any]:
    """Arguments of a domain function: the revision that was seen, which it checks on the locked row, and who acts."""
    return {"revision": int(data["seen"].rpartition(" ")[2]), "actor": operator.actor}


@ACTIONS.add(
    "retry",
    _("Retry"),
    _(
        "Its sender says that it is safe to run again. It is accepted again as a new task; steps that are done are "
        "not repeated."
    ),
    right=Right.REPLAY,
    form=ActionForm,
    # A single click must not repeat a step that may have happened.
    fits=lambda task: is_dead_letter(task) and task.retry_mode == RetryMode.SAFE and task.steps != Steps.OPEN,
    is_at_once=True,
)
def _retry(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.REPLAY, task)
    receipt = replays.replay(principal, task.pk, key=data["key"], delay_ms=UNDO_SECONDS * 1000, actor=operator.actor)
    words = _("It runs again in %(seconds)s seconds, as task %(task)s. Until it starts, that can be taken back.")
    return Outcome(words % {"seconds": UNDO_SECONDS, "task": receipt.task_id})


def _can_be_undone(task: Task) -> bool:
    replay = Task.objects.filter(task_id=task.replayed_as, state__in=sorted(NOT_STARTED))
    return task.state == TaskState.FAILED and task.replayed_as is not None and replay.exists()


@ACTIONS.add(
    "undo-retry",
    _("Take the retry back"),
    _("The new task is canceled before it starts."),
    right=Right.REPLAY,
    form=ActionForm,
    fits=_can_be_undone,
    seen=lambda task: "",
    is_at_once=True,
)
def _undo_retry(operator: Operator, task: Task, data: FormData) -> Outcome:
    replays.undo(allowed(operator, Right.REPLAY, task), task.pk, actor=operator.actor)
    return Outcome(_("Taken back: it does not run again, and is a dead letter as before."))


@ACTIONS.add(
    "decide",
    _("Decide"),
    _(
        "The worker stopped in the middle of one part of this task, and nobody knows whether that part happened. "
        "Look where it would show (the payment provider, the mailbox, the printer), then answer. If it happened "
        "and you say no, it happens twice. What was done before it is not done again. If nobody can tell yet, go "
        "back: the task waits."
    ),
    right=Right.RECONCILE,
    form=StepForm,
    fits=lambda task: task.state == TaskState.UNKNOWN and task.steps == Steps.OPEN,
    is_dangerous=True,
)
@ACTIONS.add(
    "reconcile",
    _("Reconcile"),
    _(
        "Nobody knows whether this task was done. Look at the evidence, ask whoever can know, then say what is "
        "true. If it was done and you run it again, it is done twice."
    ),
    right=Right.RECONCILE,
    form=ReconcileForm,
    fits=lambda task: task.state == TaskState.UNKNOWN and task.steps != Steps.OPEN,
    is_dangerous=True,
)
def _reconcile(operator: Operator, task: Task, data: FormData) -> Outcome:
    decision = Decision(data["decision"])
    step = open_step(task) if decision is Decision.CONTINUE else None
    verdict = Verdict(decision, data["reason"], result=data["result"], step=step)
    row = reconcile(allowed(operator, Right.RECONCILE, task), task.pk, verdict, **_guarded(operator, data))
    if row.state is TaskState.CANCELED:
        return Outcome(_("Decided. The task was to be canceled, and now it is."))
    return Outcome(_("Decided. The task goes on as you said."))


@ACTIONS.add(
    "correct",
    _("Correct an answer"),
    _(
        "Somebody said what a step of this task had given back, and the task failed after it. If that was wrong, "
        "say it anew, then retry or replay the task. Nothing runs before you do."
    ),
    right=Right.RECONCILE,
    form=CorrectionForm,
    fits=lambda task: is_dead_letter(task) and bool(answered_steps(task)),
)
def _correct(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.RECONCILE, task)
    correct_step(principal, task.pk, data["step"], data["result"], reason=data["reason"], **_guarded(operator, data))
    return Outcome(_("Corrected. Retry or replay the task now: it goes on with this."))


@ACTIONS.add(
    "signal",
    _("Send a signal"),
    _("The task waits to be told something, such as an approval. It goes on as soon as it is."),
    right=Right.RECONCILE,
    form=SignalForm,
    fits=lambda task: bool(awaited_signals(task)),
)
def _signal(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal, name = allowed(operator, Right.RECONCILE, task), data["name"]
    if fault := printable_fault(name, length_max=SIGNAL_NAME_LENGTH_MAX):
        raise InvalidArgument.field("name", fault)
    signal(principal, task.pk, name, data["payload"], key=data["key"], reason=data["reason"], actor=operator.actor)
    return Outcome(_("The task was told “%(name)s”.") % {"name": name})


@ACTIONS.add(
    "cancel",
    _("Cancel"),
    _("A task that has not started never will. A running one is asked to stop and may still finish."),
    right=Right.CANCEL,
    fits=lambda task: task.state in NOT_STARTED or (task.state == TaskState.RUNNING and not task.cancel_requested_at),
    is_dangerous=True,
)
def _cancel(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.CANCEL, task)
    action = children.cancel_family if children.is_flow(principal.namespace_id, task.pk) else cancel
    action(principal, task.pk, reason=data["reason"], **_guarded(operator, data))
    if Task.objects.filter(task_id=task.pk, state=TaskState.CANCELED).exists():
        return Outcome(_("The task is canceled."))
    return Outcome(_("The worker is asked to stop. The task ends when it says so, or when its lease does."))


@ACTIONS.add(
    "replay",
    _("Replay"),
    _(
        "The same work is accepted again as a new task, in the same queue, and done from the beginning. Only steps "
        "that are recorded as done are not repeated. This one stays as it is."
    ),
    right=Right.REPLAY,
    form=ReplayForm,
    fits=lambda task: task.replayed_as is None and task.state in REPLAYABLE,
)
def _replay(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.REPLAY, task)
    receipt = replays.replay(principal, task.pk, key=data["key"], priority=data["priority"], actor=operator.actor)
    return Outcome(_("Accepted again as task %(task)s.") % {"task": receipt.task_id})


@ACTIONS.add(
    "dismiss",
    _("Dismiss"),
    _("It leaves the dead letters and will not be run again. The task and its error are kept."),
    right=Right.DISMISS,
    fits=is_dead_letter,
    is_dangerous=True,
)
def _dismiss(operator: Operator, task: Task, data: FormData) -> Outcome:
    replays.dismiss(allowed(operator, Right.DISMISS, task), task.pk, reason=data["reason"], **_guarded(operator, data))
    return Outcome(_("Dismissed: it is no dead letter any more."))
