"""The actions that end a task's wait: making it due, and sending it a signal."""

import json

from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import AdminActions, FormData, Outcome, ReasonForm
from tasks_app.admin.task_actions.task_forms import (
    BoundedJson,
    guarded,
    listed,
    seen_state,
)
from tasks_app.contract.declarations import printable_fault
from tasks_app.domain.controls.run_now import run_now
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.sequences.sequences import is_behind
from tasks_app.domain.workflows.signals import signal
from tasks_app.errors import InvalidArgument
from tasks_app.models import Task, Wait
from tasks_app.states import Lane, TaskState

RUN_NOW_ACTIONS = AdminActions(seen=seen_state, right=Right.RUN_NOW)

# Signals have no admin permission of their own, and use the one for resolving unknown outcomes.
SIGNAL_ACTIONS = AdminActions(seen=seen_state, right=Right.RECONCILE)


def _is_delayed_or_retrying(task: Task) -> bool:
    # Every retry waits in the lane BACK_OFF.
    is_delayed = not task.attempts and not is_behind(task)
    return task.state == TaskState.SCHEDULED and (task.lane == Lane.BACK_OFF or is_delayed)


@RUN_NOW_ACTIONS.add(
    "run-now",
    _("Run now"),
    _("The next attempt becomes due now, and counts toward the retry limit. Pauses and limits still apply."),
    form=ReasonForm,
    applies_to=_is_delayed_or_retrying,
)
def _run_now(operator: Operator, task: Task, data: FormData) -> Outcome:
    run_now(allowed(operator, Right.RUN_NOW, task), task.pk, reason=data["reason"], **guarded(operator, data))
    return Outcome(_("The task is due now."))


def awaited_signals(task: Task) -> list[str]:
    if task.state != TaskState.SCHEDULED:
        return []
    # A task's `Wait` row can be left from an earlier attempt, so only that of the latest attempt counts.
    wait = Wait.objects.filter(task_id=task.task_id, attempt=task.attempts).first()
    return [] if wait is None else list(json.loads(wait.signals))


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


@SIGNAL_ACTIONS.add(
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
    awaited = awaited_signals(task)  # read first, because the signal may end the wait
    signal(principal, task.pk, name, data["payload"], key=data["key"], reason=data["reason"], actor=operator.actor)
    if awaited and name not in awaited:
        message = _("The signal “%(name)s” was stored, but the task is still waiting for %(names)s.")
        return Outcome(message % {"name": name, "names": listed(awaited)}, is_warning=True)
    return Outcome(_("The signal “%(name)s” was sent.") % {"name": name})
