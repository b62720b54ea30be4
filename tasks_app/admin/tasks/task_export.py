"""Exports all tasks that match the filters and the search of the task list."""

import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

from django import forms
from django.contrib.admin.views.main import SEARCH_VAR
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils.translation import gettext_lazy as _
from unfold import widgets

from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.lists import export
from tasks_app.admin.tasks.task_filters import PayloadFilter
from tasks_app.admin.tasks.task_search import CONTENT_MODES
from tasks_app.contract.celery_calls import shown_payload
from tasks_app.contract.limits import decode_tags
from tasks_app.domain.core.records.references import idempotency_keys
from tasks_app.domain.operators.rights import Right, record_task_export
from tasks_app.models import Handler, Queue, ResourceKey

# The columns that come from other tables, in the order in which `_rows` builds them.
_NAMES: Final = ("application", "namespace", "queue", "handler", "handler_version", "idempotency_key", "resource_key")
_STORED: Final = (
    *("state", "priority", "attempts", "max_attempts", "error_code"),
    *("created_at", "available_at", "updated_at", "finished_at", "dismissed_at"),
    *("parent_task_id", "plan_id", "replayed_from", "replayed_as"),
)
COLUMNS: Final = ("task_id", *_NAMES, *_STORED)
PAYLOAD_COLUMNS: Final = ("payload", "result", "error")
# Programs read CSV by position, so further columns go at the end of this tuple.
_LAST_COLUMNS: Final = ("fairness_key", "superseded_by", "tags", "sequence_key")
_PAYLOAD_ROWS: Final = 50  # payloads can be large, so fewer of them are held in memory at once


class ExportForm(forms.Form):
    format = fields.Radios(
        label=_("Format"),
        initial="csv",
        choices=[("csv", _("CSV, for spreadsheets")), ("jsonl", _("JSON Lines, for scripts"))],
    )
    with_payloads = forms.BooleanField(
        label=_("Include payloads, results and error details"), required=False, widget=widgets.UnfoldBooleanWidget
    )


class TaskExport(OrbitModelAdmin):
    """The part of `TaskAdmin` that serves the export page."""

    def routes(self) -> list[Route]:
        return [*super().routes(), ("export/", self.export_view, "tasks_app_task_export")]

    def export_view(self, request: HttpRequest) -> HttpResponseBase:
        form = ExportForm(request.POST if request.method == "POST" else None)
        with_payloads = form.is_valid() and form.cleaned_data["with_payloads"]
        self.authorize(request, Right.EXPORT_TASKS, *([Right.READ_PAYLOAD] if with_payloads else []))
        operator, change_list = operator_of_request(request), self.change_list(request)
        if not form.is_valid() or change_list.scan.errors:
            if not operator.may(Right.READ_PAYLOAD):
                del form.fields["with_payloads"]
            return self.render(request, "task_export.html", _("Export tasks"), form=form, cl=change_list)

        file_format = form.cleaned_data["format"]
        filters = _audited(request, change_list.scan.search_mode)
        record_task_export(operator, file_format=file_format, with_payloads=with_payloads, filters=filters)
        payload_columns = PAYLOAD_COLUMNS if with_payloads else ()
        task_columns = (
            *_STORED,
            "queue_id",
            "handler_id",
            "resource_id",
            "is_sensitive",
            *payload_columns,
            *_LAST_COLUMNS,
        )
        batches = change_list.batches(request, *task_columns, size=_PAYLOAD_ROWS if with_payloads else None)
        file_columns = (*COLUMNS, *payload_columns, *_LAST_COLUMNS)
        return export.download(_rows(batches), file_columns, name="orbit-tasks", file_format=file_format)


def _audited(request: HttpRequest, search_mode: str | None) -> dict[str, str]:
    """Returns the filters for the audit log, which must not contain parts of payloads or errors."""
    hidden = {*PAYLOAD_COLUMNS, PayloadFilter.parameter_name}
    if search_mode in CONTENT_MODES:
        hidden.add(SEARCH_VAR)
    return {
        name: "(hidden)" if name.partition("__")[0] in hidden else ",".join(values)
        for name, values in request.GET.lists()
        if any(values)
    }


def _rows(batches: Iterable[list[dict[str, Any]]]) -> Iterator[export.Row]:
    for tasks in batches:
        keys = idempotency_keys([task["pk"] for task in tasks])
        queues = _by_pk(Queue, tasks, "queue_id", "namespace__application__name", "namespace__name", "name")
        handlers = _by_pk(Handler, tasks, "handler_id", "handler", "handler_version")
        resources = _by_pk(ResourceKey, tasks, "resource_id", "resource_key")
        for task in tasks:
            task["tags"] = export.RawJson(json.dumps(decode_tags(task["tags"]), ensure_ascii=False))
            if task["is_sensitive"]:
                task["payload"] = None
            elif "payload" in task:
                task["payload"] = shown_payload(task["payload"])
            names = (
                *queues[task["queue_id"]],
                *handlers[task["handler_id"]],
                keys.get(task["pk"]),
                *resources.get(task["resource_id"], [None]),
            )
            documents = {name: export.RawJson(task[name]) for name in PAYLOAD_COLUMNS if task.get(name) is not None}
            yield {**task, **documents, **dict(zip(_NAMES, names, strict=True)), "task_id": task["pk"]}


def _by_pk(model: Any, tasks: list[dict[str, Any]], foreign_key: str, *columns: str) -> dict[Any, list[Any]]:
    """Returns `columns` of the rows that the tasks refer to through `foreign_key`, by primary key."""
    rows = model.objects.filter(pk__in={task[foreign_key] for task in tasks} - {None})
    return {pk: values for pk, *values in rows.values_list("pk", *columns)}
