"""Searches tasks by ID, idempotency key, resource key, sequence key, tag, handler, argument, payload or error."""

import re
from typing import Final

from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from tasks_app.admin import argument_search, filters
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.json_search import json_contains, json_contains_in_any_case, payload_contains
from tasks_app.admin.paging import AFTER, BEFORE, SEARCH_MODE, KeysetChangeList, scan_of
from tasks_app.admin.search import Match, SearchMode, few_values, match_any, span_of
from tasks_app.admin.tasks.sequences import places
from tasks_app.admin.tasks.task_filters import (
    CreatedBeforeFilter,
    CreatedFromFilter,
    PayloadFilter,
    payload_search_range,
)
from tasks_app.admin.tasks.task_tags import tag_entries
from tasks_app.admin.tenant_scope import filter_by_tenant, namespace_ids
from tasks_app.domain.operators.rights import Right
from tasks_app.domain.tasks.submitted_keys import LARGEST_GAP_MS, id_prefix, idempotency_keys, timestamp_ms
from tasks_app.ids import is_id
from tasks_app.models import Attempt, IdempotencyRecord, JoinedCall, ResourceKey, Task
from tasks_app.models.records import Operation

ERROR_MODE: Final = "error"
JSON_MODE: Final = "json"
_ARGUMENT_MODE: Final = "argument"
_TEXT_MODE: Final = "text"
CONTENT_MODES: Final = (ERROR_MODE, JSON_MODE, _ARGUMENT_MODE, _TEXT_MODE)  # their terms quote payloads or errors
_TIME_FILTERS: Final = (filters.CreatedFilter, CreatedFromFilter, CreatedBeforeFilter)
_JSON_MEMBER: Final = re.compile(r'[\s{\[]*"[^"]*"\s*:')
CANDIDATES_MAX: Final = 500  # up to this many filtered tasks, looking up their keys is faster than a scan
_AFTER_EVERY_KEY: Final = "\x7f"  # keys are printable ASCII


def search_modes(request: HttpRequest) -> list[SearchMode]:
    """Returns the search modes that the operator may use, in the order in which they are tried."""
    may_read = _may_read_errors(request)
    return [
        SearchMode("exact", _("ID, key or tag"), _by_id_or_key),
        SearchMode("handler", _("Handler"), _by_handler),
        *([SearchMode(_ARGUMENT_MODE, _("Argument"), _by_argument)] if may_read else []),
        SearchMode("prefix", _("Key prefix"), _by_key_prefix),
        *([SearchMode(JSON_MODE, "JSON", _by_json)] if may_read else []),
        *([SearchMode(_TEXT_MODE, _("Argument or error"), _by_argument_or_error)] if may_read else []),
        SearchMode(ERROR_MODE, _("Error") if may_read else _("Error code"), _by_error),
    ]


def empty_search_notes(request: HttpRequest, listing: KeysetChangeList) -> list[str]:
    """Says what a search without results has covered, unless a notice on the page already does, and suggests tags."""
    scan, notes = listing.scan, []
    if listing.result_list or scan.errors or not (listing.query or request.GET.get(PayloadFilter.parameter_name)):
        return []
    if not listing.scanned_rows and not scan.notes:
        if any(request.GET.get(one.parameter_name) for one in _TIME_FILTERS):
            notes.append(gettext("The search covered only the period that the filters above show."))
        else:
            notes.append(gettext("The search covered the whole period for which tasks are retained."))
    if scan.search_mode in (_ARGUMENT_MODE, _TEXT_MODE):
        limit = gettext("It looked for a whole argument in the first %(count)s characters of each payload.")
        notes.append(limit % {"count": f"{argument_search.PAYLOAD_CHARACTERS_MAX:,}"})
        if value := argument_search.value_of_named(listing.query.strip()):
            address = listing.get_query_string({"q": value, SEARCH_MODE: _ARGUMENT_MODE, AFTER: None, BEFORE: None})
            offer = gettext("Search for “%(value)s” to include positional arguments.") % {"value": value}
            notes.insert(0, format_html('<a class="orbit-link" href="{}">{}</a><br>', address, offer))
    return [*notes, gettext("To find all tasks of one order or user, give them a tag such as “order:22”.")]


def _by_id_or_key(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    namespaces = namespace_ids(request)
    records = _records(request).filter(operation__in=Operation.values, idempotency_key=term, task_id__isnull=False)
    resources = ResourceKey.objects.filter(namespace_id__in=namespaces, resource_key=term)
    conditions = [
        Q(pk__in=list(records.values_list("task_id", flat=True))),
        Q(resource__in=list(resources.values_list("pk", flat=True))),
        Q(pk__in=tag_entries(namespaces, term).values("task_id")),
        Q(pk__in=places(namespaces, term).values("task_id")),
    ]
    if is_id(term):
        of_attempt = Attempt.objects.filter(attempt_id=term).values_list("task_id", flat=True)
        joined = JoinedCall.objects.filter(reference=term).values_list("task_id", flat=True)
        conditions += [Q(pk__in=[term, *of_attempt.union(joined)]), Q(reference=term, namespace_id__in=namespaces)]
    return match_any(filter_by_tenant(request, Task.objects.all(), "namespace_id"), conditions)


def _by_handler(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    handlers = filters.handlers_named(request, term, in_any_module=True)
    return Match(Q(handler__in=handlers)) if handlers else None


def _by_argument(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    if request.GET.get(SEARCH_MODE) != _ARGUMENT_MODE and not argument_search.looks_like_argument(term):
        return None
    if len(term) > argument_search.TERM_CHARACTERS_MAX:
        message = gettext("To search by argument, enter at most %(count)s characters.")
        return Match(filters.reject(request, message % {"count": argument_search.TERM_CHARACTERS_MAX}))
    return Match(argument_search.has_argument(term))


def _by_argument_or_error(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    """Matches an argument or an error in one scan, because no index can tell which of them a text is."""
    if len(term) > argument_search.TERM_CHARACTERS_MAX:
        return None
    return Match(argument_search.has_argument(term) | _by_error(request, rows, term).condition)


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
