"""Shared form fields, with the theme's widgets."""

import json
import re
import unicodedata
from collections.abc import Collection, Iterable
from fractions import Fraction
from typing import Any, Final

from django import forms
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext_lazy as _
from unfold import widgets

from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.display import error_messages
from tasks_app.errors import OrbitError
from tasks_app.ids import is_id
from tasks_app.limits import NAME_LENGTH_MAX, REASON_LENGTH_MAX
from tasks_app.models import Application, Namespace, Queue
from tasks_app.wire.strict_json import parse_document

_WHOLE_NUMBER: Final = re.compile(r"[+-]?(\d+|[1-9]\d{0,2}(,\d{3})+)")  # 10000 or 10,000

_UNIT_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_UNIT_NAMES: Final = {
    7 * _UNIT_MS["d"]: "w week weeks 周",
    _UNIT_MS["d"]: "d day days 天",
    _UNIT_MS["h"]: "h hr hrs hour hours 小时",
    _UNIT_MS["m"]: "m min mins minute minutes 分 分钟",
    _UNIT_MS["s"]: "s sec secs second seconds 秒 秒钟",
    _UNIT_MS["ms"]: "ms millisecond milliseconds 毫秒",
}
_MS_BY_NAME: Final = {name: ms for ms, names in _UNIT_NAMES.items() for name in names.split()}
# A number and its unit. The number has at most two decimals, because many people write a thousand as 1.000.
_PART: Final = r"([0-9]{1,15}(?:\.[0-9]{1,2})?)\s*([^\W\d]+)"
# "every" is allowed, because a plan's interval is displayed as "every 5 minutes".
_DURATION: Final = re.compile(rf"(?:every|每)?\s*(?:{_PART}[,\s]*)+")


class Text(forms.CharField):
    widget = widgets.UnfoldAdminTextInputWidget


class Name(Text):
    def __init__(self, **options: Any) -> None:
        super().__init__(max_length=NAME_LENGTH_MAX, **options)

    def validate(self, value: str | None) -> None:
        super().validate(value)
        if value and not value.isprintable():
            raise forms.ValidationError(_("A name cannot contain tabs, line breaks or invisible characters."))


class FairnessKey(Name):
    def __init__(self) -> None:
        help_text = _("Such as a customer ID. The keys of a queue share its worker slots fairly.")
        super().__init__(label=_("Fairness key"), required=False, empty_value=None, help_text=help_text)


class UniqueKey(Name):
    removal_notice = _("Changing the payload removes the unique key.")  # shown by the pages of replays and plans

    def __init__(self) -> None:
        help_text = _("No task is created while one with the same queue, handler and key is unfinished.")
        super().__init__(label=_("Unique key"), required=False, empty_value=None, help_text=help_text)


class Integer(forms.IntegerField):
    """Accepts `10,000`, as the site displays it. Refuses `10.000`, which Django's field reads as 10."""

    # In an input of type "number", the browser drops or reinterprets separators before the server sees them.
    widget = widgets.UnfoldAdminTextInputWidget
    default_error_messages = {"invalid": _("Enter a whole number without separators, such as 10000.")}  # noqa: RUF012

    def widget_attrs(self, widget: forms.Widget) -> dict[str, Any]:
        # The numeric keyboard of a phone has no minus sign.
        is_unsigned = isinstance(self.min_value, int) and self.min_value >= 0
        return {"inputmode": "numeric"} if is_unsigned else {}

    def to_python(self, value: Any) -> int | None:
        text = "" if value is None else str(value).strip()
        if text and not _WHOLE_NUMBER.fullmatch(text):
            raise forms.ValidationError(self.error_messages["invalid"], code="invalid")
        return super().to_python(text.replace(",", ""))


class Select(forms.ChoiceField):
    widget = widgets.UnfoldAdminSelectWidget


class Radios(forms.ChoiceField):
    widget = widgets.UnfoldAdminRadioSelectWidget


class Checkboxes(forms.MultipleChoiceField):
    widget = widgets.UnfoldAdminCheckboxSelectMultipleWidget


class Json(forms.CharField):
    """Strict JSON. The cleaned value is its text, so numbers keep their precision, or None if it is empty."""

    widget = widgets.UnfoldAdminTextareaWidget(attrs={"rows": 3})

    def clean(self, value: Any) -> str | None:
        text = super().clean(value)
        try:
            return parse_document(text).raw if text else None
        except OrbitError as error:
            if text[0] in '{["':  # The operator meant to write JSON, so the parser's message helps.
                raise forms.ValidationError(error_messages.explain(error)) from error
            hint = _("In JSON, a string needs double quotes: %(text)s")
            raise forms.ValidationError(hint % {"text": json.dumps(text, ensure_ascii=False)}) from error


def described(choices: Iterable[tuple[str, Any, Any]]) -> list[tuple[str, str]]:
    """Turns (value, name, description) into choices for radio buttons. Call it per request, for the language."""
    label = '<span class="orbit-choice-name">{}</span> <span class="orbit-muted">{}</span>'
    return [(value, format_html(label, name, description)) for value, name, description in choices]


def reason(*, rows: int) -> forms.CharField:
    return forms.CharField(
        label=_("Reason"),
        max_length=REASON_LENGTH_MAX,
        widget=widgets.UnfoldAdminTextareaWidget(attrs={"rows": rows}),
        help_text=_("Saved in the audit log with your username."),
    )


def queues_of(namespace_id: str, *, selected: Collection[str] = ()) -> Checkboxes:
    """Offers a deleted queue only if it is `selected`, because an emptied selection would mean all queues."""
    offered = Queue.objects.filter(Q(deleted_at=None) | Q(pk__in=selected), namespace_id=namespace_id)
    queues = offered.order_by("name").values_list("queue_id", "name")
    help_text = _("Select none to include all current and future queues of the namespace.")
    return Checkboxes(label=_("Queues"), choices=list(queues), required=False, help_text=help_text)


def application(request: HttpRequest) -> RowChoice:
    rows = filter_by_tenant(request, Application.objects.order_by("name"), "application_id")
    return _one_of(_("Application"), rows)


def namespace(request: HttpRequest) -> RowChoice:
    rows = Namespace.objects.select_related("application").order_by("application__name", "name")
    return _one_of(_("Namespace"), filter_by_tenant(request, rows, "application_id"))


def queue(request: HttpRequest) -> RowChoice:
    rows = Queue.objects.filter(deleted_at=None).select_related("namespace__application")
    rows = rows.order_by("namespace__application__name", "namespace__name", "name")
    return _one_of(_("Queue"), filter_by_tenant(request, rows, "application_id"))


class RowChoice(forms.ModelChoiceField):
    widget = widgets.UnfoldAdminSelectWidget

    def to_python(self, value: Any) -> Any:
        # A malformed ID must not reach a query: MariaDB refuses to compare an ID with text that is not ASCII.
        if value and not is_id(value):
            raise forms.ValidationError(self.error_messages["invalid_choice"], code="invalid_choice")
        return super().to_python(value)


def _one_of(label: Any, rows: QuerySet[Any]) -> RowChoice:
    first_ids = list(rows.values_list("pk", flat=True)[:2])
    return RowChoice(rows, label=label, initial=first_ids[0] if len(first_ids) == 1 else None)


def parse_ms(text: str) -> int | None:
    """Reads `15 min`, `1H`, `1h 30m` or `1.5 days`. Returns None for anything but whole milliseconds."""
    text = unicodedata.normalize("NFKC", text).strip().lower()
    parts = re.findall(_PART, text)
    if not _DURATION.fullmatch(text) or any(unit not in _MS_BY_NAME for _count, unit in parts):
        return None
    ms = sum(Fraction(count) * _MS_BY_NAME[unit] for count, unit in parts)
    return int(ms) if ms.denominator == 1 else None


def exact_duration(ms: int) -> str:
    count, unit = in_largest_unit(ms)
    return f"{count}{unit}"


def in_largest_unit(ms: int) -> tuple[int, str]:
    unit = next(unit for unit, size in _UNIT_MS.items() if ms % size == 0) if ms else "s"
    return ms // _UNIT_MS[unit], unit


class Duration(Text):
    """A duration with units, cleaned to milliseconds; None if empty."""

    def __init__(self, *, lowest_ms: int, highest_ms: int, **options: Any) -> None:
        super().__init__(required=False, **options)
        self.lowest_ms, self.highest_ms = lowest_ms, highest_ms

    def prepare_value(self, value: Any) -> Any:
        return exact_duration(value) if isinstance(value, int) else value

    def clean(self, value: Any) -> int | None:
        text = super().clean(value)
        if not text:
            return None
        ms = parse_ms(text)
        if ms is None:
            raise forms.ValidationError(_("Enter a whole number and a unit, such as 30s, 15m, 6h or 1d."))
        if not self.lowest_ms <= ms <= self.highest_ms:
            bounds = {"lowest": exact_duration(self.lowest_ms), "highest": exact_duration(self.highest_ms)}
            raise forms.ValidationError(_("Enter a duration from %(lowest)s to %(highest)s.") % bounds)
        return ms


class Seconds(Integer):
    def to_python(self, value: Any) -> int | None:
        ms = parse_ms(str(value))
        if ms is None or ms % _UNIT_MS["s"]:
            return super().to_python(value)
        return ms // _UNIT_MS["s"]
