"""Filters of the admin lists: needs a person, takes too long, is recent, failed with this code.

Every filter is part of the URL, so that a filtered list can be shared.
"""

import json
import re
from abc import abstractmethod
from collections.abc import Callable
from datetime import datetime
from typing import Any, Final

from django.contrib import admin
from django.db.models import BigIntegerField, Q, QuerySet, Value
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _
from unfold.contrib.filters.admin import DropdownFilter, TextFilter

from tasks_app import limits
from tasks_app.admin.paging import mark_indexed
from tasks_app.admin.tenants import application_ids, namespace_ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.reports.attention import LATE_SECONDS, SILENT_NODE_SECONDS, seconds_ago
from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_SECOND, duration_text, from_datetime
from tasks_app.models import Application, Handler, Queue, Task
from tasks_app.states import LEASED, TaskState

LONG_SECONDS: Final = 600


class ConditionFilter(DropdownFilter):
    """A drop-down in which each value has a title and a condition. Other values filter nothing."""

    options: dict[str, tuple[Any, Q | Callable[[HttpRequest], Q]]]

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [(value, title) for value, (title, _condition) in self.options.items()]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if self.value() not in self.options:
            return queryset
        _title, condition = self.options[self.value()]
        return queryset.filter(condition(request) if callable(condition) else condition)


class NameFilter(TextFilter):
    """A text field whose content gives a condition."""

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        name = (self.value() or "").strip()
        return queryset.filter(self.condition(request, name)) if name else queryset

    @abstractmethod
    def condition(self, request: HttpRequest, name: str) -> Q: ...


class AttentionFilter(admin.SimpleListFilter):
    """What needs a person: answered from the index of exactly those tasks, whatever else there is."""

    title = _("needs a person")
    parameter_name = "attention"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [("UNKNOWN", _("Outcome unknown")), ("DEAD", _("Dead letters"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Task]) -> QuerySet[Task]:
        if self.value() is None:
            return queryset
        mark_indexed(request)  # the index begins with the namespace
        return queryset.filter(namespace_id__in=namespace_ids(request), attention=self.value())


def _leased(request: HttpRequest) -> Q:
    mark_indexed(request)  # the claim index begins with queue and state
    own = Queue.objects.filter(namespace_id__in=namespace_ids(request))
    return Q(queue_id__in=list(own.values_list("queue_id", flat=True)), state__in=sorted(LEASED))


def _slow(request: HttpRequest) -> Q:
    return _leased(request) & Q(state=TaskState.RUNNING, started_at__lt=seconds_ago(LONG_SECONDS))


def _late(request: HttpRequest) -> Q:
    return Q(state=TaskState.READY, available_at__lt=seconds_ago(LONG_SECONDS))


def _overdue(request: HttpRequest) -> Q:
    mark_indexed(request)  # the index begins with the application
    applications = application_ids(request) or Application.objects.values_list("application_id", flat=True)
    return Q(application_id__in=sorted(applications), wake_at__lt=seconds_ago(LATE_SECONDS))


def _stopping(request: HttpRequest) -> Q:
    return _leased(request) & Q(cancel_requested_at__isnull=False)


class QuestionFilter(ConditionFilter):
    title = _("question")
    parameter_name = "question"
    options = {
        "held": (_("Held by a worker now"), _leased),
        "slow": (_("Running for more than 10 minutes"), _slow),
        "late": (_("Due for more than 10 minutes, not started"), _late),
        "overdue": (_("Past its time, and nothing happened"), _overdue),
        "retried": (_("Started more than once"), Q(attempts__gt=1)),
        "lost": (_("Lost a lease"), Q(losses__gt=0)),
        "yielded": (_("Gave way"), Q(yields__gt=0)),
        "stopping": (_("Asked to stop, still running"), _stopping),
    }


def _made_within(seconds: int) -> Callable[[HttpRequest], Q]:
    """A range of a time-ordered primary key."""
    return lambda request: Q(pk__gte=id_floor(seconds_ago(seconds)))


class MadeFilter(ConditionFilter):
    title = _("made")
    parameter_name = "made"
    options = {
        "15m": (_("In the last 15 minutes"), _made_within(900)),
        "1h": (_("In the last hour"), _made_within(3600)),
        "1d": (_("In the last day"), _made_within(86_400)),
        "7d": (_("In the last 7 days"), _made_within(604_800)),
    }


class PriorityFilter(ConditionFilter):
    title = _("priority")
    parameter_name = "urgency"
    options = {
        str(priority): (str(priority), Q(priority=priority))
        for priority in range(limits.STRICT_PRIORITY_MAX, limits.STRICT_PRIORITY_MIN - 1, -1)
    }


# An app above this one knows which sessions a worker's name stands for.
_sessions_of: Callable[[str, list[str]], list[str]] | None = None


def know_sessions_by(look_up: Callable[[str, list[str]], list[str]]) -> None:
    """Registers `look_up(worker_name, namespace_ids) -> session ids`."""
    global _sessions_of
    _sessions_of = look_up


class WorkerFilter(NameFilter):
    title = _("held by the worker")
    parameter_name = "worker"

    def condition(self, request: HttpRequest, name: str) -> Q:
        session_ids = [] if _sessions_of is None else _sessions_of(name, namespace_ids(request))
        return _leased(request) & Q(session_id__in=session_ids)


def handlers_named(request: HttpRequest, name: str) -> list[int]:
    """Every version of a handler, in every namespace that the user may see."""
    handlers = Handler.objects.filter(namespace_id__in=namespace_ids(request), handler=name)
    return list(handlers.values_list("handler_ref", flat=True))


class HandlerFilter(NameFilter):
    title = _("handler")
    parameter_name = "handler_name"

    def condition(self, request: HttpRequest, name: str) -> Q:
        return Q(handler__in=handlers_named(request, name))


class ErrorCodeFilter(NameFilter):
    title = _("error code")
    parameter_name = "code"

    def condition(self, request: HttpRequest, name: str) -> Q:
        return Q(error_code=name)


def json_contains(lookup: str, text: str) -> Q:
    """Matches JSON that contains `text`. JSON is stored as it was sent, so this also tries the common escapes."""
    escaped = json.dumps(text)[1:-1]
    upper_case_hex = re.sub(r"(?<=\\u)[0-9a-f]{4}", lambda digits: digits[0].upper(), escaped)
    spellings = {text, json.dumps(text, ensure_ascii=False)[1:-1], escaped, upper_case_hex, escaped.replace("/", "\\/")}
    # JSON never contains a raw NUL, and SQLite would cut the pattern there.
    return Q(*((lookup, one) for one in sorted(spellings) if "\0" not in one), _connector=Q.OR)


class OnlyFilter(admin.SimpleListFilter):
    """A filter with one choice: only the rows that meet `condition`, or that an overridden `only` keeps."""

    condition: Q

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [("1", _("Yes"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return self.only(queryset) if self.value() == "1" else queryset

    def only(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return queryset.filter(self.condition)


class SilentFilter(OnlyFilter):
    """Machines whose heartbeat is overdue, as the start page counts them."""

    title = _("silent")
    parameter_name = "silent"
    heartbeat: str  # its column; `condition` says which rows should send one

    def only(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return queryset.filter(self.condition, **{f"{self.heartbeat}__lt": seconds_ago(SILENT_NODE_SECONDS)})


def looked_at(rows: QuerySet[Any]) -> QuerySet[Any]:
    """Annotates the rows with the present (`looked_at_us`) for `last_sign`, so that the clock is read once."""
    return rows.annotate(looked_at_us=Value(database_now_us(), output_field=BigIntegerField()))


def last_sign(at: datetime, looked_at_us: int, *, is_expected: bool) -> str:
    """The age of a heartbeat, marked as silence if the next one is overdue."""
    ago_us = max(0, looked_at_us - from_datetime(at))
    is_silent = is_expected and ago_us > SILENT_NODE_SECONDS * US_PER_SECOND
    words = _("silent for %(time)s") if is_silent else _("%(time)s ago")
    return words % {"time": duration_text(ago_us)}
