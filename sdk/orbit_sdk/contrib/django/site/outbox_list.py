"""Limits the admin's list of a large outbox, because Django would count, search and sort millions of entries.

The list and its actions apply within a *scope*, the first of these that is possible:

 1. The whole outbox, if it is small or the user asks for it.
 2. The entries whose ID or key is the search term.
 3. All entries in the chosen state, if they are few.
 4. A *part*: PART_SIZE consecutive entries, beginning with the newest.

An index on `task_id` would add work for every task. So a search by task ID reads the task's reference from Orbit's
tables, or uses the time that is part of the ID.
"""

import logging
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from functools import cached_property
from typing import Any

from django.contrib.admin import ChoicesFieldListFilter
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ChangeList
from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import F, Max, Min, Q, QuerySet
from django.http import HttpRequest
from django.utils.formats import number_format
from django.utils.translation import gettext

from orbit_sdk.client import in_memory
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import ConfigError
lazy from orbit_sdk.contract.outbox.statements import by_index
lazy from orbit_sdk.contrib.django.outbox import entries as outbox
lazy from orbit_sdk.contrib.django.results.building import project_time
lazy from orbit_sdk.contrib.django.results.stored_tasks import orbit_tables

PART_SIZE = 5_000

STATE = "state__exact"
BEFORE = "_before"  # The part ends before this ID.
EVERYTHING = "_everything"
INSIDE_KEYS = "_inside"  # If this equals the search term, the list is not limited to exact matches.
# The template posts the lowest ID of the part with an action. New entries may have moved the part since it was shown.
SHOWN_FROM = "_shown_from"

_log = logging.getLogger("orbit_sdk.tasks")
_TASK_ID = re.compile(r"0[0-9a-f]{11}7[0-9a-f]{19}")  # UUIDv7: 12 digits of milliseconds since the epoch
_CLOCK_SKEW = timedelta(seconds=1)
# How many entries `_by_time` reads. The second, larger read finds one that waited in a backlog.
_PROBE_SIZES = (200, 10_000)


class Kind(Enum):
    WHOLE = auto()
    STATE = auto()  # An index finds all entries in the chosen state.
    EXACT = auto()
    PART = auto()


@dataclass(frozen=True)
class Scope:
    kind: Kind
    condition: Q
    first_id: int | None = None  # the lowest ID of a part; None for other scopes, or if no entry is older


class OutboxChangeList(ChangeList):
    """The template shows `notice` and `notice_links`."""

    def __init__(self, request: HttpRequest, *args: Any, **kwargs: Any) -> None:
        self._request = request
        self._state_sizes: dict[str, int] = {}
        super().__init__(request, *args, **kwargs)

    def get_filters_params(self, params: Any = None) -> Any:
        # Django would mistake this module's own parameters for field lookups.
        lookups = super().get_filters_params(params)
        return {name: value for name, value in lookups.items() if name not in (BEFORE, EVERYTHING, INSIDE_KEYS)}

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> QuerySet[OutboxEntry]:
        entries: QuerySet[OutboxEntry] = super().get_queryset(request, exclude_parameters)
        selected_ids = _selected_ids(request)
        if selected_ids:
            return entries.filter(pk__in=selected_ids)
        if self.scope.kind is Kind.STATE:
            # Ordering by `pk + 0` keeps the database from reading the whole table by primary key to avoid a sort.
            unindexed = {"-id": (F("pk") + 0).desc(), "-pk": (F("pk") + 0).desc()}
            entries = entries.order_by(*(unindexed.get(str(column), column) for column in entries.query.order_by))
        return entries.filter(self.scope.condition)

    def get_results(self, request: HttpRequest) -> None:
        """Hide Django's link to all entries if nothing is filtered."""
        super().get_results(request)
        if not self._term and not self.get_filters_params():
            self.full_result_count = self.result_count  # Django shows the link if these counts differ.

    @cached_property
    def scope(self) -> Scope:
        return self._scope_of(self._request.GET.getlist(STATE))

    @property
    def notice(self) -> str:
        if self.scope.kind is Kind.EXACT:
            if self._matched_unique_calls:
                return gettext("This list shows only the calls from about the time when the task was created.")
            return gettext("This list shows only exact matches.")
        if self.scope.kind is Kind.PART:
            if BEFORE in self.params:
                text = gettext("This list, with its search, order and actions, covers up to %(count)s older entries.")
            else:
                text = gettext("This list, with its search, order and actions, covers the newest %(count)s entries.")
            return text % {"count": _grouped(PART_SIZE)}
        return gettext("This list covers the whole outbox.") if EVERYTHING in self.params else ""

    @property
    def notice_links(self) -> list[tuple[str, str]]:
        links: list[tuple[str, dict[str, Any]]] = []
        if self.scope.kind is Kind.EXACT:
            links.append((gettext("Search inside keys"), {INSIDE_KEYS: self._term, BEFORE: None}))
        elif BEFORE in self.params or EVERYTHING in self.params:
            links.append((gettext("Newest entries"), {BEFORE: None, EVERYTHING: None}))
        if self.scope.first_id is not None:
            links.append((gettext("Older entries"), {BEFORE: self.scope.first_id}))
        if EVERYTHING not in self.params:
            links.append((gettext("Whole outbox (slow)"), {BEFORE: None, EVERYTHING: 1}))
        return [(label, self.get_query_string(changes)) for label, changes in links]

    def count_of(self, state: str) -> str:
        """Return the count of a state, with a plus sign if there may be more matches."""
        has_other_conditions = self._term or self.get_filters_params().keys() - {STATE}
        if not has_other_conditions and not self._covers_whole_outbox:  # The index of states can count alone.
            size = self._size_of(state)
            return _grouped(size) if size <= PART_SIZE else f"{_grouped(PART_SIZE)}+"
        scope = self._scope_of([state])
        count = self._matches_in_any_state.filter(scope.condition, state=state).count()
        return f"{_grouped(count)}+" if scope.kind is Kind.PART else _grouped(count)

    @cached_property
    def _matches_in_any_state(self) -> QuerySet[OutboxEntry]:
        entries: QuerySet[OutboxEntry] = super().get_queryset(self._request, [STATE, "state__isnull"])
        return entries

    def _scope_of(self, states: Sequence[str]) -> Scope:
        if self._covers_whole_outbox:
            return Scope(Kind.WHOLE, Q())
        if self._exact_matches:
            matches = Q(pk__in=[entry.pk for entry in self._exact_matches])
            # Several calls of a `unique` task can share its task ID, which has no index. Django's search looks for the
            # others among the neighboring entries.
            return Scope(Kind.EXACT, matches | _near(self._matched_unique_calls))
        if len(states) == 1 and self._size_of(states[0]) <= PART_SIZE:
            return Scope(Kind.STATE, Q(state=states[0]))
        return self._part

    @property
    def _term(self) -> str:
        return str(self.query).strip()

    @cached_property
    def _covers_whole_outbox(self) -> bool:
        return EVERYTHING in self.params or _is_small_outbox()

    @cached_property
    def _exact_matches(self) -> list[OutboxEntry]:
        return exact_matches(self._term) if self._term and self.params.get(INSIDE_KEYS) != self._term else []

    @property
    def _matched_unique_calls(self) -> list[OutboxEntry]:
        """The entries that were found by their task's ID, if the task is unique and so may have further entries."""
        return [
            entry for entry in self._exact_matches if entry.task_id == id_spelling(self._term) and is_unique_call(entry)
        ]

    @cached_property
    def _part(self) -> Scope:
        end = Q(pk__lt=_entry_id(self.params[BEFORE])) if BEFORE in self.params else Q()
        if SHOWN_FROM in self._request.POST:
            return Scope(Kind.PART, end & Q(pk__gte=_entry_id(self._request.POST[SHOWN_FROM])))
        newest_first = all_entries().filter(end).order_by("-pk").values_list("pk", flat=True)
        # The IDs of the part's oldest entry, and of the next older one.
        last_and_next = list(newest_first[PART_SIZE - 1 : PART_SIZE + 1])
        has_older_entries = len(last_and_next) == 2
        if has_older_entries:
            first_id = last_and_next[0]
            return Scope(Kind.PART, end & Q(pk__gte=first_id), first_id)
        has_upper_end = bool(end)
        return Scope(Kind.PART if has_upper_end else Kind.WHOLE, end)

    def _size_of(self, state: str) -> int:
        """Count the entries in a state, but stop at PART_SIZE + 1."""
        if state not in self._state_sizes:
            self._state_sizes[state] = in_state(state).values("pk")[: PART_SIZE + 1].count()
        return self._state_sizes[state]


class StateFilter(ChoicesFieldListFilter):
    """Counts each state separately, so that old refused entries are counted without reading the sent ones."""

    def get_facet_queryset(self, changelist: Any) -> dict[str, Any]:
        states = [state for state, _label in self.field.flatchoices]
        # Django looks up the count of each choice under the key "<its position>__c".
        return {f"{number}__c": changelist.count_of(state) for number, state in enumerate(states)}


def is_unique_call(entry: OutboxEntry) -> bool:
    return '"unique_key"' in entry.request


def range_for_shared_calls(entries: Sequence[OutboxEntry], scope: Scope | None) -> Q:
    """Return the range in which to count the calls of these entries' unique tasks, because `task_id` has no index."""
    if scope is not None and scope.kind is not Kind.EXACT:
        return scope.condition
    return Q() if _is_small_outbox() else _near(entries)


def _near(entries: Iterable[OutboxEntry]) -> Q:
    """Match the entries whose IDs are within half a part of one of these."""
    ranges = [Q(pk__range=(entry.pk - PART_SIZE // 2, entry.pk + PART_SIZE // 2)) for entry in entries]
    # The first condition matches nothing, whereas an empty Q would match everything.
    return Q(Q(pk__in=[]), *ranges, _connector=Q.OR)


def _is_small_outbox() -> bool:
    ids = all_entries().aggregate(first=Min("pk"), last=Max("pk"))
    return bool(ids["first"] is None or ids["last"] - ids["first"] < PART_SIZE)


def _selected_ids(request: HttpRequest) -> list[int]:
    """Return the entries that the user has ticked for an action. They may have left the scope since."""
    # `select_across` means that the action is for all matches.
    if request.POST.get("select_across", "0") != "0":
        return []
    return [_entry_id(text) for text in request.POST.getlist(ACTION_CHECKBOX_NAME)]


def _entry_id(text: str) -> int:
    try:
        return int(text)
    except ValueError as error:
        raise IncorrectLookupParameters(error) from error


def _grouped(number: int) -> str:
    return str(number_format(number, force_grouping=True))


def all_entries() -> QuerySet[OutboxEntry]:
    return OutboxEntry.objects.using(outbox.database())


def in_state(state: str) -> QuerySet[OutboxEntry]:
    """The order is that of the index `orbit_outbox_due`."""
    return all_entries().filter(state=state).order_by("next_attempt_at", "id")


def id_spelling(term: str) -> str:
    """Return a search term as IDs are stored, because other tools print them in upper case or with dashes."""
    return term.strip().replace("-", "").lower()


def exact_matches(term: str) -> list[OutboxEntry]:
    """Return the entries whose idempotency key, reference or task ID is `term`."""
    matches = list(all_entries().filter(key_digest=outbox.digest_of(term)))
    identifier = id_spelling(term)
    if is_id(identifier):
        matches += outbox.with_reference(identifier)
    if not matches and _TASK_ID.fullmatch(identifier):
        matches = _by_stored_reference(identifier) or _by_time(identifier)
    return matches


def _by_stored_reference(task_id: str) -> list[OutboxEntry]:
    # The in-memory Orbit of tests has no tables.
    nodes = [] if in_memory.orbit else [node_options(backend.options) for backend in orbit_backends().values()]
    if not any(node is not None and node.is_derived for node in nodes):
        return []
    try:
        with orbit_tables() as tables:
            rows = tables.rows("SELECT reference FROM {orbit}orbit_task WHERE task_id = %s", task_id)
    except (DatabaseError, ConfigError) as error:
        _log.info("Searching the outbox by time, because Orbit's tables cannot be read: %s", error)
        return []
    if not rows or rows[0]["reference"] is None:
        return []
    return [entry for entry in outbox.with_reference(rows[0]["reference"]) if entry.task_id == task_id]


def _by_time(task_id: str) -> list[OutboxEntry]:
    """Find a task's entry by the time in the task's ID.

    An entry is usually sent soon after it becomes due, so this reads backwards by due time from the task's creation.
    """
    latest = project_time(datetime.fromtimestamp(int(task_id[:12], 16) / 1000, UTC) + _CLOCK_SKEW)
    connection = connections[outbox.database()]
    # Without an index hint, MariaDB can read all sent entries from the newest one back to `latest`.
    table = by_index(connection, "orbit_outbox_due")
    candidates = (
        f"SELECT id, task_id FROM {table} WHERE state = 'SENT' AND next_attempt_at <= %s"
        " ORDER BY next_attempt_at DESC, id DESC LIMIT %s"
    )
    with connection.cursor() as cursor:
        for size in _PROBE_SIZES:
            cursor.execute(candidates, [connection.ops.adapt_datetimefield_value(latest), size])
            matching_ids = [entry_id for entry_id, its_task_id in cursor.fetchall() if its_task_id == task_id]
            if matching_ids:
                return list(all_entries().filter(pk=min(matching_ids)))
    return []
