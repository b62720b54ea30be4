"""Base classes of list filters, and the filters that several lists share.

A `ConditionFilter` is a drop-down list, a `NameFilter` is a text field, and an `OnlyFilter` has the single choice
"Yes".
"""

from abc import abstractmethod
from collections.abc import Callable, Iterator
from copy import copy
from datetime import datetime
from functools import reduce
from operator import or_
from typing import Any

from django.contrib import admin
from django.db.models import BigIntegerField, Q, QuerySet, Value
from django.http import HttpRequest
from django.utils import timezone
from django.utils.text import capfirst
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _
from unfold.contrib.filters.admin import DropdownFilter, TextFilter

from tasks_app.admin.access import namespace_ids
from tasks_app.admin.display.columns import relative_text
from tasks_app.admin.lists.paging import mark_indexed, scan_of
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS, seconds_ago
from tasks_app.ids import id_floor
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.models import Handler


class PlainLabel:
    """Labels a filter's field with its title. The theme would write "By title"."""

    title: Any

    def choices(self, changelist: Any) -> Iterator[dict[str, Any]]:
        for choice in super().choices(changelist):  # type: ignore[misc]
            for field in choice["form"].fields.values():
                field.label = capfirst(self.title)
            yield choice


def reject(request: HttpRequest, message: str) -> Q:
    """Shows an error and matches nothing. Ignoring an invalid filter would widen a bulk action or an export."""
    scan = scan_of(request)
    scan.errors.append(message)
    scan.is_indexed = True  # Nothing can match, so the page must not scan.
    return Q(pk__in=[])


def within_keys(request: HttpRequest, key_range: Q) -> Q:
    """Limits the scan to a range of primary keys, and returns that range as the filter's condition."""
    scan_of(request).key_range &= key_range
    return key_range


class ConditionFilter(PlainLabel, DropdownFilter):
    """If its parameter is repeated in a URL, it matches any of the values."""

    # value -> (label, condition). A condition can be a function, if it reads the request or changes its `Scan`.
    options: dict[str, tuple[Any, Q | Callable[[HttpRequest], Q]]]

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [(value, label) for value, (label, _condition) in self.options.items()]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        values = set(request.GET.getlist(self.parameter_name)) - {""}
        if not values:
            return queryset
        if not values <= self.options.keys():
            message = gettext("%(filter)s: choose one of the values under Filters.")
            return queryset.filter(reject(request, message % {"filter": capfirst(self.title)}))
        if len(values) > 1:
            # A condition may narrow the `Scan` to its own rows, which would hide those of the other values. So the
            # conditions get a copy of the request without its `Scan`.
            request = copy(request)
            vars(request).pop("orbit_scan", None)
        options = [self.options[value] for value in sorted(values)]
        conditions = [condition(request) if callable(condition) else condition for _label, condition in options]
        return queryset.filter(reduce(or_, conditions))


class NameFilter(PlainLabel, TextFilter):
    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        name = (self.value() or "").strip()
        return queryset.filter(self.condition(request, name)) if name else queryset

    @abstractmethod
    def condition(self, request: HttpRequest, name: str) -> Q: ...


def parse_time(text: str) -> int | None:
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        return None
    return max(0, from_datetime(moment if moment.tzinfo else timezone.make_aware(moment)))


CREATED_WITHIN_SECONDS = {"15m": 900, "1h": 3600, "1d": 86_400, "7d": 604_800}


def _created_within(period: str) -> Callable[[HttpRequest], Q]:
    return lambda request: within_keys(request, Q(pk__gte=id_floor(seconds_ago(CREATED_WITHIN_SECONDS[period]))))


class CreatedFilter(ConditionFilter):
    """The model's primary key must be time-ordered."""

    title = _("Created")
    parameter_name = "made"
    options = {
        "15m": (_("In the last 15 minutes"), _created_within("15m")),
        "1h": (_("In the last hour"), _created_within("1h")),
        "1d": (_("In the last 24 hours"), _created_within("1d")),
        "7d": (_("In the last 7 days"), _created_within("7d")),
    }


# Worker sessions belong to `workers_app`, which this app must not import.
_sessions_of: Callable[[str, list[str]], list[str]] | None = None


def register_session_lookup(lookup: Callable[[str, list[str]], list[str]]) -> None:
    global _sessions_of
    _sessions_of = lookup


def sessions_named(request: HttpRequest, worker_name: str) -> list[str]:
    return [] if _sessions_of is None else _sessions_of(worker_name, namespace_ids(request))


def handlers_named(request: HttpRequest, name: str, *, in_any_module: bool = False) -> list[int]:
    """Finds all versions for `send`, and one for `send@v2`. With `in_any_module`, `shop.tasks.send` counts too."""
    handler, at, version = name.rpartition("@")
    named = Q(handler=name) | (Q(handler=handler, handler_version=version) if at else Q())
    if in_any_module:
        named |= Q(handler__endswith=f".{name}")
    handlers = Handler.objects.filter(named, namespace_id__in=namespace_ids(request))
    return list(handlers.values_list("handler_ref", flat=True))


class OnlyFilter(admin.SimpleListFilter):
    condition: Q

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [("1", _("Yes"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return self.only(queryset) if self.value() == "1" else queryset

    def only(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return queryset.filter(self.condition)


class HeldFilter(OnlyFilter):
    title = _("On hold")
    parameter_name = "held"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if self.value():
            mark_indexed(request)  # This prevents a scan, which could miss some of the holds that the dashboard counts.
        return super().queryset(request, queryset)

    def only(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return queryset.filter(held_until__gt=database_now_us())


class DeletedFilter(OnlyFilter):
    title = _("Deleted")
    parameter_name = "deleted"

    def choices(self, changelist: Any) -> Iterator[Any]:
        default, *others = super().choices(changelist)
        yield {**default, "display": _("No")}
        yield from others

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if self.value() != "1" and request.GET.get("q", "").strip():  # A search finds deleted rows too.
            return queryset
        return queryset.filter(deleted_at__isnull=self.value() != "1")


class UnresponsiveFilter(OnlyFilter):
    title = _("Unresponsive")
    parameter_name = "silent"
    heartbeat: str  # the name of the field with the time of the last heartbeat

    def only(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return queryset.filter(self.condition, **{f"{self.heartbeat}__lt": seconds_ago(SILENT_NODE_SECONDS)})


def annotate_now(rows: QuerySet[Any]) -> QuerySet[Any]:
    """Gives each row the database's current time, for `heartbeat_age`."""
    return rows.annotate(now_us=Value(database_now_us(), output_field=BigIntegerField()))


def heartbeat_age(at: datetime, now_us: int, *, is_expected: bool) -> str:
    """Returns the age of a heartbeat as text, and says if it is overdue.

    `is_expected` is False for a stopped process, whose heartbeat cannot be overdue.
    """
    at_us = min(from_datetime(at), now_us)
    age = relative_text(at_us, now_us)
    is_overdue = is_expected and now_us - at_us > SILENT_NODE_SECONDS * US_PER_SECOND
    return gettext("%(age)s (unresponsive)") % {"age": age} if is_overdue else age
