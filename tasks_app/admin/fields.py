"""Form fields with the theme's widgets, and the fields that several forms share."""

import json
from typing import Any

from django import forms
from django.utils.translation import gettext_lazy as _
from unfold import widgets

from tasks_app.admin import error_messages
from tasks_app.errors import OrbitError
from tasks_app.limits import REASON_LENGTH_MAX
from tasks_app.models import Queue
from tasks_app.wire.strict_json import parse_document


class Text(forms.CharField):
    widget = widgets.UnfoldAdminTextInputWidget


class Integer(forms.IntegerField):
    widget = widgets.UnfoldAdminIntegerFieldWidget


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
