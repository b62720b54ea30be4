"""Searches tasks by ID, idempotency key, resource key, handler, payload or error."""

import re
from typing import Final

from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from tasks_app.admin import filters
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.json_search import json_contains, json_contains_in_any_case, payload_contains
from tasks_app.admin.paging import SEARCH_MODE, scan_of
from tasks_app.admin.search import Match, SearchMode, few_values, match_any, span_of
from tasks_app.admin.tasks.task_filters import payload_search_range
from tasks_app.admin.tenant_scope import filter_by_tenant, namespace_ids
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.tasks.submitted_keys import LARGEST_GAP_MS, id_prefix, idempotency_keys, timestamp_ms
from tasks_app.ids import is_id
from tasks_app.models import Attempt, IdempotencyRecord, JoinedCall, ResourceKey, Task
from tasks_app.models.records import Operation

ERROR_MODE: Final = "error"
JSON_MODE: Final = "json"
_JSON_MEMBER: Final = re.compile(r'[\s{\[]*"[^"]*"\s*:')
CANDIDATES_MAX: Final = 500  # up to this many filtered tasks, looking up their keys is faster than a scan
_AFTER_EVERY_KEY: Final = "\x7f"  # keys are printable ASCII


def search_modes(request: HttpRequest) -> list[SearchMode]:
    """Returns the modes in the order in which they are tried."""
    return [
        SearchMode("exact", _("ID or exact key"), _by_id_or_key),
        SearchMode("handler", _("Handler"), _by_handler),
        SearchMode("prefix", _("Key prefix"), _by_key_prefix),
        *([SearchMode(JSON_MODE, "JSON", _by_json)] if _may_read_errors(request) else []),
        SearchMode(ERROR_MODE, _("Error") if _may_read_errors(request) else _("Error code"), _by_error),
    ]


def _by_id_or_key(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    namespaces = namespace_ids(request)
    records = _records(request).filter(operation__in=Operation.values, idempotency_key=term, task_id__isnull=False)
    resources = ResourceKey.objects.filter(namespace_id__in=namespaces, resource_key=term)
    conditions = [
        Q(pk__in=list(records.values_list("task_id", flat=True))),
        Q(resource__in=list(resources.values_list("pk", flat=True))),
    ]
    if is_id(term):
        of_attempt = Attempt.objects.filter(attempt_id=term).values_list("task_id", flat=True)
        joined = JoinedCall.objects.filter(reference=term).values_list("task_id", flat=True)
        conditions += [Q(pk__in=[term, *of_attempt.union(joined)]), Q(reference=term, namespace_id__in=namespaces)]
    return match_any(filter_by_tenant(request, Task.objects.all(), "namespace_id"), conditions)


def _by_handler(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    handlers = filters.handlers_named(request, term, in_any_module=True)
    return Match(Q(handler__in=handlers)) if handlers else None


def _by_key_prefix(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    if not term.isascii():
        return None
    records = _records(request).filter(
        operation=Operation.TASK_SUBMIT, idempotency_key__gte=term, idempotency_key__lt=term + _AFTER_EVERY_KEY
    )
    task_ids = few_values(records, "task_id")
    if task_ids is not None:
        return Match(Q(pk__in=task_ids), is_indexed=True) if task_ids else None

    if scan_of(request).is_indexed:
        candidates = list(rows.order_by().values_list("pk", flat=True)[: CANDIDATES_MAX + 1])
        if len(candidates) <= CANDIDATES_MAX:
            keys = idempotency_keys(candidates)
            return Match(Q(pk__in=[pk for pk, key in keys.items() if key.startswith(term)]), is_indexed=True)

    def in_range(lowest: str | None, highest: str | None) -> Q:
        return Q(pk__in=records.filter(_around(lowest, highest)).values("task_id"))

    span = span_of(records)
    return Match(in_range(None, None), in_range=in_range, key_range=_around(*span) if span else Q())


def _around(lowest: str | None, highest: str | None) -> Q:
    """Widens a range of task IDs to contain the IDs of their idempotency records, or the reverse."""
    key_range = Q()
    if lowest and is_id(lowest):
        key_range &= Q(pk__gte=id_prefix(timestamp_ms(lowest) - LARGEST_GAP_MS))
    if highest and is_id(highest):
        key_range &= Q(pk__lt=id_prefix(timestamp_ms(highest) + LARGEST_GAP_MS))
    return key_range


def _by_json(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    if request.GET.get(SEARCH_MODE) != JSON_MODE and not _JSON_MEMBER.match(term):
        return None
    contains = payload_contains(term) | json_contains("result", term) | json_contains("error", term)
    return Match(contains & payload_search_range(request))


def _by_error(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match:
    condition = Q(error_code=term)
    if _may_read_errors(request):
        condition |= json_contains_in_any_case("error", term)
    return Match(condition)


def _may_read_errors(request: HttpRequest) -> bool:
    return operator_of_request(request).may(Right.READ_PAYLOAD)


def _records(request: HttpRequest) -> QuerySet[IdempotencyRecord]:
    return IdempotencyRecord.objects.filter(namespace_id__in=namespace_ids(request))
