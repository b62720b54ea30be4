"""The schedule of a plan on the admin site: its form fields, its description and the preview of its next times."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django import forms
from django.utils.timezone import get_current_timezone_name
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldAdminTextInputWidget

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.fields import Duration, in_largest_unit
from tasks_app.admin.plans.cron_words import cron_in_words
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.schedule import BadSchedule, Cron, Interval, Schedule, next_fire_times
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Plan

CRON, INTERVAL = "cron", "interval"
# Translated messages for a BadSchedule error. Each key is a part of its English message.
_CRON_ERRORS: Final = {
    "the minute field": _("The minute field is not valid. Use 0 to 59."),
    "the hour field": _("The hour field is not valid. Use 0 to 23."),
    "the day-of-month field": _(
        "The day of month field is not valid. Use days that exist in the chosen months, L for the last day, "
        "or LW for the last weekday."
    ),
    "the month field": _("The month field is not valid. Use 1 to 12, or JAN to DEC."),
    "the day-of-week field": _(
        "The day of week field is not valid. Use 0 to 7 or SUN to SAT, 4L for the last Thursday of the month, "
        "or 4#2 for the second."
    ),
    "never matches any date": _("This expression never matches a date."),
}
_CRON_SHAPE_ERROR: Final = _("Enter five fields separated by spaces, such as 0 3 * * *, or a shortcut such as @daily.")


@dataclass(frozen=True)
class Upcoming:
    description: str
    timezone: str | None
    # each with its local time, if the schedule has another time zone than the site
    times: Sequence[tuple[datetime, str | None]]

    @classmethod
    def of(cls, schedule: Schedule, times: Iterable[int]) -> Upcoming:
        if isinstance(schedule, Interval) or schedule.timezone.upper() == get_current_timezone_name().upper():
            return cls(describe(schedule), None, [(to_datetime(at), None) for at in times])
        # Local times are formatted here, because templates convert every datetime to the site's time zone.
        both = [(to_datetime(at), f"{schedule.local_time(at):%Y-%m-%d %H:%M}") for at in times]
        return cls(describe(schedule), schedule.timezone, both)


def describe(schedule: Schedule) -> str:
    if isinstance(schedule, Interval):
        return _interval_in_words(schedule.interval_ms)
    return f"{cron_in_words(schedule.expression)} ({schedule.timezone})"


def _interval_in_words(ms: int) -> str:
    count, unit = in_largest_unit(ms)
    phrases = {
        "d": ngettext("every %(count)s day", "every %(count)s days", count),
        "h": ngettext("every %(count)s hour", "every %(count)s hours", count),
        "m": ngettext("every %(count)s minute", "every %(count)s minutes", count),
        "s": ngettext("every %(count)s second", "every %(count)s seconds", count),
        "ms": gettext("every %(count)s milliseconds"),
    }
    return phrases[unit] % {"count": count}


class ScheduleForm(forms.Form):
    kind = fields.Radios(
        label=_("Type"),
        choices=[(CRON, _("Cron expression")), (INTERVAL, _("Fixed interval"))],
        initial=CRON,
    )
    cron = forms.CharField(
        label=_("Cron expression"),
        required=False,
        max_length=limits.CRON_LENGTH_MAX,
        widget=UnfoldAdminTextInputWidget(attrs={"placeholder": "0 3 * * *"}),
        help_text=_("Minute, hour, day of month, month and day of week. For example, 0 3 * * * runs daily at 03:00."),
    )
    timezone = forms.CharField(
        label=_("Time zone"),
        required=False,
        initial="UTC",
        widget=UnfoldAdminTextInputWidget(attrs={"list": "orbit-time-zones"}),
        help_text=_("For example, UTC, Europe/Berlin or Asia/Shanghai."),
    )
    interval_ms = Duration(
        label=_("Interval"),
        lowest_ms=limits.PLAN_INTERVAL_MS_MIN,
        highest_ms=limits.PLAN_INTERVAL_MS_MAX,
        help_text=_("For example, 30s, 15m, 6h or 1d. The first run is one interval after you save."),
    )

    def clean(self) -> None:
        is_interval = self.cleaned_data.get("kind") == INTERVAL
        cron_fields, interval_fields = ["cron", "timezone"], ["interval_ms"]
        needed = interval_fields if is_interval else cron_fields
        unused = cron_fields if is_interval else interval_fields
        for name in unused:  # The page hides these fields, so an error in them could not be corrected.
            self.errors.pop(name, None)
            self.cleaned_data[name] = None
        for name in needed:
            if name not in self.errors and not self.cleaned_data[name]:
                self.add_error(name, self.fields[name].error_messages["required"])
        # Each value is tried with a valid one for the other, so that the error appears at the right field.
        if expression := self.cleaned_data.get("cron"):
            try:
                Cron(expression, "UTC")
            except BadSchedule as error:
                messages = (message for part, message in _CRON_ERRORS.items() if part in str(error))
                self.add_error("cron", next(messages, _CRON_SHAPE_ERROR))
        if timezone := self.cleaned_data.get("timezone"):
            try:
                Cron("* * * * *", timezone)
            except BadSchedule:
                self.add_error("timezone", _("Enter the name of a time zone, such as Europe/Berlin or UTC."))


def preview(typed: Any, plan: Plan | None = None) -> dict[str, Any]:
    form = ScheduleForm(typed)
    if not form.is_valid():
        # The preview is shown while the operator types, so a field that is still empty is no error yet.
        filled_in = [name for name in form.errors if typed.get(name)]
        return {"schedule_errors": [message for name in filled_in for message in form.errors[name]]}
    data = form.cleaned_data
    schedule: Schedule = Cron(data["cron"], data["timezone"]) if data["kind"] == CRON else Interval(data["interval_ms"])
    now_us = anchor = database_now_us()  # An interval's times are counted from `anchor`. Cron ignores it.
    if plan is not None and _interval_of(plan) == data["interval_ms"]:
        anchor = from_datetime(plan.activated_at)  # An unchanged interval keeps its times.
    times = next_fire_times(schedule, after=now_us, anchor=anchor, count=limits.NEXT_FIRE_TIMES_SHOWN)
    return {"upcoming": Upcoming.of(schedule, times), "is_paused": plan is not None and plan.paused}


def _interval_of(plan: Plan) -> int | None:
    definition = plans.active_definition(plan)
    return None if definition is None else definition.interval_ms
