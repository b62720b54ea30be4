"""Forms of the replay actions.

A replay normally inherits the original's completed steps and received signals (its `Records`). Starting over repeats
even the once-only steps, such as a payment, so it needs a confirmation.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Any, ClassVar, cast

from django import forms
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldBooleanWidget

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ReasonForm, StrOrPromise
from tasks_app.admin.task_actions.task_forms import (
    BoundedJson,
    check_priority,
    indent_stored_json,
    lacks_celery_message,
    listed,
    open_step,
    sentences,
)
from tasks_app.contract.child_counts import with_continued_originals
from tasks_app.databases.transactions import reading
from tasks_app.domain.workflows.inheritance import Records
from tasks_app.models import Child, Step, Task
from tasks_app.states import RetryMode, Steps
from tasks_app.wire.strict_json import parse_document


class StepChoice(StrEnum):
    KEEP = "keep"
    RERUN_REPEATABLE = "repeatable"
    START_OVER = "none"


class Correction(StrEnum):
    REPLACE = "replace"
    WAIT_AGAIN = "wait"


def _names(steps: Sequence[Step]) -> str:
    return listed([step.name for step in steps])


def _has_children(task: Task) -> bool:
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


class ReplayForm(ReasonForm):
    # The first two fields exist only in `EditAndReplayForm`.
    field_order = ("payload", "other_format", "steps", "checked", "priority", "reason")
    preselects_steps: ClassVar[bool] = True

    steps = fields.Radios(label=_("Recorded steps and signals"), required=False)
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


def _call_format(payload: str) -> dict[str, str] | None:
    document = parse_document(payload)
    members = document.members() if document.kind == "object" else {}
    kinds = {name: member.kind for name, member in members.items()}
    return kinds if (kinds.get("args"), kinds.get("kwargs")) == ("array", "object") else None


class EditAndReplayForm(ReplayForm):
    preselects_steps = False  # Only the operator knows whether the recorded results are valid for the new payload.

    payload = BoundedJson(label=_("Payload (JSON)"), bytes_max=limits.PAYLOAD_BYTES_MAX, rows=16)
    other_format = forms.BooleanField(
        label=_("The handler accepts this different format."), required=False, widget=UnfoldBooleanWidget
    )

    def prepare(self) -> None:
        super().prepare()
        indent_stored_json(self, "payload", self.target.payload)
        self._format = _call_format(self.target.payload)
        if self._format is not None:
            self.fields["payload"].help_text = _("The task’s arguments are in args and kwargs. Edit only those values.")
        if self.target.unique_key is not None:
            payload = self.fields["payload"]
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
            # Not a strict rule: a payload can resemble a call by chance, and the format may be what was wrong.
            message = _(
                "Keep an object with the members %(names)s, where args is a list and kwargs is an object. "
                "To use another format, confirm it below."
            )
            self.add_error("payload", message % {"names": listed(list(self._format))})

    def steps_help(self, records: Records) -> str:
        children = _("If the new payload leads to different child tasks, you must start over.")
        kept = _("A kept step returns the result that it computed from the old payload.")
        return sentences(kept, children if records.has_children() else None)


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
        """Requires a changed payload, or sets the payload to None, which makes the new task wait for the signal."""
        data = self.cleaned_data
        if data.get("correction") == Correction.WAIT_AGAIN:
            self.errors.pop("payload", None)
            data["payload"] = None
        elif "payload" in data and data["payload"] is None:
            self.add_error("payload", _("Enter the correct payload, or null if the signal has none."))
        elif "signal" in data and data.get("payload", "") == self._signals[data["signal"]]:
            self.add_error("payload", _("This is the payload that the task already received. Enter the correct one."))
        return data
