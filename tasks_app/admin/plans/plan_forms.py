"""The forms that add and edit a plan, and the conversion between their values and a plan's definition.

The form does not show everything that the API can set, such as tags, so an edit copies that from the old definition.
"""

import json
from collections.abc import Mapping
from typing import Any, ClassVar, Final

import msgspec
from django import forms
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.base import CreateForm
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, FormData, operator_of_request
from tasks_app.admin.forms.fields import Duration
from tasks_app.admin.plans.plan_schedule import CRON, INTERVAL, ScheduleForm, preview
from tasks_app.admin.task_actions.task_forms import (
    DEFAULT_VERSION,
    BoundedJson,
    check_priority,
    handler_versions,
    lacks_celery_message,
    suggest_handlers,
)
from tasks_app.contract.cron import zone_names
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.definitions import PlanDefinition, read_definition
from tasks_app.domain.plans.schedule import Misfire, Overlap
from tasks_app.models import Handler, Queue
from tasks_app.rules.submission_request import unique_key_after_edit
from tasks_app.states import RetryMode
from tasks_app.wire.strict_json import parse_document

OVERLAP_LABELS: Final = {Overlap.ALLOW.value: _("Run anyway"), Overlap.SKIP.value: _("Skip this run")}
MISFIRE_LABELS: Final = {
    Misfire.FIRE_ONCE.value: _("Run only the latest"),
    Misfire.SKIP.value: _("Skip them all"),
    Misfire.CATCH_UP.value: _("Catch up, to a limit"),
}
_TASK_MEMBERS: Final = (
    *("handler", "handler_version", "payload_version", "priority", "resource_key", "fairness_key"),
    *("unique_key", "delay_ms", "expires_in_ms", "attempt_timeout_ms"),
)
# Changing the queue or the handler would send the payload elsewhere, so these need the right to read it.
_PAYLOAD_FIELDS: Final = ("queue", "handler", "handler_version", "payload", "payload_version")


class PlanForm(ScheduleForm, ActionForm):
    request: HttpRequest
    # In a merge of concurrent edits, one operator's cron expression must not get the other's time zone.
    edited_together = (tuple(ScheduleForm.base_fields), ("misfire", "catch_up_limit"))
    domain_fields: ClassVar[Mapping[str, str]] = {
        **{f"task.{name}": name for name in (*_TASK_MEMBERS, "payload")},
        "task.queue_id": "queue",
        "task.retry.max_attempts": "max_attempts",
    }

    queue: forms.Field = fields.Select()
    handler = fields.Name(label=_("Handler"), help_text=_("The name under which a worker registers the function."))
    handler_version = fields.Name(
        label=_("Handler version"), required=False, help_text=_("Needed only if the handler has several versions.")
    )
    payload = BoundedJson(
        label=_("Payload"),
        bytes_max=limits.PAYLOAD_BYTES_MAX,
        level=3,  # The API nests it this deep, at definition.task.payload, which counts toward the depth limit.
        initial='{"args": [], "kwargs": {}}',
        help_text=_('JSON. A task function needs its arguments as {"args": [], "kwargs": {}}.'),
    )
    overlap = fields.Select(
        label=_("If an earlier run is unfinished"), choices=OVERLAP_LABELS.items(), initial=Overlap.ALLOW.value
    )
    misfire = fields.Select(
        label=_("If runs were missed"),
        choices=MISFIRE_LABELS.items(),
        initial=Misfire.FIRE_ONCE.value,
        help_text=_("Runs are missed while no Orbit node is running."),
    )
    catch_up_limit = fields.Integer(
        label=_("Catch-up limit"),
        required=False,
        min_value=1,
        max_value=limits.CATCH_UP_LIMIT_MAX,
        help_text=_("The number of most recent missed runs to submit. The default is 100."),
    )
    max_attempts = fields.Integer(
        label=_("Maximum attempts"),
        required=False,
        min_value=1,
        max_value=limits.RETRY_ATTEMPTS_MAX,
        help_text=_("Set this only if the task is safe to run more than once. If empty, it is never retried."),
    )
    priority = fields.Integer(label=_("Priority"), required=False, help_text=_("Higher numbers run first."))
    resource_key = fields.Text(
        label=_("Resource key"),
        required=False,
        empty_value=None,
        max_length=limits.NAME_LENGTH_MAX,
        help_text=_("Limits how many tasks with the same key run at the same time."),
    )
    fairness_key = fields.FairnessKey()
    unique_key = fields.UniqueKey()
    attempt_timeout_ms = Duration(
        label=_("Attempt timeout"),
        lowest_ms=limits.ATTEMPT_TIMEOUT_MS_MIN,
        highest_ms=limits.ATTEMPT_TIMEOUT_MS_MAX,
        help_text=_("The time limit for one attempt, such as 10m."),
    )
    expires_in_ms = Duration(
        label=_("Expires after"),
        lowest_ms=1,
        highest_ms=limits.HORIZON_MS_MAX,
        help_text=_("The task's deadline, counted from each scheduled time, such as 1h."),
    )
    delay_ms = Duration(
        label=_("Delay"),
        lowest_ms=0,
        highest_ms=limits.HORIZON_MS_MAX,
        help_text=_("How long each task waits before it can start, such as 30s."),
    )
    payload_version = fields.Name(label=_("Payload version"), initial=DEFAULT_VERSION)

    def prepare(self) -> None:
        self.fields["queue"] = fields.queue(self.request)
        known = filter_by_tenant(self.request, Handler.objects.all(), "namespace_id")
        if self.target is not None:
            known = known.filter(namespace_id=self.target.namespace_id)
        self.suggestions = suggest_handlers(self.fields["handler"], known)

    def clean(self) -> None:
        super().clean()
        data = self.cleaned_data
        if data.get("expires_in_ms") is not None and data["expires_in_ms"] <= (data.get("delay_ms") or 0):
            self.add_error("expires_in_ms", _("This must be longer than the delay."))
        if (queue := data.get("queue")) is not None:
            if "handler" in data and data.get("handler_version") == "":
                self._infer_handler_version(queue)
            self._check_celery_message()
            check_priority(data.get("priority"), queue.namespace)

    def _check_celery_message(self) -> None:
        """Refuse a Celery task whose payload is not a Celery message, unless an existing plan already has that call."""
        data = self.cleaned_data
        if "payload" not in data or not lacks_celery_message(data.get("handler_version"), data["payload"]):
            return
        current = None if self.target is None else plans.active_definition(self.target)
        before = {} if current is None else values_of(current)
        if any(data.get(name) != before.get(name) for name in ("handler", "handler_version", "payload")):
            self.add_error("handler", _("This is a Celery task. Schedule it with celery beat."))

    def _infer_handler_version(self, queue: Queue) -> None:
        versions = handler_versions(queue, self.cleaned_data["handler"]) or [DEFAULT_VERSION]
        if len(versions) == 1:
            self.cleaned_data["handler_version"] = versions[0]
        else:
            message = _("Enter one of the handler's versions: %(versions)s.")
            self.add_error("handler_version", message % {"versions": ", ".join(versions)})

    def task_fields(self) -> list[forms.BoundField]:
        return self._present("name", "queue", "handler", "handler_version", "payload")

    def schedule_fields(self) -> list[forms.BoundField]:
        return self._present(*ScheduleForm.base_fields)

    def rule_fields(self) -> list[forms.BoundField]:
        return self._present("overlap", "misfire", "catch_up_limit")

    def optional_fields(self) -> list[forms.BoundField]:
        names = ("max_attempts", "priority", "attempt_timeout_ms", "expires_in_ms", "delay_ms", "resource_key")
        return self._present(*names, "fairness_key", "unique_key", "payload_version")

    def _present(self, *names: str) -> list[forms.BoundField]:
        return [self[name] for name in names if name in self.fields]

    def shows_optional_fields(self) -> bool:
        return any(
            bound.errors or bound.value() not in (None, "", bound.field.initial) for bound in self.optional_fields()
        )

    def preview(self) -> dict[str, Any]:
        return preview({name: self[name].value() for name in ScheduleForm.base_fields}, self.target)

    def time_zones(self) -> list[str]:
        return zone_names()


class AddPlanForm(PlanForm, CreateForm):
    name = fields.Name(label=_("Name"), help_text=_("Unique in the namespace. You cannot rename a plan."))


class EditPlanForm(PlanForm):
    def __init__(self, *args: Any, request: HttpRequest, **kwargs: Any) -> None:
        self.request = request
        super().__init__(*args, **kwargs)

    def prepare(self) -> None:
        super().prepare()
        queue_field: Any = self.fields["queue"]
        queue_field.queryset = queue_field.queryset.filter(namespace_id=self.target.namespace_id)
        definition = plans.active_definition(self.target)
        if definition is None:
            return
        current = values_of(definition)
        if definition.task.retry.mode == RetryMode.ON_REQUEST:
            self.fields["max_attempts"].help_text = _("Retry only when the handler requests it.")
        if not operator_of_request(self.request).may(Right.READ_PAYLOAD):
            for name in _PAYLOAD_FIELDS:
                del self.fields[name], current[name]
        self.initial = {**{name: value for name, value in current.items() if value is not None}, **self.initial}


def values_of(definition: PlanDefinition) -> FormData:
    task = definition.task
    return {
        "kind": CRON if definition.interval_ms is None else INTERVAL,
        "cron": definition.cron,
        "timezone": definition.timezone,
        "interval_ms": definition.interval_ms,
        "overlap": definition.overlap,
        "misfire": definition.misfire,
        "catch_up_limit": definition.catch_up_limit,
        "queue": Queue.objects.filter(pk=task.queue_id).first(),
        "payload": task.payload.replace("\r\n", "\n"),  # as the form field cleans it
        "max_attempts": task.retry.max_attempts if task.retry.mode != RetryMode.NEVER else None,
        **{name: getattr(task, name) for name in _TASK_MEMBERS},
    }


def definition_of(data: FormData, current: PlanDefinition | None = None) -> PlanDefinition:
    """Builds a definition from a form's values. Whatever `data` lacks is taken from `current`."""
    if current is not None:
        before = values_of(current)
        data = {name: data.get(name, value) for name, value in before.items()}
        if data == before:
            return current
        if data["unique_key"] == before["unique_key"]:
            # The unique key may be derived from the old payload, so editing the payload drops it.
            data = {**data, "unique_key": unique_key_after_edit(data["unique_key"], before["payload"], data["payload"])}
    task = _task_of(data, current)
    schedule = {name: data[name] for name in ("cron", "timezone", "interval_ms") if data[name] is not None}
    rules = {name: data[name] for name in ("misfire", "catch_up_limit", "overlap")}
    task_json = _json_object(task, payload=data["payload"])
    text = _json_object({"schedule": schedule, **rules}, task=task_json)
    # The definition goes through the API's parser, so that the same rules validate it.
    return read_definition(parse_document(text))


def _task_of(data: FormData, current: PlanDefinition | None) -> dict[str, Any]:
    retry = None
    if data["max_attempts"] is not None:
        backoff = {} if current is None else _backoff_of(current)
        is_on_request = current is not None and current.task.retry.mode == RetryMode.ON_REQUEST
        mode = RetryMode.ON_REQUEST if is_on_request else RetryMode.SAFE
        retry = {"mode": mode.value, "max_attempts": data["max_attempts"], **backoff}
    task = {"queue_id": data["queue"].pk, **{name: data[name] for name in _TASK_MEMBERS}, "retry": retry}
    if current is not None and current.task.tags:
        task["tags"] = current.task.tags
    if current is not None and current.task.sequence_key is not None:
        task |= {"sequence_key": current.task.sequence_key, "sequence_on_failure": current.task.sequence_on_failure}
    return task


def _backoff_of(definition: PlanDefinition) -> dict[str, int]:
    """Returns the backoff options that the definition states explicitly, so that an edit keeps them."""
    sent = msgspec.to_builtins(definition.task.retry.sent) or {}
    return {name: sent[name] for name in sorted(sent.keys() - {"mode", "max_attempts"})}


def _json_object(values: Mapping[str, Any], **texts: str) -> str:
    # `texts` are JSON already, and are inserted as they are, because decoding a payload could round its numbers.
    encoded = {name: json.dumps(value, ensure_ascii=False) for name, value in values.items() if value is not None}
    return "{" + ",".join(f'"{name}":{text}' for name, text in (encoded | texts).items()) + "}"
