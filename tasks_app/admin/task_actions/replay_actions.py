"""Actions for a task that ended without success, and their forms: run it again as a new task, or dismiss it.

A replay normally inherits the original's completed steps and received signals (its `Records`). A step is *repeatable*,
or *once-only* like a payment. Starting over repeats both kinds, so it needs a confirmation. "Retry" is a replay with
one click, which is delayed so that "Undo" can cancel it.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, ClassVar, Final, cast

from django import forms
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldBooleanWidget

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import (
    ActionForm,
    AdminAction,
    AdminActions,
    FormData,
    Outcome,
    ReasonForm,
    StrOrPromise,
)
from tasks_app.admin.links import task_address
from tasks_app.admin.task_actions.task_forms import (
    BoundedJson,
    check_priority,
    guarded,
    is_dead_letter,
    lacks_celery_message,
    listed,
    open_step,
    seen_state,
    sentences,
)
from tasks_app.contract.celery_calls import hides_arguments
from tasks_app.contract.child_counts import with_continued_originals
from tasks_app.databases.transactions import reading
from tasks_app.domain.controls import replays
from tasks_app.domain.core.records import stopped
from tasks_app.domain.merging import debounced_replays
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.workflows.inheritance import Edits, Records, SignalCorrection
from tasks_app.models import Child, Step, Task
from tasks_app.states import NOT_STARTED, REPLAYABLE, RetryMode, Steps, TaskState
from tasks_app.wire.strict_json import parse_document

UNDO_SECONDS: Final = 10
RETRY_OR_REPLAY: Final = _(
    "Retry and Replay both run this task again as a new task. Retry takes one click and can be undone for 10 seconds. "
    "Replay lets you first choose the priority and which steps to repeat."
)

ACTIONS = AdminActions(seen=seen_state)


@dataclass(frozen=True)
class EditingReplay(AdminAction):
    """A replay with edited input. Its form shows a payload, so it needs two rights besides its own."""

    def is_allowed_for(self, operator: Operator) -> bool:
        return super().is_allowed_for(operator) and operator.may(Right.REPLAY) and operator.may(Right.READ_PAYLOAD)


def _is_replayable(task: Task) -> bool:
    # If `task` is a replay that Undo has canceled, its original can be replayed again. Both would do the work twice.
    can_run_again = task.state in REPLAYABLE and not (task.replayed_as or task.erased_at or replays.was_undone(task))
    return can_run_again and not debounced_replays.is_outdated(task)


def _can_be_retried(task: Task) -> bool:
    # A single click must not repeat a step that may have taken effect.
    is_safe = task.retry_mode == RetryMode.SAFE and task.steps != Steps.OPEN
    return is_dead_letter(task) and is_safe and not debounced_replays.is_outdated(task)


@ACTIONS.add(
    "retry",
    _("Retry"),
    _("This task is marked as safe to retry. It runs again as a new task, which skips the completed steps."),
    right=Right.REPLAY,
    form=ActionForm,
    applies_to=_can_be_retried,
    is_at_once=True,
)
def _retry(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.REPLAY, task)
    receipt = replays.replay(principal, task.pk, key=data["key"], delay_ms=UNDO_SECONDS * 1000, actor=operator.actor)
    message = _("The task runs again in %(seconds)s seconds, as task %(task)s. You can undo this until it starts.")
    return Outcome(message % {"seconds": UNDO_SECONDS, "task": receipt.task_id})


def _can_be_undone(task: Task) -> bool:
    replay = Task.objects.filter(task_id=task.replayed_as, state__in=sorted(NOT_STARTED), attempts=0)
    return task.state == TaskState.FAILED and task.replayed_as is not None and replay.exists()


@ACTIONS.add(
    "undo-retry",
    _("Undo"),
    _("Cancels the new task before it starts."),
    right=Right.REPLAY,
    form=ActionForm,
    applies_to=_can_be_undone,
    seen=lambda task: task.replayed_as or "",
    is_at_once=True,
)
def _undo_retry(operator: Operator, task: Task, data: FormData) -> Outcome:
    replays.undo(allowed(operator, Right.REPLAY, task), task.pk, actor=operator.actor)
    return Outcome(_("The new task was canceled before it started."))


class ReplayForm(ReasonForm):
    # The first two fields exist only in `EditAndReplayForm`.
    field_order = ("payload", "other_format", "steps", "checked", "skip_changed_calls", "priority", "reason")
    preselects_steps: ClassVar[bool] = True

    steps = fields.Radios(label=_("Recorded steps and signals"), required=False)
    # The operator's confirmation of starting over.
    checked = forms.BooleanField(
        label=_("If I start over, I accept that completed work is repeated."),
        required=False,
        widget=UnfoldBooleanWidget,
    )
    priority = fields.Integer(label=_("Priority"), required=False)

    def prepare(self) -> None:
        self.caution = _caution(self.target)
        priority_help = _("Leave empty to keep the priority %(priority)s.")
        self.fields["priority"].help_text = priority_help % {"priority": self.target.priority}
        records = Records(self.target.pk)
        # The records show only the children of gathers, so the task's links to its children are checked too.
        has_children = records.has_children() or _has_children(self.target)
        if repeated := _repeated_by_starting_over(records, has_children=has_children):
            self.fields["checked"].help_text = repeated
        else:
            del self.fields["checked"]
        if not records.all and not has_children:
            del self.fields["steps"]
            return
        field = cast(forms.ChoiceField, self.fields["steps"])
        if records.all:
            field.choices = self._step_choices(records)
            field.help_text = self.steps_help(records)
        else:
            field.label = _("Child tasks")
            field.choices = [
                (StepChoice.KEEP.value, _("Keep them. Only those canceled before they started are submitted again.")),
                (StepChoice.START_OVER.value, _("Start over. Submit all child tasks again.")),
            ]
        if self.preselects_steps:
            field.initial = StepChoice.KEEP.value
        else:
            field.required = True

    def _step_choices(self, records: Records) -> list[tuple[str, StrOrPromise]]:
        choices: list[tuple[str, StrOrPromise]] = [
            (StepChoice.KEEP.value, _("Keep them. Completed steps do not run again."))
        ]
        if repeatable := records.repeatable():
            rerun = _("Run only the repeatable steps again: %(names)s.") % {"names": _names(repeatable)}
            choices.append((StepChoice.RERUN_REPEATABLE.value, rerun))
        return [*choices, (StepChoice.START_OVER.value, _("Start over. Discard all steps and signals."))]

    def steps_help(self, records: Records) -> str:
        return sentences(
            _("If a signal was wrong or late, use “Correct signal” instead.") if records.signals() else None
        )

    def clean(self) -> None:
        data = self.cleaned_data
        if data.get("steps") == StepChoice.START_OVER and "checked" in self.fields and not data.get("checked"):
            self.add_error("checked", _("Confirm this to start over, or keep the recorded steps."))
        check_priority(data.get("priority"), self.target.namespace)


class UnchangedReplayForm(ReplayForm):
    """Offers to skip changed calls. The forms that correct the input always skip them."""

    skip_changed_calls = forms.BooleanField(
        label=_("Skip changed calls"),
        required=False,
        widget=UnfoldBooleanWidget,
        help_text=_(
            "A call with other arguments counts as the earlier call in its place, and is not made. "
            "No call is repeated. Choose this only if the earlier calls did the intended work."
        ),
    )

    def prepare(self) -> None:
        super().prepare()
        if not _has_changed_call(self.target):
            del self.fields["skip_changed_calls"]

    def clean(self) -> None:
        super().clean()
        if self.cleaned_data.get("skip_changed_calls") and self.cleaned_data.get("steps") == StepChoice.START_OVER:
            self.add_error("skip_changed_calls", _("Starting over makes every call again, so none can be skipped."))


def _has_changed_call(task: Task) -> bool:
    if task.error_code != "STEP_CHANGED":
        return False
    details = json.loads(task.error or "{}", parse_int=float).get("details")  # `int` refuses very long numbers.
    return isinstance(details, dict) and "changed_call" in details


@ACTIONS.add(
    "replay",
    _("Replay"),
    _("Runs this task again as a new task, with the same queue and payload. This task keeps its state and history."),
    right=Right.REPLAY,
    form=UnchangedReplayForm,
    applies_to=_is_replayable,
)
def _replay_unchanged(operator: Operator, task: Task, data: FormData) -> Outcome:
    return _replay(operator, task, data)


def _replay(
    operator: Operator, task: Task, data: FormData, payload: str | None = None, signal: SignalCorrection | None = None
) -> Outcome:
    step_choice = data.get("steps")
    keeps_steps = step_choice != StepChoice.START_OVER
    edits = Edits(
        payload,
        signal,
        rerun_repeatable=step_choice == StepChoice.RERUN_REPEATABLE,
        skip_changed_calls=data.get("skip_changed_calls", False),
    )
    receipt = replays.replay(
        allowed(operator, Right.REPLAY, task),
        task.pk,
        key=data["key"],
        priority=data.get("priority"),
        steps=keeps_steps,
        edits=edits,
        reason=data["reason"],
        actor=operator.actor,
    )
    message = _("The task was replayed as task %(task)s.") % {"task": receipt.task_id}
    return Outcome(message, address=task_address(receipt.task_id))


def _edit_and_replay(operator: Operator, task: Task, data: FormData) -> Outcome:
    operator.require(Right.SUBMIT_TASK)
    is_edited = data["payload"] != task.payload
    return _replay(operator, task, data, payload=data["payload"] if is_edited else None)


def _correct_signal(operator: Operator, task: Task, data: FormData) -> Outcome:
    operator.require(Right.RECONCILE)
    return _replay(operator, task, data, signal=SignalCorrection(data["signal"], data["payload"]))


def _has_editable_payload(task: Task) -> bool:
    return _is_replayable(task) and not task.is_sensitive and not hides_arguments(task.payload)


def _has_correctable_signal(task: Task) -> bool:
    return _is_replayable(task) and task.steps != Steps.NONE and bool(Records(task.pk).signals())


class EditAndReplayForm(ReplayForm):
    preselects_steps = False  # Only the operator knows whether the recorded results are valid for the new payload.

    payload = BoundedJson(label=_("Payload (JSON)"), bytes_max=limits.PAYLOAD_BYTES_MAX, rows=16)
    other_format = forms.BooleanField(
        label=_("The handler accepts this different format."), required=False, widget=UnfoldBooleanWidget
    )

    def prepare(self) -> None:
        super().prepare()
        payload = cast(BoundedJson, self.fields["payload"])
        # If the form is being shown again, its initial value has the operator's edits.
        self.initial["payload"] = payload.edit(self.target.payload, shown=self.initial.get("payload"))
        self._format = _call_format(self.target.payload)
        if self._format is not None:
            payload.help_text = _("The task’s arguments are in args and kwargs. Edit only those values.")
        if self.target.unique_key is not None:
            payload.help_text = sentences(payload.help_text, fields.UniqueKey.removal_notice)
        if not self.is_bound:
            del self.fields["other_format"]

    def clean(self) -> None:
        super().clean()
        payload = self.cleaned_data.get("payload")
        if payload is not None and lacks_celery_message(self.target.handler.handler_version, payload):
            del self.fields["other_format"]
            self.add_error("payload", _("This is a Celery task. Keep the member “celery” of its original payload."))
        elif payload is None or self._format is None or _call_format(payload) == self._format:
            del self.fields["other_format"]
        elif not self.cleaned_data.get("other_format"):
            # The operator can override this with `other_format`, which is shown only here: a payload can resemble a
            # call by chance, and the format may be what was wrong.
            message = _(
                "Keep an object with the members %(names)s, where args is a list and kwargs is an object. "
                "To use another format, confirm it below."
            )
            self.add_error("payload", message % {"names": listed(list(self._format))})

    def steps_help(self, records: Records) -> str:
        children = _("If the new payload leads to different child tasks, you must start over.")
        kept = _("A kept step returns the result that it computed from the old payload.")
        return sentences(kept, children if records.has_children() else None)


class StepChoice(StrEnum):
    KEEP = "keep"
    RERUN_REPEATABLE = "repeatable"
    START_OVER = "none"


class Correction(StrEnum):
    REPLACE = "replace"
    WAIT_AGAIN = "wait"


class CorrectSignalForm(ReasonForm):
    field_order = ("signal", "correction", "payload", "steps", "reason")

    signal = fields.Select(label=_("Signal"))
    correction = fields.Radios(
        label=_("Correction"),
        initial=Correction.REPLACE.value,
        choices=[
            (Correction.REPLACE.value, _("Continue with the payload below.")),
            (Correction.WAIT_AGAIN.value, _("Wait for the signal again.")),
        ],
    )
    payload = BoundedJson(
        label=_("Signal payload (JSON)"), required=False, bytes_max=limits.SIGNAL_PAYLOAD_BYTES_MAX, rows=5
    )
    steps = fields.Radios(
        label=_("Repeatable steps that completed after the signal"),
        choices=[
            (StepChoice.RERUN_REPEATABLE.value, _("Run them again, because they may have used the wrong value.")),
            (StepChoice.KEEP.value, _("Keep their results.")),
        ],
    )

    def prepare(self) -> None:
        self.caution = _caution(self.target)
        records = Records(self.target.pk)
        signals = records.signals()
        timed_out = _("%(name)s (the wait timed out)")
        choices = [(name, timed_out % {"name": name} if value is None else name) for name, value in signals.items()]
        field = cast(forms.ChoiceField, self.fields["signal"])
        field.choices = choices[::-1]  # The latest signal is the most likely cause of a failure.
        if once_only := records.once_only():
            note = _("Once-only steps that do not run again: %(names)s.")
            self.fields["correction"].help_text = note % {"names": _names(once_only)}
        self._prepare_steps(records, list(signals))
        if len(signals) == 1:
            self.initial.setdefault("payload", next(iter(signals.values())))
        self._signals = signals

    def _prepare_steps(self, records: Records, signal_names: Sequence[str]) -> None:
        # The operator has not chosen a signal yet, so this names the repeatable steps after the oldest one.
        affected = records.repeatable(after_signal=signal_names[0]) if signal_names else []
        if not affected:
            del self.fields["steps"]
        elif len(signal_names) == 1:
            self.fields["steps"].help_text = _("Affected steps: %(names)s.") % {"names": _names(affected)}
        else:
            note = _("After the first signal: %(names)s. Only those after the selected signal are affected.")
            self.fields["steps"].help_text = note % {"names": _names(affected)}

    def clean(self) -> dict[str, Any]:
        """A payload of None makes the new task wait for the signal."""
        data = self.cleaned_data
        if data.get("correction") == Correction.WAIT_AGAIN:
            self.errors.pop("payload", None)
            data["payload"] = None
        elif "payload" in data and data["payload"] is None:
            self.add_error("payload", _("Enter the correct payload, or null if the signal has none."))
        elif "signal" in data and data.get("payload", "") == self._signals[data["signal"]]:
            self.add_error("payload", _("This is the payload that the task already received. Enter the correct one."))
        return data


# The decorator cannot add a subclass of `AdminAction`.
ACTIONS += [
    EditingReplay(
        "edit-and-replay",
        _("Edit and replay"),
        _("Runs this task again as a new task with the payload below. This task keeps its payload and history."),
        right=Right.SUBMIT_TASK,
        run=_edit_and_replay,
        form=EditAndReplayForm,
        applies_to=_has_editable_payload,
        seen=seen_state,
    ),
    EditingReplay(
        "correct-signal",
        _("Correct signal"),
        _(
            "Replays this task with a corrected signal. Completed once-only steps do not run again, even if they "
            "used the wrong value. This task keeps the original signal in its history."
        ),
        right=Right.RECONCILE,
        run=_correct_signal,
        form=CorrectSignalForm,
        applies_to=_has_correctable_signal,
        seen=seen_state,
    ),
]


@ACTIONS.add(
    "dismiss",
    _("Dismiss"),
    _(
        "Marks this task as needing no more attention, without running it. The task and its error are kept, "
        "but a sensitive task loses its arguments, error message and logs, and cannot be replayed."
    ),
    right=Right.DISMISS,
    applies_to=lambda task: is_dead_letter(task) or stopped.is_stopped(task),
    is_dangerous=True,
)
def _dismiss(operator: Operator, task: Task, data: FormData) -> Outcome:
    replays.dismiss(allowed(operator, Right.DISMISS, task), task.pk, reason=data["reason"], **guarded(operator, data))
    if task.state == TaskState.CANCELED:
        return Outcome(_("The task was removed from the stopped workflows."))
    return Outcome(_("The task was removed from the dead letters."))


def _names(steps: Sequence[Step]) -> str:
    return listed([step.name for step in steps])


def _has_children(task: Task) -> bool:
    """Whether the task has submitted any child. Those of the originals that a replay continues count too."""
    with reading() as tx:
        parent_ids = with_continued_originals(tx.rows, task.pk)
    return Child.objects.filter(parent_id__in=parent_ids).exists()


def _caution(task: Task) -> str:
    """Warns about work that the new task may repeat even if it keeps all recorded steps."""
    if step := open_step(task):
        warning = _("The step “%(step)s” was interrupted and may have taken effect. The new task runs it again.")
        return warning % {"step": step}
    if task.attempts and task.retry_mode != RetryMode.SAFE and task.steps < Steps.RECORDED:
        return str(_("This task is not marked as safe to retry. Check that its last attempt left no side effects."))
    return ""


def _repeated_by_starting_over(records: Records, *, has_children: bool) -> str:
    """Names the work that must not run twice. It is empty if starting over needs no confirmation."""
    warnings: list[StrOrPromise] = []
    if once_only := records.once_only():
        warnings.append(_("Starting over repeats these once-only steps: %(names)s.") % {"names": _names(once_only)})
    if has_children:
        warnings.append(_("Starting over submits the child tasks again."))
    return sentences(*warnings)


def _call_format(payload: str) -> dict[str, str] | None:
    """Returns each member's JSON type, if the payload has `args` and `kwargs`."""
    document = parse_document(payload)
    members = document.members() if document.kind == "object" else {}
    kinds = {name: member.kind for name, member in members.items()}
    return kinds if (kinds.get("args"), kinds.get("kwargs")) == ("array", "object") else None
