"""The page on which an operator submits a task by hand."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, ClassVar, Final

from django import forms
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldBooleanWidget

from tasks_app import limits
from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.base import CreateForm, CreatingAdmin
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import AdminActions, FormData, Outcome
from tasks_app.admin.forms.fields import Seconds
from tasks_app.admin.links import task_address
from tasks_app.admin.task_actions.task_forms import (
    DEFAULT_VERSION,
    BoundedJson,
    check_priority,
    handler_versions,
    lacks_celery_message,
    listed,
    new_handler_warning,
    sentences,
    suggest_handlers,
)
from tasks_app.contract.retries import NEVER, RetryPolicy
from tasks_app.domain.core.submission.submission import Submission, accept
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.errors import InvalidArgument
from tasks_app.models import Handler, Queue
from tasks_app.rules.submission_request import Debounce, SubmitRequest, check_idempotency_key, digest
from tasks_app.states import RetryMode

_MS_PER_SECOND: Final = 1000
_HORIZON_SECONDS_MAX: Final = limits.HORIZON_MS_MAX // _MS_PER_SECOND
_DEBOUNCE_FIELDS: Final = ("debounce_key", "debounce_wait", "debounce_max_wait")

ACTIONS = AdminActions()


def _milliseconds(seconds: int | None) -> int | None:
    return None if seconds is None else seconds * _MS_PER_SECOND


class SubmitForm(CreateForm):
    side_by_side = (
        ("priority", "delay"),
        ("max_attempts", "attempt_timeout"),
        ("handler_version", "payload_version"),
        ("resource_key", "expires_in"),
        _DEBOUNCE_FIELDS,
    )
    advanced = (
        *("max_attempts", "attempt_timeout", "handler_version", "payload_version", "resource_key", "expires_in"),
        *("fairness_key", "unique_key", *_DEBOUNCE_FIELDS),
    )
    domain_fields: ClassVar[Mapping[str, str]] = {"queue_id": "queue", "Idempotency-Key": "idempotency_key"}

    queue = fields.Select()
    handler = fields.Name(label=_("Handler"), help_text=_("The name under which a worker registers the function."))
    payload = BoundedJson(
        label=_("Payload (JSON)"),
        required=False,
        help_text=_('Leave empty for null. A task function needs its arguments as {"args": [], "kwargs": {}}.'),
        bytes_max=limits.PAYLOAD_BYTES_MAX,
        rows=6,
    )
    sensitive = forms.BooleanField(
        label=_("Sensitive: hide the payload, and erase it when it is no longer needed"),
        required=False,
        widget=UnfoldBooleanWidget,
    )
    idempotency_key = fields.Text(
        label=_("Idempotency key"),
        required=False,
        help_text=_("Submitting the same key again creates no second task. Leave empty to generate one."),
    )
    priority = fields.Integer(label=_("Priority"), required=False, help_text=_("Higher numbers run first."))
    delay = Seconds(label=_("Delay (seconds)"), required=False, min_value=0, max_value=_HORIZON_SECONDS_MAX)
    retry = fields.Radios(
        label=_("Retry policy"),
        initial=RetryMode.NEVER.value,
        choices=[
            (RetryMode.NEVER.value, _("Do not retry.")),
            (RetryMode.ON_REQUEST.value, _("Retry only when the handler requests it.")),
            (RetryMode.SAFE.value, _("Retry automatically. The handler is safe to run more than once.")),
        ],
    )
    max_attempts = fields.Integer(
        label=_("Maximum attempts"), required=False, min_value=1, max_value=limits.RETRY_ATTEMPTS_MAX
    )
    attempt_timeout = Seconds(
        label=_("Attempt timeout (seconds)"),
        required=False,
        min_value=1,
        max_value=limits.ATTEMPT_TIMEOUT_MS_MAX // _MS_PER_SECOND,
    )
    handler_version = fields.Name(
        label=_("Handler version"), required=False, help_text=_("Needed only if the handler has several versions.")
    )
    payload_version = fields.Name(label=_("Payload version"), required=False)
    resource_key = fields.Name(
        label=_("Resource key"), required=False, help_text=_("Limits how many tasks with this key run at once.")
    )
    expires_in = Seconds(
        label=_("Expires after (seconds)"), required=False, min_value=1, max_value=_HORIZON_SECONDS_MAX
    )
    fairness_key = fields.FairnessKey()
    unique_key = fields.UniqueKey()
    debounce_key = fields.Name(
        label=_("Debounce key"), required=False, help_text=_("Replaces the unstarted task with this handler and key.")
    )
    debounce_wait = Seconds(
        label=_("Wait (seconds)"), required=False, min_value=1, max_value=limits.DEBOUNCE_WAIT_MS_MAX // _MS_PER_SECOND
    )
    debounce_max_wait = Seconds(
        label=_("Maximum wait (seconds)"), required=False, min_value=1, max_value=_HORIZON_SECONDS_MAX
    )

    def prepare(self) -> None:
        self.fields["queue"] = fields.queue(self.request)
        self.fields["max_attempts"].widget.attrs["placeholder"] = limits.RETRY_ATTEMPTS_DEFAULT
        self.fields["payload_version"].widget.attrs["placeholder"] = DEFAULT_VERSION
        queues = Queue.objects.filter(deleted_at=None)
        self.has_queues = filter_by_tenant(self.request, queues, "application_id").exists()
        known = filter_by_tenant(self.request, Handler.objects.all(), "namespace_id")
        self.suggestions = suggest_handlers(self.fields["handler"], known)

    def clean_idempotency_key(self) -> str:
        key: str = self.cleaned_data["idempotency_key"]
        try:
            return check_idempotency_key([key]) if key else key
        except InvalidArgument as error:
            rule = _("Use at most %(limit)s ASCII letters, digits and punctuation marks, without spaces.")
            raise forms.ValidationError(rule % {"limit": limits.REQUEST_HEADER_KEY_LENGTH_MAX}) from error

    def clean(self) -> None:
        data = self.cleaned_data
        if data.get("retry") == RetryMode.NEVER and data.get("max_attempts") not in (None, 1):
            self.add_error("max_attempts", _("More than one attempt needs a policy with retries."))
        if data.get("expires_in") and data["expires_in"] <= (data.get("delay") or data.get("debounce_wait") or 0):
            self.add_error("expires_in", _("The task would expire before its delay ends."))
        if not any(map(self.has_error, _DEBOUNCE_FIELDS)):
            self._check_debounce(data)
        if "queue" not in data:
            return
        if "handler" in data and data.get("handler_version") == "":
            self._choose_version(data)
        if "payload" in data and lacks_celery_message(data.get("handler_version"), data["payload"]):
            self.add_error("handler", _("This is a Celery task. Send it from your code, with delay() or send_task()."))
        check_priority(data.get("priority"), data["queue"].namespace)

    def _check_debounce(self, data: dict[str, Any]) -> None:
        key, wait, max_wait = (data[name] for name in _DEBOUNCE_FIELDS)
        if not (key or wait or max_wait):
            return
        if not (key and wait):
            self.add_error("debounce_wait" if key else "debounce_key", _("To debounce, enter a key and a wait."))
        elif max_wait is not None and max_wait < wait:
            self.add_error("debounce_max_wait", _("The maximum wait cannot be shorter than the wait."))
        elif data.get("delay") is not None:
            self.add_error("delay", _("A debounced task cannot also have a delay."))
        elif data.get("unique_key"):
            self.add_error("unique_key", _("A debounced task cannot also have a unique key."))

    def _choose_version(self, data: dict[str, Any]) -> None:
        versions = handler_versions(data["queue"], data["handler"]) or [DEFAULT_VERSION]
        if len(versions) == 1:
            data["handler_version"] = versions[0]
        else:
            message = _("This handler has several versions: %(versions)s. Enter one of them.")
            self.add_error("handler_version", message % {"versions": listed(versions)})


def _request(data: FormData) -> SubmitRequest:
    retry = NEVER
    if data["retry"] != RetryMode.NEVER:
        retry = RetryPolicy.safe(max_attempts=data["max_attempts"] or limits.RETRY_ATTEMPTS_DEFAULT)
        # ON_REQUEST has the same default backoff as SAFE.
        retry = replace(retry, mode=data["retry"])
    debounce = None
    if data["debounce_key"]:
        wait_ms = data["debounce_wait"] * _MS_PER_SECOND
        debounce = Debounce(data["debounce_key"], wait_ms, _milliseconds(data["debounce_max_wait"]))
    return SubmitRequest(
        queue_id=data["queue"].pk,
        handler=data["handler"],
        handler_version=data["handler_version"],
        payload_version=data["payload_version"] or DEFAULT_VERSION,
        payload=data["payload"] or "null",
        priority=data["priority"],
        delay_ms=_milliseconds(data["delay"]),
        expires_in_ms=_milliseconds(data["expires_in"]),
        attempt_timeout_ms=_milliseconds(data["attempt_timeout"]),
        retry=retry,
        resource_key=data["resource_key"] or None,
        fairness_key=data["fairness_key"],
        debounce=debounce,
        unique_key=data["unique_key"],
        sensitive=data["sensitive"],
    )


@ACTIONS.add(
    "submit",
    _("Submit task"),
    _("Adds one task to a queue. It runs as soon as it is due and a worker with its handler is free."),
    right=Right.SUBMIT_TASK,
    form=SubmitForm,
    template="submit.html",
)
def _submit(operator: Operator, target: None, data: FormData) -> Outcome:
    principal = allowed(operator, Right.SUBMIT_TASK, data["queue"])
    request = _request(data)
    key = check_idempotency_key([data["idempotency_key"] or f"admin-{data['key']}"])
    # This must come first, because accepting the task makes its handler known.
    warning = new_handler_warning(principal.namespace_id, request)
    receipt = accept(principal, Submission(key, request, digest(request, principal.policy), operator.actor)).receipt
    page = task_address(receipt.task_id)
    if receipt.deduplicated:
        return Outcome(_("This task was already submitted. No second task was created."), address=page, is_warning=True)
    return Outcome(sentences(_("The task was submitted."), warning), address=page, is_warning=bool(warning))


class SubmitPage(CreatingAdmin):
    create_actions = ACTIONS
