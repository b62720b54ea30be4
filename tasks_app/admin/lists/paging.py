"""Pages through lists of any length by key, without COUNT or a growing OFFSET.

A page is a range of keys, so its URL can be shared, and new rows do not shift it.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import NotRelationField, get_fields_from_path
from django.contrib.admin.views.main import ERROR_FLAG, SEARCH_VAR
from django.core.exceptions import FieldDoesNotExist, ValidationError
from django.db.models import CharField, Q, QuerySet, TextField
from django.http import HttpRequest
from django.utils.functional import cached_property
from django.utils.text import capfirst
from unfold.paginator import InfinitePaginator
from unfold.views import ChangeList

from tasks_app.admin.access import has_one_namespace
from tasks_app.admin.display import empty_lists
from tasks_app.admin.display.columns import keep_last_day_in_utc, relative_text
from tasks_app.databases.index_hints import PRIMARY, using_index
from tasks_app.databases.transactions import database_now_us
from tasks_app.fields import AsciiField
from tasks_app.ids import is_id, masked, time_of

AFTER: Final = "_after"
BEFORE: Final = "_before"
OLDEST: Final = "_oldest"
SEARCH_MODE: Final = "_by"
SCANNED_ROWS_MAX: Final = 20_000
CANDIDATES_MAX: Final = 5_000  # the most keys that one window takes from `Candidates`
BATCH_ROWS: Final = 500

_COMPARISONS: Final = frozenset({"exact", "in", "gt", "gte", "lt", "lte", "isnull"})
_TEXT_LOOKUPS: Final = frozenset(
    {"iexact", "contains", "icontains", "startswith", "istartswith", "endswith", "iendswith"}
)

RangeCondition = Callable[[Any, Any], Q]  # (lowest key or None, highest key or None) -> condition


class Candidates(Protocol):
    """Supplies keys that include every match, such as those of a tag's tasks, so that a list need not scan."""

    def after(self, cursor: Any, ascending: bool, count: int) -> list[Any]:
        """Returns the next keys in that order. Without a cursor, it returns the first ones."""

    def in_states(self, states: Collection[Any]) -> Q:
        """Returns a condition that speeds up a bulk action's query for all matches in these task states."""


@dataclass(frozen=True, slots=True)
class Scanned:
    """Which rows a scan reads, `SCANNED_ROWS_MAX` at a time, and through which index."""

    rows: QuerySet[Any]
    index: str | None = None  # the index to force; the optimizer's choice may read past the range or sort all matches
    scope: Q = field(default_factory=Q)  # the condition on the index's first column
    # If `scope` covers several values of that column, such as namespaces, the index sorts the rows of each value
    # separately. `parts` then has a condition for each value.
    parts: Sequence[Q] = ()
    has_other_tenants: bool = False  # `rows` include some that the user may not see, so links must hide their IDs


@dataclass(slots=True)
class Scan:
    """What the filters and the search of one request have found out about how to read its matches."""

    is_indexed: bool = False  # an index finds the matches, so the list need not scan the table
    # With `is_indexed`: a part of an index that has every match, but other rows too. Only that part is scanned.
    narrowed: Scanned | None = None
    key_range: Q = field(default_factory=Q)  # no row outside this range of primary keys matches
    candidates: Candidates | None = None  # replaces the scan
    search_mode: str | None = None  # the mode that the URL names, or ALL_MODES
    search_modes: dict[str, Any] = field(default_factory=dict)  # name -> label
    # Some searches are cheaper if their condition knows the window's range of keys. Such a search sets
    # `search_in_range`. Each window applies it to `unsearched`, which are the filtered rows without the search.
    unsearched: QuerySet[Any] | None = None
    search_in_range: RangeCondition | None = None
    # For each search mode that can find old rows without scanning all newer ones: its own `Scan` and its matches.
    shortcuts: list[tuple[Scan, QuerySet[Any]]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  # limits that the page must state
    errors: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _Page:
    rows: list[Any]
    resume_at: Any  # the cursor for reading on in the same direction; None at the end of the list
    scanned_rows: int | None = None  # how many rows were examined, if that limit ended the page before it was full


def scan_of(request: HttpRequest) -> Scan:
    scan: Scan = vars(request).setdefault("orbit_scan", Scan())
    return scan


def mark_indexed(request: HttpRequest) -> None:
    scan_of(request).is_indexed = True


class KeysetPaginator(InfinitePaginator):
    template_name = "orbit/paging.html"


class KeysetChangeList(ChangeList):
    """A list that is paged by key. Each `…_address` is the query string of a link, or None."""

    first_address: str | None = None
    next_address: str | None = None
    previous_address: str | None = None
    continue_address: str | None = None  # the link to read on, if the scan ended before the page was full
    scanned_rows: int | None = None
    _chosen_mode: str | None = None  # the URL's value of SEARCH_MODE, which links keep
    # (label, address) for each search mode whose older matches the first page shows early, through `_read_ahead`.
    early_modes: Sequence[tuple[Any, str]] = ()
    empty_search_notes: Sequence[str] = ()

    def get_filters_params(self, params: Any = None) -> Any:
        filter_params = super().get_filters_params(params)
        for name in (AFTER, BEFORE, OLDEST, SEARCH_MODE):
            filter_params.pop(name, None)
        return filter_params

    def get_filters(self, request: HttpRequest) -> Any:
        filters = super().get_filters(request)
        _specs, _has_filters, field_lookups, *_rest = filters
        for lookup, values in field_lookups.items():
            if not _is_supported(self.model, lookup, values):
                raise IncorrectLookupParameters(lookup)
        return filters

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> QuerySet[Any]:
        # Filter and search links start at the first page again, and a new search term must not inherit the last one's
        # mode.
        self._chosen_mode = request.GET.get(SEARCH_MODE)
        self.query: str = self.query.strip()  # A blank search selects every row, so no page may present it as a search.
        for name in (AFTER, BEFORE, SEARCH_MODE):
            self.params.pop(name, None)
            self.filter_params.pop(name, None)
        self.scan = vars(request)["orbit_scan"] = Scan()
        rows = super().get_queryset(request, exclude_parameters)
        # Django reports a search with NUL and then ignores it, so a bulk action would select every row.
        if "\0" in request.GET.get(SEARCH_VAR, ""):
            self.scan.is_indexed = True
            return rows.none()
        return rows

    def get_query_string(self, new_params: Any = None, remove: Any = None) -> str:
        return str(super().get_query_string({SEARCH_MODE: self._chosen_mode, **(new_params or {})}, remove))

    def apply_select_related(self, qs: QuerySet[Any]) -> QuerySet[Any]:
        """Loads related rows separately. With a join, the optimizer may start at their table and sort the large one."""
        names = self.list_select_related
        return qs.prefetch_related(*names) if isinstance(names, list | tuple) else super().apply_select_related(qs)

    @property
    def is_oldest_first(self) -> bool:
        default = "1" if self.model_admin.is_oldest_first else "0"
        return bool(self.params.get(OLDEST, default) == "1")

    @property
    def other_order_address(self) -> str:
        return str(self.get_query_string({OLDEST: "0" if self.is_oldest_first else "1"}))

    @property
    def search_links(self) -> list[tuple[Any, str, bool]]:
        return [
            (label, self.get_query_string({SEARCH_MODE: name}), name == self.scan.search_mode)
            for name, label in self.scan.search_modes.items()
        ]

    @property
    def search_label(self) -> Any:
        return self.scan.search_modes.get(self.scan.search_mode or "")

    @cached_property
    def _specs(self) -> dict[str, Any]:
        """The filter of each parameter. A field lookup that only the URL has, and no filter offers, is missing."""
        return {name: spec for spec in self.filter_specs for name in spec.expected_parameters()}

    @cached_property
    def filter_values(self) -> dict[str, list[str]]:
        """The values of the parameters that narrow the list, without the search. A filter ignores a blank value."""
        return {
            name: values
            for name, values in self.get_filters_params().items()
            if name not in self._specs or any(value.strip() for value in values)
        }

    @cached_property
    def active_filters(self) -> list[tuple[Any, Any, str]]:
        """Returns (title, value, address of the list without it) for each filter in use."""
        active = []
        for name, values in self.filter_values.items():
            spec = self._specs.get(name)
            title = spec.title if spec else _lookup_title(self.model, name)
            labels = _choice_labels(spec)
            value_text = ", ".join(str(labels.get(value, value)) for value in values)
            active.append((capfirst(title), value_text, self.get_query_string({name: None})))
        return active

    @cached_property
    def empty_explanation(self) -> str:
        filters = [f"{name}={value}" for name, values in self.get_filters_params().items() for value in values if value]
        return "" if self.query else empty_lists.explanation(self.model, filters)

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[str]:
        key = self.model_admin.keyset
        return [key if self.is_oldest_first else f"-{key}"]

    def get_ordering_field_columns(self) -> dict[int, str]:
        return {}

    def get_results(self, request: HttpRequest) -> None:
        before, after = self._cursor(request, BEFORE), self._cursor(request, AFTER)
        self.had_invalid_filter = ERROR_FLAG in request.GET  # Django has redirected to the unfiltered list.
        _remove_parameters(request, AFTER, BEFORE, ERROR_FLAG)
        backwards = before is not None
        cursor = before if backwards else after
        # A previous page is read in reverse, starting at its cursor, so it inverts the list's order.
        ascending = self.is_oldest_first != backwards
        page = self._read_page(request, cursor, ascending=ascending)
        rows = page.rows[::-1] if backwards else page.rows
        self.scanned_rows = page.scanned_rows
        self._set_page_links(rows, cursor, page.resume_at, backwards=backwards)

        now_us = database_now_us()
        is_incomplete = page.scanned_rows is not None
        self.searched_until = _creation_time(page.resume_at, now_us) if is_incomplete else None
        if is_incomplete and cursor is None:
            rows += self._read_ahead(request, page.resume_at, self.list_per_page - len(rows))
        for row in rows:
            keep_last_day_in_utc(row)
            row.shows_namespace = not has_one_namespace(request)
            row.listed_at_us = now_us  # Relative times use the database's clock.
        self.model_admin.complete(rows)
        self.result_list = rows
        self.result_count = self.full_result_count = len(rows)  # If they differ, the theme offers to show all rows.
        self.show_full_result_count = self.show_admin_actions = self.can_show_all = False
        # Django's templates expect numbered pages. They get a single one, and the paginator's template has the links.
        self.multi_page = True
        self.page_num = 1
        self.paginator = self.model_admin.get_paginator(request, rows, self.list_per_page)

    def _read_page(self, request: HttpRequest, cursor: Any, *, ascending: bool) -> _Page:
        size, key = self.list_per_page, self.model_admin.keyset
        # Usually all candidates match, so the first try takes only one more than a page.
        candidate_counts = (size + 1, CANDIDATES_MAX) if self.scan.candidates else (0,)
        for candidate_count in candidate_counts:
            matches, boundary = self._window(request, self.scan, self.queryset, cursor, candidate_count, ascending)
            rows = list(self.model_admin.page_rows(request, matches)[: size + 1])
            if len(rows) > size:
                return _Page(rows[:size], resume_at=getattr(rows[size - 1], key))
            if boundary is None:
                return _Page(rows, resume_at=None)
        return _Page(rows, resume_at=boundary, scanned_rows=candidate_count or SCANNED_ROWS_MAX)

    def _read_ahead(self, request: HttpRequest, boundary: Any, room: int) -> list[Any]:
        """Returns up to `room` matches beyond `boundary`, which the search's `shortcuts` find without a scan.

        The first page shows them early. Otherwise a search for one old task could lead through many empty pages. Later
        pages repeat these rows.
        """
        key, ascending = self.model_admin.keyset, self.is_oldest_first
        keys, self.early_modes = set(), []
        for scan, rows in self.scan.shortcuts:
            matches, _boundary = self._window(request, scan, rows, boundary, self.list_per_page, ascending)
            if found := list(matches.values_list(key, flat=True)[: self.list_per_page]):
                keys.update(found)
                address = self.get_query_string({SEARCH_MODE: scan.search_mode})
                self.early_modes.append((self.scan.search_modes[scan.search_mode or ""], address))
        nearest = self.root_queryset.filter(**{f"{key}__in": sorted(keys, reverse=not ascending)[:room]})
        in_order = self.apply_select_related(nearest).order_by(*self.get_ordering(request, nearest))
        return list(self.model_admin.page_rows(request, in_order))

    def _set_page_links(self, rows: list[Any], cursor: Any, resume_at: Any, *, backwards: bool) -> None:
        key = self.model_admin.keyset
        if backwards:
            next_cursor = getattr(rows[-1], key) if rows else None
            previous_cursor = resume_at
        else:
            next_cursor = resume_at
            previous_cursor = getattr(rows[0], key) if rows and cursor is not None else None
        self.next_address = None if next_cursor is None else self.get_query_string({AFTER: next_cursor})
        self.previous_address = None if previous_cursor is None else self.get_query_string({BEFORE: previous_cursor})
        self.first_address = self.get_query_string() if cursor is not None else None
        self.continue_address = self.previous_address if backwards else self.next_address

    def batches(
        self, request: HttpRequest, *columns: str, where: Q | None = None, size: int | None = None
    ) -> Iterator[list[dict[str, Any]]]:
        """Yields `columns` and the key of every matching row, oldest first. Each query reads a bounded range."""
        key, size, cursor = self.model_admin.keyset, size or BATCH_ROWS, None
        while True:
            matches, boundary = self._window(request, self.scan, self.queryset, cursor, CANDIDATES_MAX, ascending=True)
            matches = matches.filter(where or Q()).prefetch_related(None).values(*dict.fromkeys((key, *columns)))
            unread = matches
            while rows := list(unread[:size]):
                # The next key is read before the rows are yielded, because the caller may change them.
                unread = matches.filter(**{f"{key}__gt": rows[-1][key]})
                is_last = len(rows) < size
                yield rows
                if is_last:
                    break
            if boundary is None:
                return
            cursor = boundary

    def _window(
        self, request: HttpRequest, scan: Scan, rows: QuerySet[Any], cursor: Any, candidate_count: int, ascending: bool
    ) -> tuple[QuerySet[Any], Any]:
        """Returns the `rows` in the window after the cursor, and its boundary, which is None if no rows lie beyond.

        The window ends after `candidate_count` candidates, or else after `SCANNED_ROWS_MAX` rows of the table or of the
        `narrowed` part of an index. It has no end if an index finds exactly the matches and the search needs no range.
        """
        key = self.model_admin.keyset
        order = key if ascending else f"-{key}"
        if scan.candidates is not None:
            keys = scan.candidates.after(cursor, ascending, candidate_count)
            matching_candidates = using_index(rows.filter(**{f"{key}__in": keys}).order_by(order), PRIMARY)
            may_have_more = len(keys) == candidate_count
            return matching_candidates, keys[-1] if may_have_more else None
        past_cursor, up_to_boundary = (f"{key}__gt", f"{key}__lte") if ascending else (f"{key}__lt", f"{key}__gte")
        window = Q() if cursor is None else Q((past_cursor, cursor))
        boundary, index, scope = None, None, Q()
        if not scan.is_indexed or scan.search_in_range:
            scanned = self.model_admin.scanned(request, self.root_queryset)
            boundary = _scan_boundary(scanned, window & scan.key_range, key, ascending=ascending)
            if not scan.is_indexed:  # Otherwise the scan only sets the boundary, and the filter's own index is used.
                index, scope = scanned.index, scanned.scope
        elif scan.narrowed is not None:
            boundary = _scan_boundary(scan.narrowed, window & scan.key_range, key, ascending=ascending)
            index = scan.narrowed.index
        if boundary is not None:
            window &= Q((up_to_boundary, boundary))
        if scan.search_in_range and scan.unsearched is not None:
            lowest, highest = (cursor, boundary) if ascending else (boundary, cursor)
            rows = scan.unsearched.filter(scan.search_in_range(lowest, highest))
        return using_index(rows.filter(scope, window).order_by(order), index), boundary

    def _cursor(self, request: HttpRequest, name: str) -> Any | None:
        text = request.GET.get(name)
        if not text:
            return None
        meta, key = self.model._meta, self.model_admin.keyset
        key_field = meta.pk if key == "pk" else meta.get_field(key)
        try:
            value = key_field.to_python(text)
            key_field.run_validators(value)
            key_field.get_prep_value(value)
        except (ValidationError, ValueError) as error:
            raise IncorrectLookupParameters(error) from error
        return value


class UnpagedChangeList(KeysetChangeList):
    """Applies the filters without reading a page, for callers of `batches`."""

    def get_results(self, request: HttpRequest) -> None:
        self.result_list = []


def _scan_boundary(scanned: Scanned, key_range: Q, key: str, *, ascending: bool) -> Any:
    """Returns the key at which a scan has read `SCANNED_ROWS_MAX` rows, or None if there are fewer."""
    order, up_to = (key, f"{key}__lte") if ascending else (f"-{key}", f"{key}__gte")
    rows = using_index(scanned.rows, scanned.index).filter(scanned.scope, key_range)
    keys = rows.order_by(order).values_list(key, flat=True)
    last_scanned_row = slice(SCANNED_ROWS_MAX - 1, SCANNED_ROWS_MAX)
    # The database has to sort the keys of all parts together. If one part alone reaches the limit at some key, the
    # boundary cannot lie beyond that key. Cutting the range there first keeps the sort small.
    for part in scanned.parts:
        if (part_boundary := keys.filter(part)[last_scanned_row].first()) is not None:
            keys = keys.filter(Q((up_to, part_boundary)))
    boundary: Any = keys[last_scanned_row].first()
    if scanned.has_other_tenants and is_id(boundary):
        # The boundary appears in links, so it must not be another tenant's ID.
        # Its random part becomes the last value in the direction of the scan.
        return masked(boundary, "f" if ascending else "0")
    return boundary


def _creation_time(key: Any, now_us: int) -> str | None:
    is_uuid7 = is_id(key) and key[12] == "7"  # This digit is the version.
    return relative_text(time_of(key), now_us) if is_uuid7 else None


def _remove_parameters(request: HttpRequest, *names: str) -> None:
    # The theme copies the query string into the filter form. With a cursor, a new filter would skip earlier rows.
    query = request.GET.copy()
    for name in names:
        query.pop(name, None)
    request.GET = query  # type: ignore[assignment]


def _choice_labels(spec: Any) -> dict[str, Any]:
    choices = getattr(getattr(spec, "field", None), "flatchoices", None) or getattr(spec, "lookup_choices", ())
    return {str(choice[0]): choice[1] for choice in choices or () if isinstance(choice, tuple | list)}


def _lookup_title(model: Any, lookup: str) -> str:
    column, operator = _parse_lookup(model, lookup)
    title = str(getattr(column, "verbose_name", lookup))
    return title if operator in ("exact", "in") else f"{title} ({operator})"


def _parse_lookup(model: Any, lookup: str) -> tuple[Any | None, str]:
    path, _separator, operator = lookup.rpartition("__")
    if operator not in _COMPARISONS | _TEXT_LOOKUPS:
        path, operator = lookup, "exact"
    try:
        return model._meta.pk if path == "pk" else get_fields_from_path(model, path)[-1], operator
    except FieldDoesNotExist, NotRelationField:
        return None, operator


def _is_supported(model: Any, lookup: str, values: list[Any]) -> bool:
    """Rejects lookups in a URL that the database could refuse, such as regular expressions and parts of dates."""
    column, operator = _parse_lookup(model, lookup)
    if operator in _COMPARISONS:
        return column is not None
    # The remaining operators compare text. MySQL and MariaDB refuse to compare an ASCII column with other characters.
    if isinstance(column, AsciiField):
        return all(value.isascii() for value in values)
    return isinstance(column, CharField | TextField)
