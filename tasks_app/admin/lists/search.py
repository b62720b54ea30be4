"""Searches admin lists. Each search mode returns a `Match`, which tells the list's `Scan` how to find the rows.

If an index finds at most `INLINE_MAX` rows, the match's condition is the list of their primary keys. A condition with
more rows is *broad*, and the list scans for them. Either way, no match is dropped.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from django.contrib.admin.utils import get_fields_from_path
from django.core.exceptions import ValidationError
from django.db.models import Count, Max, Min, Q, QuerySet
from django.http import HttpRequest
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.lists.paging import SEARCH_MODE, Candidates, RangeCondition, Scan, scan_of
from tasks_app.fields import AsciiField, as_ascii

ALL_MODES: Final = "all"
INLINE_MAX: Final = 5_000
SPAN_ROWS_MAX: Final = 50_000  # the most rows that are read to find the range of their keys
_UUID: Final = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.ASCII | re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Match:
    """The `condition` for the rows that one search mode finds, and how to find them cheaply."""

    condition: Q
    is_indexed: bool = False  # An index finds all the rows, so the list need not scan.
    # Makes a cheaper form of `condition` for one window's lowest and highest key.
    in_range: RangeCondition | None = None
    key_range: Q = field(default_factory=Q)  # No row outside this range of primary keys matches.
    candidates: Candidates | None = None  # supplies keys that include every match, which are read instead of scanning
    is_final: bool = False  # the term can mean nothing else, so other modes are left out

    @property
    def has_shortcut(self) -> bool:
        """Whether a list can reach the oldest matches without scanning all newer rows."""
        return self.is_indexed or self.candidates is not None or bool(self.key_range)


@dataclass(frozen=True, slots=True)
class SearchMode:
    """One way to interpret a search term. `find(request, filtered_rows, term)` returns None if nothing matches."""

    name: str
    label: Any  # None leaves the mode out of the menu, but "Everything" still tries it.
    find: Callable[[HttpRequest, QuerySet[Any], str], Match | None]


class SearchMixin:
    model: Any
    get_queryset: Callable[[HttpRequest], QuerySet[Any]]
    search_fields: Any  # "=name" matches the whole value and "^name" a prefix. Both are case-sensitive.
    unindexed_search: tuple[str, ...] = ()  # the `search_fields` that have no index, which form the mode "scan"
    indexed_search_label: Any = None

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        term = search_term.strip()
        if not term:
            return queryset, False
        scan, modes = scan_of(request), self.search_modes(request)
        if len(modes) > 1:
            scan.search_modes = {ALL_MODES: _("Everything")} | {mode.name: mode.label for mode in modes if mode.label}
        requested = [mode for mode in modes if mode.name == request.GET.get(SEARCH_MODE)]
        scan.search_mode = requested[0].name if requested else ALL_MODES
        matches: dict[str, Match] = {}
        for mode in requested or modes:
            if match := mode.find(request, queryset, term):
                if match.is_final:
                    scan.search_mode, matches = mode.name, {mode.name: match}
                    break
                matches[mode.name] = match
        if not matches:
            scan.is_indexed = True  # An empty result needs no scan.
            return queryset.none(), False
        # The combined scan may stop before old rows, so the page also runs each mode with a shortcut separately.
        for name, match in matches.items():
            if len(matches) > 1 and match.has_shortcut:
                alone = replace(scan, search_mode=name, shortcuts=[])
                scan.shortcuts.append((alone, _advise(alone, match, queryset)))
        return _advise(scan, _any_of(list(matches.values())), queryset), False

    def search_modes(self, request: HttpRequest) -> Sequence[SearchMode]:
        label = self.indexed_search_label or self._field_names(self._indexed_fields())
        modes = [SearchMode("indexed", label, self._find_indexed)]
        if self.unindexed_search:
            modes.append(SearchMode("scan", self._field_names(self.unindexed_search), self._find_unindexed))
        return modes

    def indexed_conditions(self, request: HttpRequest, term: str) -> list[Q]:
        return self._conditions(self._indexed_fields(), term)

    def _find_indexed(self, request: HttpRequest, rows: QuerySet[Any], term: str) -> Match | None:
        conditions = [condition for text in _spellings(term) for condition in self.indexed_conditions(request, text)]
        return match_any(self.get_queryset(request), conditions)

    def _find_unindexed(self, request: HttpRequest, rows: QuerySet[Any], term: str) -> Match | None:
        fields = self.unindexed_search
        conditions = [condition for text in _spellings(term) for condition in self._conditions(fields, text)]
        return Match(Q(*conditions, _connector=Q.OR)) if conditions else None

    def _indexed_fields(self) -> list[str]:
        return [name for name in self.search_fields if name not in self.unindexed_search]

    def _field_names(self, search_fields: Sequence[str]) -> str:
        fields = (get_fields_from_path(self.model, name[1:])[-1] for name in search_fields)
        return " / ".join(str(capfirst(column.verbose_name)) for column in fields)

    def _conditions(self, search_fields: Sequence[str], term: str) -> list[Q]:
        conditions = []
        for search_field in search_fields:
            kind, path = search_field[0], search_field[1:]
            column: Any = get_fields_from_path(self.model, path)[-1]
            try:
                value = column.to_python(as_ascii(term) if isinstance(column, AsciiField) else term)
            except ValidationError:
                continue  # Letters cannot match a numeric column.
            lookup = f"{path}__startswith" if kind == "^" else path
            conditions.append(actor_named(value) if lookup == "actor" else Q((lookup, value)))
        return conditions


def as_id(term: str) -> str | None:
    """Returns the ID that the term spells, in either case and with or without a UUID's dashes."""
    return term.replace("-", "").lower() if _UUID.fullmatch(term) else None


def _spellings(term: str) -> list[str]:
    """The term itself is kept, because a name or a key can look like an ID."""
    return sorted({term, as_id(term) or term})


def _any_of(matches: Sequence[Match]) -> Match:
    if len(matches) == 1:
        return matches[0]

    def in_range(lowest: Any, highest: Any) -> Q:
        parts = (match.in_range(lowest, highest) if match.in_range else match.condition for match in matches)
        return Q(*parts, _connector=Q.OR)

    return Match(
        Q(*(match.condition for match in matches), _connector=Q.OR),
        is_indexed=all(match.is_indexed for match in matches),
        in_range=in_range if any(match.in_range for match in matches) else None,
    )


def _advise(scan: Scan, match: Match, rows: QuerySet[Any]) -> QuerySet[Any]:
    """Records in `scan` how to find the rows that `match` selects from `rows`, and returns those."""
    if match.is_indexed:
        # A filter may have chosen a part of an index (`narrowed`) or candidates. The match's own index is better.
        scan.is_indexed, scan.narrowed, scan.candidates = True, None, None
    scan.candidates = scan.candidates or match.candidates
    scan.key_range &= match.key_range
    # With `in_range`, each window applies the search itself, so it needs the rows without the search condition.
    scan.unsearched, scan.search_in_range = rows.filter(match.key_range), match.in_range
    return rows.filter(match.condition, match.key_range)


def actor_named(name: str) -> Q:
    """Matches an actor by name. A project's user, who is stored as `alice (shop/42)`, also matches `alice`."""
    return Q(actor=name) | Q(actor__startswith=f"{name} (")


def match_any(visible: QuerySet[Any], conditions: Sequence[Q]) -> Match | None:
    """Finds the `visible` rows that meet any of the conditions, with one index lookup for each."""
    model = visible.model
    keys: list[Any] = []
    broad: list[Q] = []
    for condition in conditions:
        matching_keys = few_values(model._default_manager.filter(condition), "pk")
        if matching_keys is None:
            broad.append(condition)
        else:
            keys += matching_keys
    # The lookups covered every tenant. If `visible` is filtered, the keys outside it are dropped, because otherwise the
    # search mode that the page names would reveal that another tenant has a match.
    if keys and visible.query.where:
        keys = list(visible.filter(pk__in=keys).order_by().values_list("pk", flat=True))
    if not keys and not broad:
        return None
    if not keys and len(broad) == 1:
        # The matches may all be old. Limiting the scan to their range of keys keeps the first pages from being empty.
        span = span_of(model._default_manager.filter(*broad))
        if span:
            return Match(broad[0], key_range=Q(pk__range=span))
    return Match(Q(Q(pk__in=keys), *broad, _connector=Q.OR), is_indexed=not broad)


def span_of(rows: QuerySet[Any]) -> tuple[Any, Any] | None:
    """Returns the lowest and highest primary key, or None if there are too many rows."""
    limited = rows.order_by().only("pk")[: SPAN_ROWS_MAX + 1]
    totals = limited.aggregate(count=Count("pk"), lowest=Min("pk"), highest=Max("pk"))
    return (totals["lowest"], totals["highest"]) if 0 < totals["count"] <= SPAN_ROWS_MAX else None


def few_values(rows: QuerySet[Any], column: str) -> list[Any] | None:
    """Returns a column's values, or None if there are more than `INLINE_MAX`."""
    values = list(rows.order_by().values_list(column, flat=True)[: INLINE_MAX + 1])
    return values if len(values) <= INLINE_MAX else None
