"""Searches tasks by ID, by one of their keys (such as a fairness key), or by tag, handler, argument, payload or error.

A scan could need many pages to reach an old task, so a mode first looks in an index where it can. `few_values` returns
None if there are too many matches to list, and such a key or tag is *large*.

Each `_by_` function is a mode. It gets the filtered `rows` and the term, and returns a `Match`, or None if the term
cannot mean that. Besides its condition, a `Match` can have these fields:

    is_indexed   an index answers the condition, so the list need not scan
    key_range    the range of task IDs that can match ("key" means the primary key here)
    candidates   a source of the IDs that can match, which the list reads instead of scanning all tasks
    in_range     a cheaper form of the condition, for the range of IDs that one page scans
    is_final     the term can mean nothing else, so the other modes are ignored
"""

import re
from dataclasses import replace
from typing import Final

from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import filter_by_tenant, namespace_ids
from tasks_app.admin.forms.actions import operator_of_request
from tasks_app.admin.lists import filters, json_search
from tasks_app.admin.lists.json_search import json_contains, payload_contains, value_contains
from tasks_app.admin.lists.paging import AFTER, BEFORE, SEARCH_MODE, KeysetChangeList, scan_of
from tasks_app.admin.lists.search import ALL_MODES, Match, SearchMode, as_id, few_values, match_any, span_of
from tasks_app.admin.tasks.sequences import SEQUENCE_MODE, places
from tasks_app.admin.tasks.task_filters import (
    CreatedBeforeFilter,
    CreatedFromFilter,
    PayloadFilter,
    TaggedTasks,
    payload_search_range,
    tag_entries,
    tasks_with_fairness_key,
)
from tasks_app.admin.tasks.task_summary import OWN_ERRORS
from tasks_app.domain.core.records.references import LARGEST_GAP_MS, id_prefix, idempotency_keys, timestamp_ms
from tasks_app.domain.operators.rights import Right
from tasks_app.ids import is_id
from tasks_app.models import Attempt, IdempotencyRecord, JoinedCall, ResourceKey, Task
from tasks_app.models.records import Operation

_ERROR_MODE: Final = "error"
_JSON_MODE: Final = "json"
_ARGUMENT_MODE: Final = "argument"
_EXACT_MODE: Final = "exact"
CONTENT_MODES: Final = (ALL_MODES, _ERROR_MODE, _JSON_MODE, _ARGUMENT_MODE)  # their terms can quote payloads or errors
_TIME_FILTERS: Final = (filters.CreatedFilter, CreatedFromFilter, CreatedBeforeFilter)
_JSON_MEMBER: Final = re.compile(r'[\s{\[]*"[^"]*"\s*:')
_SHORT_ID: Final = re.compile(r"(?:…|\.\.\.)?([0-9a-f]{8,31})")  # Pages show the end of an ID after an ellipsis.
CANDIDATES_MAX: Final = 500  # up to this many filtered tasks, looking up their keys is faster than a scan
_AFTER_EVERY_KEY: Final = "\x7f"  # keys are printable ASCII


def search_modes(request: HttpRequest) -> list[SearchMode]:
    modes = [
        SearchMode(_EXACT_MODE, _("ID, key or tag"), _by_id_or_key),
        SearchMode("handler", _("Handler"), _by_handler),
        SearchMode("prefix", _("Key prefix"), _by_key_prefix),
        SearchMode(SEQUENCE_MODE, _("Sequence"), _by_sequence),
        # The page's menu omits the modes without a label.
        SearchMode("short-id", None, _by_short_id),
        SearchMode("unique", None, _by_unique_key),
    ]
    if not _may_read_contents(request):
        return [*modes, SearchMode(_ERROR_MODE, _("Error code"), _by_error)]
    return [
        *modes,
        SearchMode(_ARGUMENT_MODE, _("Argument"), _by_argument),
        SearchMode(_JSON_MODE, "JSON", _by_json),
        SearchMode(_ERROR_MODE, _("Error"), _by_error),
    ]


def empty_search_notes(request: HttpRequest, listing: KeysetChangeList) -> list[str]:
    scan, notes = listing.scan, []
    if listing.result_list or scan.errors or not (listing.query or request.GET.get(PayloadFilter.parameter_name)):
        return []
    # The page already states the search's extent if the scan stopped at its limit (`scanned_rows`), or left a note.
    if not listing.scanned_rows and not scan.notes:
        if any(request.GET.get(time_filter.parameter_name) for time_filter in _TIME_FILTERS):
            notes.append(gettext("The search covered only the period that the filters above show."))
        else:
            notes.append(gettext("The search covered the whole period for which tasks are retained."))
    if scan.search_mode in (_ARGUMENT_MODE, ALL_MODES) and _may_read_contents(request):
        limit = gettext("It looked for a whole argument in the first %(count)s characters of each payload.")
        notes.append(limit % {"count": f"{json_search.PAYLOAD_CHARACTERS_MAX:,}"})
        if value := json_search.value_of_named(listing.query.strip()):
            offer = gettext("Search for “%(value)s” to include positional arguments.") % {"value": value}
            notes.insert(0, _search_link(listing, offer, value, _ARGUMENT_MODE))
    if not _may_read_contents(request):
        notes.append(gettext("You do not have permission to search in arguments or error messages."))
    return [*notes, gettext("To find all tasks of one order or user, give them a tag such as “order:22”.")]


def _search_link(listing: KeysetChangeList, text: str, term: str, mode: str) -> str:
    address = listing.get_query_string({"q": term, SEARCH_MODE: mode, AFTER: None, BEFORE: None})
    return format_html('<a class="orbit-link" href="{}">{}</a><br>', address, text)


def _by_id_or_key(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    namespaces = namespace_ids(request)
    # Naming every operation lets the query use the index of keys, in which the operation comes before the key.
    records = _records(request).filter(operation__in=Operation.values, idempotency_key=term, task_id__isnull=False)
    resources = ResourceKey.objects.filter(namespace_id__in=namespaces, resource_key=term)
    conditions = [
        Q(pk__in=list(records.values_list("task_id", flat=True))),
        Q(resource__in=list(resources.values_list("pk", flat=True))),
    ]
    in_sequence = places(namespaces, term)
    if in_sequence.exists():
        conditions.append(Q(pk__in=in_sequence.values("task_id")))
        if request.GET.get(SEARCH_MODE) == _EXACT_MODE:
            scan_of(request).notes.append(gettext("To include the ended tasks of this sequence, search by “Sequence”."))
    visible = filter_by_tenant(request, Task.objects.all(), "namespace_id")
    by_id = None
    if wanted_id := as_id(term):
        of_attempt = Attempt.objects.filter(attempt_id=wanted_id).values_list("task_id", flat=True)
        # A call that joined an existing task through a unique key has its own reference, which leads to that task.
        joined = JoinedCall.objects.filter(reference=wanted_id).values_list("task_id", flat=True)
        of_id = [Q(pk__in=[wanted_id, *of_attempt.union(joined)]), Q(reference=wanted_id, namespace_id__in=namespaces)]
        if by_id := match_any(visible, of_id):
            conditions.append(by_id.condition)
    of_fairness_key = tasks_with_fairness_key(request, term)
    fairness_key_ids = few_values(of_fairness_key, "pk")
    tagged_ids = few_values(tag_entries(namespaces, term), "task_id")
    conditions += [Q(pk__in=task_ids) for task_ids in (fairness_key_ids, tagged_ids) if task_ids]

    match = match_any(visible, conditions)
    if fairness_key_ids is None:
        match = _with_large_fairness_key(term, of_fairness_key, match)
    if tagged_ids is None:
        match = _with_large_tag(TaggedTasks(request, term), match)
    # Whoever enters an ID wants that task at once, and not a scan for its text.
    return replace(match, is_final=True) if match and by_id else match


def _with_large_fairness_key(key: str, tasks: QuerySet[Task], others: Match | None) -> Match:
    if others is not None:
        return Match(Q(fairness_key=key) | others.condition)
    id_range = span_of(tasks)  # The key's tasks may all be old, so the scan is limited to their range of IDs.
    return Match(Q(fairness_key=key), key_range=Q() if id_range is None else Q(pk__range=id_range))


def _with_large_tag(tagged: TaggedTasks, by_key: Match | None) -> Match:
    if by_key is None:
        return Match(tagged.condition, candidates=tagged)
    either = tagged.condition | by_key.condition
    if not by_key.is_indexed:
        return Match(either)
    # The list reads only the candidates, so they must include the few tasks that `by_key` has found.
    tagged.other_ids = list(Task.objects.filter(by_key.condition).values_list("pk", flat=True))
    return Match(either, candidates=tagged)


def _by_handler(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    handlers = filters.handlers_named(request, term, in_any_module=True)
    return Match(Q(handler__in=handlers)) if handlers else None


def _by_argument(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    if len(term) <= json_search.TERM_CHARACTERS_MAX:
        return Match(json_search.has_argument(term))
    if request.GET.get(SEARCH_MODE) != _ARGUMENT_MODE:  # A long term is an error only if the user chose this mode.
        return None
    message = gettext("To search by argument, enter at most %(count)s characters.")
    return Match(filters.reject(request, message % {"count": json_search.TERM_CHARACTERS_MAX}))


def _by_sequence(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match:
    """Also matches the ended tasks of a sequence, which no index has."""
    return Match(Q(sequence_key=term))


def _by_unique_key(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match:
    return Match(Q(unique_key=term))


def _by_short_id(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    short_id = _SHORT_ID.fullmatch(term.lower())
    return Match(Q(task_id__endswith=short_id[1])) if short_id else None


def _by_key_prefix(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    """Matches the start of the key in each task's idempotency record.

    If neither the records nor the filtered tasks are few, the list scans, and `in_range` reads only the records that
    were created at about the same time as the tasks being scanned.
    """
    if as_id(term) and not _records_with_prefix(request, term).exists():
        term = term.lower()  # The key of a Celery task begins with its ID, which Celery writes in lower case.
    records = _records_with_prefix(request, term)
    task_ids = few_values(records, "task_id")
    if task_ids is not None:
        return Match(Q(pk__in=task_ids), is_indexed=True) if task_ids else None

    if scan_of(request).is_indexed:  # An index answers the filters, so their tasks are cheap to list.
        filtered_ids = list(rows.order_by().values_list("pk", flat=True)[: CANDIDATES_MAX + 1])
        if len(filtered_ids) <= CANDIDATES_MAX:
            keys = idempotency_keys(filtered_ids)
            return Match(Q(pk__in=[pk for pk, key in keys.items() if key.startswith(term)]), is_indexed=True)

    def in_range(lowest: str | None, highest: str | None) -> Q:
        return Q(pk__in=records.filter(_around(lowest, highest)).values("task_id"))

    record_id_range = span_of(records)
    task_id_range = _around(*record_id_range) if record_id_range else Q()
    return Match(in_range(None, None), in_range=in_range, key_range=task_id_range)


def _around(lowest: str | None, highest: str | None) -> Q:
    """Widens a range of task IDs to contain the IDs of their idempotency records, or the reverse.

    IDs begin with their time, and a task's ID is at most `LARGEST_GAP_MS` from that of its record.
    """
    key_range = Q()
    if lowest and is_id(lowest):
        key_range &= Q(pk__gte=id_prefix(timestamp_ms(lowest) - LARGEST_GAP_MS))
    if highest and is_id(highest):
        key_range &= Q(pk__lt=id_prefix(timestamp_ms(highest) + LARGEST_GAP_MS))
    return key_range


def _by_json(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match | None:
    # Unless the user chose this mode, it applies only to a term that begins like a member of a JSON object.
    if request.GET.get(SEARCH_MODE) != _JSON_MODE and not _JSON_MEMBER.match(term):
        return None
    contains = payload_contains(term) | json_contains("result", term) | json_contains("error", term)
    return Match(contains & payload_search_range(request), is_final=True)


def _by_error(request: HttpRequest, rows: QuerySet[Task], term: str) -> Match:
    condition = Q(error_code=term)
    if _may_read_contents(request):
        text = term.removesuffix("…") or term  # The term may be copied from a page, which shortens long errors.
        condition |= _error_says(text)
        code, _separator, message = text.partition(": ")
        if message:
            condition |= Q(error_code=code) & _error_says(message)
    return Match(condition)


def _error_says(text: str) -> Q:
    """Also matches the errors whose translation contains the text."""
    originals = [message for message in OWN_ERRORS if text in gettext(message) and gettext(message) != message]
    return Q(*(value_contains("error", stored) for stored in (text, *originals)), _connector=Q.OR)


def _may_read_contents(request: HttpRequest) -> bool:
    return operator_of_request(request).may(Right.READ_PAYLOAD)


def _records(request: HttpRequest) -> QuerySet[IdempotencyRecord]:
    return IdempotencyRecord.objects.filter(namespace_id__in=namespace_ids(request))


def _records_with_prefix(request: HttpRequest, term: str) -> QuerySet[IdempotencyRecord]:
    if not term.isascii():
        return IdempotencyRecord.objects.none()
    return _records(request).filter(
        operation=Operation.TASK_SUBMIT, idempotency_key__gte=term, idempotency_key__lt=term + _AFTER_EVERY_KEY
    )
