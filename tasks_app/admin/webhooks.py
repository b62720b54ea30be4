"""Admin pages of webhooks: make, change, test, pause and remove them, rotate their secrets, see what was answered."""

import json
from typing import Any
from urllib.parse import urlsplit

from django import forms
from django.contrib import admin
from django.db.models import Q
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldAdminRadioSelectWidget, UnfoldAdminTextInputWidget

from tasks_app.admin import fields
from tasks_app.admin.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.filters import OnlyFilter
from tasks_app.admin.pages import NAMESPACE_ACTIONS
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.webhooks import webhooks
from tasks_app.domain.webhooks.deliveries import SENT_STATES, Delivery
from tasks_app.domain.webhooks.webhooks import Subscription
from tasks_app.ids import new_id
from tasks_app.instants import to_datetime
from tasks_app.limits import WEBHOOK_NAME_LENGTH_MAX, WEBHOOK_URL_LENGTH_MAX
from tasks_app.models import Namespace, Queue, Webhook
from tasks_app.states import TaskState

ACTIONS = AdminActions(right=Right.MANAGE_WEBHOOKS, seen=lambda hook: f"{hook.changed_at:%Y-%m-%d %H:%M:%S.%f}")
_FAULTS = {
    "NOT_CONNECTED": _("nobody answers at that address"),
    "NOT_ALLOWED": _("a private address, which ORBIT_WEBHOOK_NETWORKS does not allow"),
    "TIMED_OUT": _("no answer in time"),
    "CONNECTION_BROKEN": _("the connection broke"),
    "NOT_HTTP": _("the answer is no HTTP"),
}


class WebhookForm(ActionForm):
    """For a new webhook (`target` is its namespace) and for one that is there."""

    name = fields.Text(label=_("Name"), max_length=WEBHOOK_NAME_LENGTH_MAX)
    url = forms.CharField(
        label=_("Address"),
        max_length=WEBHOOK_URL_LENGTH_MAX,
        widget=UnfoldAdminTextInputWidget(attrs={"placeholder": "https://"}),
        help_text=_("Where each end is sent to, by POST. Private networks must be allowed by ORBIT_WEBHOOK_NETWORKS."),
    )
    states = fields.Checkboxes(label=_("Ends"), choices=[(state.value, _(str(state.label))) for state in SENT_STATES])

    def prepare(self) -> None:
        self.fields["queues"] = fields.queues_of(self.target.namespace_id)
        if isinstance(hook := self.target, Webhook):
            chosen = {"states": hook.states.split(), "queues": hook.queue_ids.split()}
            self.initial = {"name": hook.name, "url": hook.url, **chosen, **self.initial}
        else:
            self.initial.setdefault("states", ["FAILED", "UNKNOWN"])
            self.initial["key"] = new_id(database_now_us())  # becomes the webhook's id

    def clean(self) -> None:
        if "url" in self.cleaned_data and (fault := webhooks.url_fault(self.cleaned_data["url"])):
            self.add_error("url", fault)


class ResumeForm(ActionForm):
    skip = forms.ChoiceField(
        label=_("Go on with"),
        choices=[("", _("what was not delivered yet")), ("1", _("what happens from now on; the rest is never sent"))],
        required=False,
        widget=UnfoldAdminRadioSelectWidget,
    )


def _subscription(data: FormData) -> Subscription:
    return Subscription(data["name"], data["url"], data["states"], data["queues"])


def _answer(delivery: Delivery) -> str:
    """An HTTP status as it is, a fault in words."""
    return f"{_FAULTS.get(delivery.answer, f'HTTP {delivery.answer}')} ({delivery.ms} ms)"


@NAMESPACE_ACTIONS.add(
    "add-webhook",
    _("Add a webhook"),
    _("An address of yours hears when tasks of this namespace end."),
    right=Right.MANAGE_WEBHOOKS,
    form=WebhookForm,
)
def _make(operator: Operator, namespace: Namespace, data: FormData) -> Outcome:
    secret = webhooks.make(operator, namespace.namespace_id, _subscription(data), key=data["key"])
    return Outcome(_("The webhook is made. Its receiver checks signatures with this secret."), secret)


@ACTIONS.add("test", _("Send a test"), _("One message of the type orbit.test, now."), form=ActionForm, is_at_once=True)
def _test(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    delivery = webhooks.send_test(operator, hook)
    words = _("The receiver took it.") if delivery.is_taken else _("The receiver did not take it.")
    return Outcome(f"{words} {_answer(delivery)}", is_bad=not delivery.is_taken)


@ACTIONS.add("change", _("Change"), _("Holds for what is sent from now on."), form=WebhookForm)
def _change(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.change(operator, hook, _subscription(data))
    return Outcome(_("The webhook is changed."))


@ACTIONS.add(
    "resume",
    _("Resume"),
    _("What was not delivered is sent, in order."),
    form=ResumeForm,
    fits=lambda hook: hook.paused_at is not None or hook.failures > 0,
)
def _resume(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.resume(operator, hook, skip=data["skip"] == "1")
    return Outcome(_("It is sent again, within seconds."))


@ACTIONS.add(
    "pause",
    _("Pause"),
    _("Nothing is sent until it is resumed. What happens meanwhile is kept for it as long as events are."),
    fits=lambda hook: hook.paused_at is None,
)
def _pause(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.pause(operator, hook, reason=data["reason"])
    return Outcome(_("The webhook is paused."))


@ACTIONS.add(
    "rotate",
    _("Rotate the secret"),
    _("A new secret signs from now on. For a day the old one signs as well."),
    form=ActionForm,
)
def _rotate(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    return Outcome(_("For a day both secrets sign: give the receiver the new one."), webhooks.rotate(operator, hook))


@ACTIONS.add("remove", _("Remove"), _("Its receiver hears no more. This cannot be undone."), is_dangerous=True)
def _remove(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.remove(operator, hook, reason=data["reason"])
    return Outcome(_("The webhook is removed."), is_gone=True)


class FailingFilter(OnlyFilter):
    title = _("nobody answers")
    parameter_name = "failing"
    condition = Q(failing_since__isnull=False)


@admin.register(Webhook)
class WebhookAdmin(OrbitModelAdmin):
    list_display = ("name", "namespace", "host", "ends", "status")
    list_filter = (FailingFilter,)
    search_fields = ("=name", "=webhook_id")
    # The path or query of a URL is often a secret. Only the form that changes a webhook shows it.
    hidden_fields = ("url", "secret", "old_secret", "recent", "states")
    rare_fields = ("webhook_id", "queue_ids", "position", "next_at", "since", "old_secret_until", "failures")
    panel_template = "orbit/webhook.html"
    object_actions = ACTIONS

    @admin.display(description=_("address"))
    def host(self, hook: Webhook) -> str:
        return urlsplit(hook.url).hostname or ""

    @admin.display(description=_("ends"))
    def ends(self, hook: Webhook) -> str:
        return ", ".join(str(_(TaskState(state).label)) for state in hook.states.split())

    @admin.display(description=_("status"))
    def status(self, hook: Webhook) -> Any:
        if hook.paused_at is not None:
            return _("paused")
        return _("works") if hook.failing_since is None else _("nobody answers")

    def panel(self, target: Webhook, operator: Operator) -> dict[str, Any]:
        recent = [Delivery(**one) for one in json.loads(target.recent)]
        return {
            "status": self.status(target),
            "host": self.host(target),
            "ends": self.ends(target),
            "queues": Queue.objects.filter(queue_id__in=target.queue_ids.split()).order_by("name"),
            "deliveries": [(to_datetime(one.at), one, _answer(one)) for one in recent],
        }
