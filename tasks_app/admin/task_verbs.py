"""Actions that operators can take on one task."""

from __future__ import annotations

import json
from typing import Any, Final, cast

from django import forms
from django.utils.translation import gettext_lazy as _
from unfold.widgets import (
    UnfoldAdminIntegerFieldWidget,
    UnfoldAdminRadioSelectWidget,
    UnfoldAdminSelectWidget,
    UnfoldAdminTextareaWidget,
    UnfoldAdminTextInputWidget,
)

from tasks_app.admin import refusals
from tasks_app.admin.verbs import Outcome, ReasonForm, Verb, VerbForm, Words
from tasks_app.domain.operations.operators import Operator, Right, allowed
from tasks_app.domain.tasks import replays
from tasks_app.domain.tasks.cancellation import cancel
from tasks_app.domain.tasks.reconciliation import Decision, Verdict, correct_step, reconcile
from tasks_app.domain.tasks.signals import signal
from tasks_app.errors import InvalidArgument, OrbitError
from tasks_app.limits import SIGNAL_NAME_LENGTH_MAX
from tasks_app.models import Step, Task, Wait
from tasks_app.printable import printable_fault
from tasks_app.states import NOT_STARTED, REPLAYABLE, Policy, RetryMode, Steps, StepState, TaskState
from tasks_app.strict_json import parse_document
from tasks_app.submission_request import priority_range

UNDO_SECONDS: Final = 10
EXAMPLE_STEPS_MAX: Final = 1_000  # the latest ones, among which one of the same name is looked for


def json_text(text: str) -> str | None:
    """What somebody typed, digit for digit; None for nothing."""
    if not text.strip():
        return None
    text = text.strip()
    try:
        return parse_document(text).raw
    except OrbitError as error:
        if text[0] in '{["':
            raise forms.ValidationError(refusals.told(error)) from error
        words = _("Text stands in quotes. Write %(text)s")
        raise forms.ValidationError(words % {"text": json.dumps(text, ensure_ascii=False)}) from error


def open_step(task: Task) -> str | None:
    return Step.objects.filter(task_id=task.task_id, state=StepState.OPEN).values_list("name", flat=True).first()


def example_result(task: Task, name: str) -> str | None:
    """What the same step of another such task gave back lately: an example for whoever has to write it by hand."""
    latest = Step.objects.order_by("-step_id").values_list("task_id", "name", "state", "decided_by")[:EXAMPLE_STEPS_MAX]
    found = [one for one, *what in latest if what == [name, StepState.DONE, None]]
    same = Task.objects.filter(task_id__in=found, namespace_id=task.namespace_id, handler__handler=task.handler.handler)
    steps = Step.objects.filter(name=name, task_id=same.order_by("-task_id").values_list("task_id", flat=True).first())
    return steps.values_list("result", flat=True).first()


def answered_steps(task: Task) -> list[str]:
    """Those of which a person said what they gave back, the latest first."""
    if task.steps < Steps.RECORDED:
        return []
    said = Step.objects.filter(task_id=task.task_id, state=StepState.DONE, decided_by__isnull=False)
    return list(said.order_by("-done_at").values_list("name", flat=True))


def doubt(task: Task, name: str, result: str | None) -> Words | None:
    """Why the rest of the task could hardly use this, judged by what the same step gave to another one."""
    example = example_result(task, name)
    if example in (None, "null") or result == "null":
        return None
    if result is None:
        return _("The rest of the task needs this: other tasks got something back here. If there is nothing: null")
    if _kind(result) is _kind(str(example)):
        return None
    return _("Other tasks got this in another form. Write it like the example, or null if there is nothing.")


def _kind(document: str) -> type:
    return type(json.loads(document, parse_int=float))


def awaited_signals(task: Task) -> list[str]:
    wait = Wait.objects.filter(task_id=task.task_id, attempt=task.attempts).first()
    return [] if wait is None or task.state != TaskState.SCHEDULED else list(json.loads(wait.signals))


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
    result = forms.CharField(
        label=_("Result (JSON)"),
        required=False,
        widget=UnfoldAdminTextareaWidget(attrs={"rows": 3}),
        help_text=_("For a task that succeeded. It is kept exactly as written here; empty means null."),
    )

    def clean_result(self) -> str | None:
        return json_text(self.cleaned_data["result"])

    def clean(self) -> dict[str, Any]:
        said = super().clean() or self.cleaned_data
        if said.get("result") is not None and said.get("decision") != Decision.SUCCEEDED.value:
            self.add_error("result", _("Only a task that succeeded has a result."))
        return said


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
    result = forms.CharField(
        label=_("If yes: what did it give back? (JSON)"),
        required=False,
        widget=UnfoldAdminTextareaWidget(attrs={"rows": 3}),
        help_text=_(
            'Just as the code of this step returns it, such as "R-77" or {"id": "R-77"}. Text stands in quotes.'
        ),
    )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.step = "?" if self.target is None else open_step(self.target) or "?"
        self.fields["decision"].label = _("Did “%(step)s” happen?") % {"step": self.step}

    clean_result = ReconcileForm.clean_result

    def clean(self) -> dict[str, Any]:
        said = super().clean() or self.cleaned_data
        if said.get("result") is not None and said.get("decision") != Decision.CONTINUE.value:
            self.add_error("result", _("Only with “yes”: what did not happen gave nothing back."))
        elif said.get("decision") == Decision.CONTINUE.value and "result" in said:
            if words := doubt(self.target, self.step, said["result"]):
                self.add_error("result", str(words))
        return said


class CorrectionForm(ReasonForm):
    field_order = ("step", "result", "reason")

    step = forms.ChoiceField(label=_("Step"), widget=UnfoldAdminSelectWidget)
    result = forms.CharField(
        label=_("What did it really give back? (JSON)"),
        widget=UnfoldAdminTextareaWidget(attrs={"rows": 3}),
        help_text=StepForm.base_fields["result"].help_text,
    )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        names = [] if self.target is None else answered_steps(self.target)
        cast(forms.ChoiceField, self.fields["step"]).choices = [(name, name) for name in names]

    clean_result = ReconcileForm.clean_result

    def clean(self) -> dict[str, Any]:
        said = super().clean() or self.cleaned_data
        if "step" in said and "result" in said and (words := doubt(self.target, said["step"], said["result"])):
            self.add_error("result", str(words))
        return said


class SignalForm(ReasonForm):
    field_order = ("name", "payload", "reason")

    name = forms.CharField(
        label=_("Name"),
        max_length=SIGNAL_NAME_LENGTH_MAX,
        widget=UnfoldAdminTextInputWidget,
        help_text=_("What the task waits for, letter by letter."),
    )
    payload = forms.CharField(
        label=_("Payload (JSON)"),
        required=False,
        widget=UnfoldAdminTextareaWidget(attrs={"rows": 3}),
        help_text=_("What the task is told with it. Empty means nothing."),
    )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.target is not None and (names := awaited_signals(self.target)):
            self.initial.setdefault("name", names[0])

    def clean_payload(self) -> str:
        return json_text(self.cleaned_data["payload"]) or "null"


class ReplayForm(VerbForm):
    priority = forms.IntegerField(
        label=_("Priority"),
        required=False,
        widget=UnfoldAdminIntegerFieldWidget,
        help_text=_("Empty: the priority that it had."),
    )

    def clean_priority(self) -> int | None:
        priority: int | None = self.cleaned_data["priority"]
        if priority is None or self.target is None:
            return priority
        lowest, highest = priority_range(Policy(self.target.namespace.policy))
        if not lowest <= priority <= highest:
            raise forms.ValidationError(
                _("Must be %(lowest)s to %(highest)s."), params={"lowest": lowest, "highest": highest}
            )
        return priority


def _cancel(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    principal = allowed(operator, Right.CANCEL, task)
    row = cancel(principal, task.task_id, revision=_revision(said), reason=said["reason"], actor=operator.actor)
    if row.state is TaskState.CANCELED:
        return Outcome(_("The task is canceled."))
    return Outcome(_("The worker is asked to stop. The task ends when it says so, or when its lease does."))


def _reconcile(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    return _settle(operator, task, said, Verdict(Decision(said["decision"]), said["reason"], result=said["result"]))


def _settle_step(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    decision = Decision(said["decision"])
    step = open_step(task) if decision is Decision.CONTINUE else None
    return _settle(operator, task, said, Verdict(decision, said["reason"], result=said["result"], step=step))


def _settle(operator: Operator, task: Task, said: dict[str, Any], verdict: Verdict) -> Outcome:
    principal = allowed(operator, Right.RECONCILE, task)
    row = reconcile(principal, task.task_id, verdict, revision=_revision(said), actor=operator.actor)
    if row.state is TaskState.CANCELED:
        return Outcome(_("Decided. The task was to be canceled, and now it is."))
    return Outcome(_("Decided. The task goes on as you said."))


def _correct(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    correct_step(
        allowed(operator, Right.RECONCILE, task), task.task_id, said["step"], said["result"],
        revision=_revision(said), reason=said["reason"], actor=operator.actor,
    )  # fmt: skip
    return Outcome(_("Corrected. Retry or replay the task now: it goes on with this."))


def _signal(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    principal = allowed(operator, Right.RECONCILE, task)
    if fault := printable_fault(said["name"], length_max=SIGNAL_NAME_LENGTH_MAX):
        raise InvalidArgument.field("name", fault)
    signal(
        principal, task.task_id, said["name"], said["payload"],
        key=said["key"], reason=said["reason"], actor=operator.actor,
    )  # fmt: skip
    return Outcome(_("The task was told “%(name)s”.") % {"name": said["name"]})


def _replay(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    new_id = _replay_as(operator, task, key=said["key"], priority=said["priority"])
    return Outcome(_("Accepted again as task %(task)s.") % {"task": new_id})


def _replay_as(operator: Operator, task: Task, **more: Any) -> str:
    """The id of the new task."""
    principal = allowed(operator, Right.REPLAY, task)
    return replays.replay(principal, task.task_id, actor=operator.actor, **more).task_id


def _dismiss(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    principal = allowed(operator, Right.DISMISS, task)
    replays.dismiss(principal, task.task_id, revision=_revision(said), reason=said["reason"], actor=operator.actor)
    return Outcome(_("Dismissed: it is no dead letter any more."))


def _retry(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    new_id = _replay_as(operator, task, key=said["key"], delay_ms=UNDO_SECONDS * 1000)
    words = _("It runs again in %(seconds)s seconds, as task %(task)s. Until it starts, that can be taken back.")
    return Outcome(words % {"seconds": UNDO_SECONDS, "task": new_id})


def _undo_retry(operator: Operator, task: Task, said: dict[str, Any]) -> Outcome:
    replays.undo(allowed(operator, Right.REPLAY, task), task.task_id, actor=operator.actor)
    return Outcome(_("Taken back: it does not run again, and is a dead letter as before."))


def _can_be_undone(task: Task) -> bool:
    if task.replayed_as is None or task.state != TaskState.FAILED:
        return False
    return Task.objects.filter(task_id=task.replayed_as, state__in=sorted(NOT_STARTED)).exists()


def seen(task: Task) -> str:
    return f"{task.state} · {task.revision}"


def _revision(said: dict[str, Any]) -> int:
    """The revision that the operator saw, judged again by the domain on the locked row."""
    return int(said["seen"].rpartition(" ")[2])


def is_dead_letter(task: Task) -> bool:
    return task.state == TaskState.FAILED and task.replayed_as is None and task.dismissed_at is None


def _can_be_canceled(task: Task) -> bool:
    running = task.state == TaskState.RUNNING and task.cancel_requested_at is None
    return running or TaskState(task.state) in NOT_STARTED


TASK_VERBS = (
    Verb(
        name="retry",
        title=_("Retry"),
        effect=_(
            "Its sender says that it is safe to run again. It is accepted again as a new task; steps that are done are "
            "not repeated."
        ),
        right=Right.REPLAY,
        form=VerbForm,
        run=_retry,
        # What may have happened is not done again by a single click.
        fits=lambda task: is_dead_letter(task) and task.retry_mode == RetryMode.SAFE and task.steps != Steps.OPEN,
        seen=seen,
        is_at_once=True,
    ),
    Verb(
        name="undo-retry",
        title=_("Take the retry back"),
        effect=_("The new task is canceled before it starts."),
        right=Right.REPLAY,
        form=VerbForm,
        run=_undo_retry,
        fits=_can_be_undone,
        is_at_once=True,
    ),
    Verb(
        name="reconcile",
        title=_("Reconcile"),
        effect=_(
            "Nobody knows whether this task was done. Look at the evidence, ask whoever can know, then say what is "
            "true. If it was done and you run it again, it is done twice."
        ),
        right=Right.RECONCILE,
        form=ReconcileForm,
        run=_reconcile,
        fits=lambda task: task.state == TaskState.UNKNOWN and task.steps != Steps.OPEN,
        seen=seen,
        is_dangerous=True,
    ),
    Verb(
        name="decide",
        title=_("Decide"),
        effect=_(
            "The worker stopped in the middle of one part of this task, and nobody knows whether that part happened. "
            "Look where it would show (the payment provider, the mailbox, the printer), then answer. If it happened "
            "and you say no, it happens twice. What was done before it is not done again. If nobody can tell yet, go "
            "back: the task waits."
        ),
        right=Right.RECONCILE,
        form=StepForm,
        run=_settle_step,
        fits=lambda task: task.state == TaskState.UNKNOWN and task.steps == Steps.OPEN,
        seen=seen,
        is_dangerous=True,
    ),
    Verb(
        name="correct",
        title=_("Correct an answer"),
        effect=_(
            "Somebody said what a step of this task had given back, and the task failed after it. If that was wrong, "
            "say it anew, then retry or replay the task. Nothing runs before you do."
        ),
        right=Right.RECONCILE,
        form=CorrectionForm,
        run=_correct,
        fits=lambda task: is_dead_letter(task) and bool(answered_steps(task)),
        seen=seen,
    ),
    Verb(
        name="signal",
        title=_("Send a signal"),
        effect=_("The task waits to be told something, such as an approval. It goes on as soon as it is."),
        right=Right.RECONCILE,
        form=SignalForm,
        run=_signal,
        fits=lambda task: bool(awaited_signals(task)),
        seen=seen,
    ),
    Verb(
        name="cancel",
        title=_("Cancel"),
        effect=_("A task that has not started never will. A running one is asked to stop and may still finish."),
        right=Right.CANCEL,
        run=_cancel,
        fits=_can_be_canceled,
        seen=seen,
        is_dangerous=True,
    ),
    Verb(
        name="replay",
        title=_("Replay"),
        effect=_(
            "The same work is accepted again as a new task, in the same queue, and done from the beginning. Only steps "
            "that are recorded as done are not repeated. This one stays as it is."
        ),
        right=Right.REPLAY,
        form=ReplayForm,
        run=_replay,
        fits=lambda task: task.replayed_as is None and TaskState(task.state) in REPLAYABLE,
        seen=seen,
    ),
    Verb(
        name="dismiss",
        title=_("Dismiss"),
        effect=_("It leaves the dead letters and will not be run again. The task and its error are kept."),
        right=Right.DISMISS,
        run=_dismiss,
        fits=is_dead_letter,
        seen=seen,
        is_dangerous=True,
    ),
)
