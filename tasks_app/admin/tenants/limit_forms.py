"""The form fields and texts for the limits that queues and applications have in common.

A start rate has three fields: the number of starts, the period, and its unit, whose value is in milliseconds.
"""

from typing import Any, ClassVar, Final

from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, FormData, StrOrPromise
from tasks_app.models import Application, FairnessKey, Queue

StartRate = tuple[int, int]  # starts, per_ms

SECOND_MS: Final = 1000
# Largest first: the length in milliseconds, the name in the form, and the text for a start rate.
_UNITS: Final = (
    (86_400_000, _("days"), _("%(starts)s per %(period)s d")),
    (3_600_000, _("hours"), _("%(starts)s per %(period)s h")),
    (60_000, _("minutes"), _("%(starts)s per %(period)s min")),
    (SECOND_MS, _("seconds"), _("%(starts)s per %(period)s s")),
    (1, _("milliseconds"), _("%(starts)s per %(period)s ms")),
)
RATE_FIELDS: Final = ("starts", "period", "period_unit")
FIELD_NAMES: Final = ("max_running", "max_unfinished", *RATE_FIELDS)


def optional_limit(label: Any, help_text: Any, *, highest: int = limits.QUOTA_MAX, lowest: int = 0) -> fields.Integer:
    field = fields.Integer(label=label, required=False, min_value=lowest, max_value=highest, help_text=help_text)
    field.widget.attrs["placeholder"] = _("No limit")
    return field


def starts_field(label: StrOrPromise, help_text: StrOrPromise) -> fields.Integer:
    return optional_limit(label, help_text, highest=limits.START_RATE_STARTS_MAX, lowest=1)


def period_field() -> fields.Integer:
    return fields.Integer(label=_("Per"), required=False, min_value=1, initial=1)


def period_unit_field() -> fields.Select:
    choices = [(ms, name) for ms, name, _text in _UNITS[::-1]]
    return fields.Select(label=_("Unit"), required=False, choices=choices, initial=SECOND_MS)


class LimitsForm(ActionForm):
    side_by_side: ClassVar[tuple[tuple[str, ...], ...]] = (RATE_FIELDS,)

    max_running = optional_limit(
        _("Concurrency limit"), _("How many tasks can run at the same time, across all workers.")
    )
    max_unfinished = optional_limit(
        _("Unfinished task limit"), _("At this many waiting and running tasks, new tasks are rejected.")
    )
    starts = starts_field(_("Start rate (tasks)"), _("How many tasks can start in each period."))
    period = period_field()
    period_unit = period_unit_field()

    def prepare(self) -> None:
        if self.target is None:
            return
        current = {"max_running": self.target.max_running, "max_unfinished": self.target.max_unfinished}
        self.initial = {**current, **rate_values(self.target.start_rate), **self.initial}

    def clean(self) -> None:
        self.cleaned_data["start_rate"] = cleaned_rate(self)


def rate_values(rate: StartRate | None, names: tuple[str, ...] = RATE_FIELDS) -> dict[str, int]:
    if rate is None:
        return {}
    starts, per_ms = rate
    unit_ms = _largest_unit(per_ms)[0]
    return dict(zip(names, (starts, per_ms // unit_ms, unit_ms), strict=True))


def cleaned_rate(form: ActionForm, names: tuple[str, ...] = RATE_FIELDS) -> StartRate | None:
    data = form.cleaned_data
    starts_name, period_name, unit_name = names
    if data.get(starts_name) is None or form.has_error(period_name) or form.has_error(unit_name):
        return None
    if data[period_name] is None or not data[unit_name]:
        form.add_error(period_name, _("A start rate needs a period."))
        return None
    per_ms = data[period_name] * int(data[unit_name])
    if per_ms > limits.START_RATE_PER_MS_MAX:
        day_ms = _UNITS[0][0]
        days = limits.START_RATE_PER_MS_MAX // day_ms
        form.add_error(period_name, _("The period can be at most %(days)s days.") % {"days": days})
        return None
    return data[starts_name], per_ms


def limits_of(data: FormData) -> dict[str, Any]:
    return {name: data[name] for name in ("max_unfinished", "max_running", "start_rate")}


def seen_hold(row: Queue | FairnessKey) -> str:
    """Identifies a hold by its end, because a snooze changes no revision."""
    return "" if row.hold_ends_at is None else row.hold_ends_at.isoformat()


def start_rate_text(rate: StartRate | None) -> str:
    if rate is None:
        return str(_("No limit"))
    starts, per_ms = rate
    unit_ms, _name, text = _largest_unit(per_ms)
    return str(text % {"starts": f"{starts:,}", "period": per_ms // unit_ms})


def usage_text(used: int, limit: int | None) -> str:
    return f"{used:,}" if limit is None else f"{used:,} / {limit:,}"


def limit_text(limit: int | None) -> str:
    return str(_("No limit")) if limit is None else f"{limit:,}"


def limit_rows(row: Application | Queue) -> list[tuple[StrOrPromise, str]]:
    return [
        (_("Concurrency limit"), limit_text(row.max_running)),
        (_("Unfinished task limit"), limit_text(row.max_unfinished)),
        (_("Start rate"), start_rate_text(row.start_rate)),
    ]


def _largest_unit(per_ms: int) -> tuple[int, Any, Any]:
    return next(unit for unit in _UNITS if per_ms % unit[0] == 0)
