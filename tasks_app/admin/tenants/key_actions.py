"""Actions for one fairness key: change its weight and limits, pause it, resume it and lift its hold."""

from typing import Any

from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.tenants import limit_forms
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.tenants import queue_holds, queue_keys
from tasks_app.models import FairnessKey

ACTIONS = AdminActions()


class KeySettingsForm(ActionForm):
    prefilled = ("weight", "max_running")
    side_by_side = (limit_forms.RATE_FIELDS,)
    submit_label = _("Save")

    weight = fields.Integer(
        label=_("Weight"),
        min_value=limits.KEY_WEIGHT_MIN,
        max_value=limits.KEY_WEIGHT_MAX,
        help_text=_("From 1 to 100. When keys compete, a key with twice the weight gets twice as many worker slots."),
    )
    max_running = limit_forms.optional_limit(
        _("Concurrency limit"), _("How many tasks with this key can run at the same time.")
    )
    starts = limit_forms.starts_field(
        _("Start rate (tasks)"), _("How many tasks with this key can start in each period.")
    )
    period = limit_forms.period_field()
    period_unit = limit_forms.period_unit_field()

    def prepare(self) -> None:
        self.initial = {**limit_forms.rate_values(self.target.start_rate), **self.initial}
        for name in ("max_running", "starts"):
            self.fields[name].widget.attrs["placeholder"] = _("Queue default")

    def clean(self) -> None:
        self.cleaned_data["start_rate"] = limit_forms.cleaned_rate(self)


def _seen_limits(key: FairnessKey) -> str:
    # A key has no revision, so its settings are compared.
    rate = None if key.start_rate is None else "{} / {} ms".format(*key.start_rate)
    return " · ".join("–" if value is None else str(value) for value in (key.weight, key.max_running, rate))


@ACTIONS.add(
    "limits",
    _("Edit settings"),
    _("Changes apply immediately, also to queued tasks. Leave a limit empty to use the queue default."),
    right=Right.SET_QUEUE_LIMITS,
    form=KeySettingsForm,
    seen=_seen_limits,
)
def _edit(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    changes = {name: data[name] for name in ("weight", "max_running", "start_rate")}
    _amend(operator, Right.SET_QUEUE_LIMITS, key, changes)
    return Outcome(_("The settings were saved."))


@ACTIONS.add(
    "pause",
    _("Pause"),
    _("Workers stop starting tasks with this key. Running tasks continue, and the queue still accepts new tasks."),
    right=Right.PAUSE_QUEUE,
    applies_to=lambda key: not key.paused,
    is_dangerous=True,
)
def _pause(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    _amend(operator, Right.PAUSE_QUEUE, key, {"paused": True}, reason=data["reason"])
    return Outcome(_("The key was paused."))


@ACTIONS.add(
    "resume",
    _("Resume"),
    _("Workers start tasks with this key again."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    applies_to=lambda key: key.paused,
)
def _resume(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    _amend(operator, Right.PAUSE_QUEUE, key, {"paused": False})
    return Outcome(_("The key was resumed."))


@ACTIONS.add(
    "lift-hold",
    _("Lift hold"),
    _("The waiting tasks can start again. Snoozed tasks keep their times, and the next snooze can set a new hold."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    applies_to=lambda key: key.hold_ends_at is not None,
)
def _lift_hold(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    principal = allowed(operator, Right.PAUSE_QUEUE, key.queue)
    queue_holds.lift(principal, key.queue_id, key.fairness_key, actor=operator.actor)
    return Outcome(_("The hold was lifted."))


def _amend(
    operator: Operator, right: Right, key: FairnessKey, changes: dict[str, Any], reason: str | None = None
) -> None:
    principal = allowed(operator, right, key.queue)
    queue_keys.amend(principal, key.queue_id, key.fairness_key, changes, actor=operator.actor, reason=reason)
