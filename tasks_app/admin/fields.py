"""Form fields with the theme's widgets, and the fields that several forms share."""

import json
from typing import Any

from django import forms
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _
from unfold import widgets

from tasks_app.admin import error_messages
from tasks_app.admin.tenants import only_own
from tasks_app.errors import OrbitError
from tasks_app.ids import is_id
from tasks_app.limits import REASON_LENGTH_MAX
from tasks_app.models import Application, Namespace, Queue
from tasks_app.wire.strict_json import parse_document


class Text(forms.CharField):
    widget = widgets.UnfoldAdminTextInputWidget


class Integer(forms.IntegerField):
    widget = widgets.UnfoldAdminIntegerFieldWidget


class Select(forms.ChoiceField):
    widget = widgets.UnfoldAdminSelectWidget


class Checkboxes(forms.MultipleChoiceField):
    widget = widgets.UnfoldAdminCheckboxSelectMultipleWidget


class Json(forms.CharField):
    """Strict JSON, cleaned to its text, digit for digit; None if empty."""

    widget = widgets.UnfoldAdminTextareaWidget(attrs={"rows": 3})

    def clean(self, value: Any) -> str | None:
        text = super().clean(value)
        try:
            return parse_document(text).raw if text else None
        except OrbitError as error:
            if text[0] in '{["':
                raise forms.ValidationError(error_messages.explain(error)) from error
            hint = _("Text stands in quotes. Write %(text)s")
            raise forms.ValidationError(hint % {"text": json.dumps(text, ensure_ascii=False)}) from error


def reason(*, rows: int) -> forms.CharField:
    return forms.CharField(
        label=_("Reason"),
        max_length=REASON_LENGTH_MAX,
        widget=widgets.UnfoldAdminTextareaWidget(attrs={"rows": rows}),
        help_text=_("Stays in the audit trail, with your name."),
    )


def queues_of(namespace_id: str) -> Checkboxes:
    queues = Queue.objects.filter(namespace_id=namespace_id).order_by("name").values_list("queue_id", "name")
    help_text = _("None chosen: every queue of the namespace, also those that are made later.")
    return Checkboxes(label=_("Queues"), choices=list(queues), required=False, help_text=help_text)


def application(request: HttpRequest) -> forms.Field:
    """A choice among the operator's applications, cleaned to the row."""
    rows = only_own(request, Application.objects.order_by("name"), "application_id")
    return _one_of(_("Application"), rows)


def namespace(request: HttpRequest) -> forms.Field:
    """A choice among the operator's namespaces, cleaned to the row."""
    rows = Namespace.objects.select_related("application").order_by("application__name", "name")
    return _one_of(_("Namespace"), only_own(request, rows, "application_id"))


def queue(request: HttpRequest) -> forms.Field:
    """A choice among the operator's queues, cleaned to the row."""
    rows = Queue.objects.select_related("namespace__application")
    rows = rows.order_by("namespace__application__name", "namespace__name", "name")
    return _one_of(_("Queue"), only_own(request, rows, "application_id"))


class _RowChoice(forms.ModelChoiceField):  # type: ignore[type-arg]
    widget = widgets.UnfoldAdminSelectWidget

    def to_python(self, value: Any) -> Any:
        # MariaDB raises an error if an ID column is compared with text that is not ASCII.
        if value and not is_id(value):
            raise forms.ValidationError(self.error_messages["invalid_choice"], code="invalid_choice")
        return super().to_python(value)


def _one_of(label: Any, rows: QuerySet[Any]) -> forms.Field:
    """If there is only one row, it is preselected."""
    first_ids = list(rows.values_list("pk", flat=True)[:2])
    return _RowChoice(rows, label=label, initial=first_ids[0] if len(first_ids) == 1 else None)
