"""The admin pages and actions of webhooks.

A `Delivery` is one request to a webhook's endpoint, and `is_taken` says that the endpoint accepted it.
"""

import json
from typing import Any
from urllib.parse import urlsplit

from django import forms
from django.contrib import admin
from django.db.models import Q
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldAdminRadioSelectWidget, UnfoldAdminTextInputWidget

from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.display import columns, error_messages
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.lists.filters import OnlyFilter
from tasks_app.admin.pages import NAMESPACE_ACTIONS
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.webhooks import webhooks
from tasks_app.domain.webhooks.deliveries import RECENT_MAX, SENT_STATES, Delivery
from tasks_app.domain.webhooks.webhooks import Subscription
from tasks_app.ids import new_id
from tasks_app.instants import to_datetime
from tasks_app.limits import WEBHOOK_NAME_LENGTH_MAX, WEBHOOK_URL_LENGTH_MAX
from tasks_app.models import Namespace, Queue, Webhook
from tasks_app.states import TaskState

ACTIONS = AdminActions(right=Right.MANAGE_WEBHOOKS, seen=lambda hook: f"{hook.changed_at:%Y-%m-%d %H:%M:%S.%f}")
_CONNECTION_ERRORS = {
    "NOT_CONNECTED": _("Could not connect"),
    "NOT_ALLOWED": _("ORBIT_WEBHOOK_NETWORKS does not allow this private address"),
    "TIMED_OUT": _("The request timed out"),
    "CONNECTION_BROKEN": _("The connection was lost"),
    "NOT_HTTP": _("The response is not valid HTTP"),
}


class WebhookForm(ActionForm):
    name = fields.Text(label=_("Name"), max_length=WEBHOOK_NAME_LENGTH_MAX)
    url = forms.CharField(
        label=_("URL"),
        max_length=WEBHOOK_URL_LENGTH_MAX,
        widget=UnfoldAdminTextInputWidget(attrs={"placeholder": "https://"}),
        help_text=_("Orbit sends a POST request to this URL. Allow private networks in ORBIT_WEBHOOK_NETWORKS."),
    )
    states = fields.Checkboxes(
        label=_("Task states"), choices=[(state.value, _(str(state.label))) for state in SENT_STATES]
    )

    def prepare(self) -> None:
        selected = self.target.queue_ids.split() if isinstance(self.target, Webhook) else []
        self.fields["queues"] = fields.queues_of(self.target.namespace_id, selected=selected)
        if isinstance(self.target, Webhook):
            hook = self.target
            chosen = {"states": hook.states.split(), "queues": selected}
            self.initial = {"name": hook.name, "url": hook.url, **chosen, **self.initial}
        else:
            self.initial.setdefault("states", ["FAILED", "UNKNOWN"])
            # The form's `key` becomes the ID, so a form sent twice adds one webhook.
            self.initial["key"] = new_id(database_now_us())

    def clean(self) -> None:
        if "url" in self.cleaned_data and (fault := webhooks.url_fault(self.cleaned_data["url"])):
            self.add_error("url", error_messages.translate(fault))


class ResumeForm(ActionForm):
    skip = forms.ChoiceField(
        label=_("Undelivered events"),
        choices=[("", _("Send them in order")), ("1", _("Discard them and send only new events"))],
        required=False,
        widget=UnfoldAdminRadioSelectWidget,
    )


def _subscription(data: FormData) -> Subscription:
    return Subscription(data["name"], data["url"], data["states"], data["queues"])


def _response_text(delivery: Delivery) -> str:
    return f"{_CONNECTION_ERRORS.get(delivery.answer, f'HTTP {delivery.answer}')} ({delivery.ms} ms)"


@NAMESPACE_ACTIONS.add(
    "add-webhook",
    _("Add webhook"),
    _("Notifies your endpoint when a task of this namespace reaches one of the selected states."),
    right=Right.MANAGE_WEBHOOKS,
    form=WebhookForm,
)
def _create(operator: Operator, namespace: Namespace, data: FormData) -> Outcome:
    secret = webhooks.make(operator, namespace.namespace_id, _subscription(data), key=data["key"])
    return Outcome(_("The webhook was added. Use this secret to verify the signatures of its requests."), secret)


@ACTIONS.add(
    "test", _("Send test event"), _("Sends one orbit.test event immediately."), form=ActionForm, is_at_once=True
)
def _test(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    delivery = webhooks.send_test(operator, hook)
    message = _("The test event was delivered.") if delivery.is_taken else _("The test event was not delivered.")
    return Outcome(f"{message} {_response_text(delivery)}", is_warning=not delivery.is_taken)


class EditWebhookForm(WebhookForm):
    submit_label = _("Save")


@ACTIONS.add("change", _("Edit webhook"), _("Your changes apply to all future deliveries."), form=EditWebhookForm)
def _change(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.change(operator, hook, _subscription(data))
    return Outcome(_("The webhook was saved."))


@ACTIONS.add(
    "resume",
    _("Resume"),
    _("Deliveries continue within a few seconds."),
    form=ResumeForm,
    applies_to=lambda hook: hook.paused_at is not None or hook.failures > 0,
)
def _resume(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.resume(operator, hook, skip=data["skip"] == "1")
    return Outcome(_("The webhook was resumed."))


@ACTIONS.add(
    "pause",
    _("Pause"),
    _("Deliveries stop until you resume the webhook. Undelivered events are kept for the event retention period."),
    applies_to=lambda hook: hook.paused_at is None,
)
def _pause(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.pause(operator, hook, reason=data["reason"])
    return Outcome(_("The webhook was paused."))


@ACTIONS.add(
    "rotate",
    _("Rotate secret"),
    _("Creates a new signing secret. For 24 hours, requests are signed with both the old and the new secret."),
    form=ActionForm,
)
def _rotate(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    new_secret = webhooks.rotate(operator, hook)
    return Outcome(_("The secret was rotated. Update your endpoint within 24 hours."), secret=new_secret)


@ACTIONS.add(
    "remove", _("Delete"), _("The endpoint receives no more events. This cannot be undone."), is_dangerous=True
)
def _remove(operator: Operator, hook: Webhook, data: FormData) -> Outcome:
    webhooks.remove(operator, hook, reason=data["reason"])
    return Outcome(_("The webhook was deleted."), is_deleted=True)


class FailingFilter(OnlyFilter):
    title = _("failing")
    parameter_name = "failing"
    condition = Q(failing_since__isnull=False)


@admin.register(Webhook)
class WebhookAdmin(OrbitModelAdmin):
    list_display = ("name", "status", "namespace", "host", "ends")
    list_filter = (FailingFilter,)
    search_fields = ("=name", "=webhook_id")
    search_help_text = _("Exact name or ID")
    # The path or query of a URL is often a secret. Only the form that changes a webhook shows it.
    hidden_fields = ("url", "secret", "old_secret", "recent", "states")
    panel_template = "orbit/webhook.html"
    object_actions = ACTIONS

    @admin.display(description=_("Host"))
    def host(self, hook: Webhook) -> str:
        return urlsplit(hook.url).hostname or ""

    @admin.display(description=_("Task states"))
    def ends(self, hook: Webhook) -> str:
        return ", ".join(str(_(TaskState(state).label)) for state in hook.states.split())

    @admin.display(description=_("Status"))
    def status(self, hook: Webhook) -> str:
        tone, label = ("success", _("Active")) if hook.failing_since is None else ("danger", _("Failing"))
        if hook.paused_at is not None:
            tone, label = "warning", _("Paused")
        return columns.badge(tone, label)

    def panel(self, target: Webhook, operator: Operator) -> dict[str, Any]:
        recent = [Delivery(**stored) for stored in json.loads(target.recent)]
        return {
            "heading": target.name,
            "deliveries_kept": RECENT_MAX,
            "status": self.status(target),
            "host": self.host(target),
            "ends": self.ends(target),
            "queues": Queue.objects.filter(queue_id__in=target.queue_ids.split()).order_by("name"),
            "deliveries": [(to_datetime(delivery.at), delivery, _response_text(delivery)) for delivery in recent],
        }
