"""Pages through lists of any length by primary key, without COUNT or OFFSET, reading at most `LOOKED_MAX` rows.

Primary keys are time-ordered, so a page is a range of them: its address can be shared, and it stays the same while new
rows arrive. Where no index answers a filter, a page scans the next `LOOKED_MAX` rows, says so, and links to the rest.
"""

from typing import Any, Final

from django.contrib.admin.options import IncorrectLookupParameters
from django.core.exceptions import ValidationError
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from unfold.paginator import InfinitePaginator
from unfold.views import ChangeList

AFTER: Final = "_after"  # the page that begins after this key
BEFORE: Final = "_before"  # the page that ends before this key
OLDEST: Final = "_oldest"  # "1": oldest first
LOOKED_MAX: Final = 20_000


def mark_indexed(request: HttpRequest) -> None:
    """An index finds the rows of this request's list, so its scan needs no bound."""
    request.orbit_is_indexed = True  # type: ignore[attr-defined]


class KeysetPaginator(InfinitePaginator):
    template_name = "orbit/paging.html"


class KeysetChangeList(ChangeList):
    """`…_address` are query strings or None; `looked` is how many rows a page that is cut short looked through."""

    first_address: str | None = None
    next_address: str | None = None
    previous_address: str | None = None
    looked: int | None = None

    def get_filters_params(self, params: Any = None) -> Any:
        found = super().get_filters_params(params)
        for name in (AFTER, BEFORE, OLDEST):
            found.pop(name, None)
        return found

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> QuerySet[Any]:
        # Links of filters and of the search begin at the first page again.
        for name in (AFTER, BEFORE):
            self.params.pop(name, None)
            self.filter_params.pop(name, None)
        return super().get_queryset(request, exclude_parameters)

    def apply_select_related(self, qs: QuerySet[Any]) -> QuerySet[Any]:
        """Related rows come by a query of their own: joined, the optimiser may begin at their small table and sort the
        large one (15 s at a million tasks, 5 ms like this).
        """
        names = self.list_select_related
        return qs.prefetch_related(*names) if isinstance(names, list | tuple) else super().apply_select_related(qs)

    @property
    def is_oldest_first(self) -> bool:
        return bool(self.params.get(OLDEST, "1" if self.model_admin.is_oldest_first else "0") == "1")

    @property
    def other_order_address(self) -> str:
        return str(self.get_query_string({OLDEST: "0" if self.is_oldest_first else "1"}))

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[str]:
        key = self.model_admin.keyset
        return [key if self.is_oldest_first else f"-{key}"]

    def get_ordering_field_columns(self) -> dict[int, str]:
        return {}

    def get_results(self, request: HttpRequest) -> None:
        size, key = self.list_per_page, self.model_admin.keyset
        before, after = self._key(request, BEFORE), self._key(request, AFTER)
        backwards = before is not None
        cursor = before if backwards else after
        rises = self.is_oldest_first != backwards
        order = key if rises else f"-{key}"
        beyond, within = (f"{key}__gt", f"{key}__lte") if rises else (f"{key}__lt", f"{key}__gte")

        past_cursor = Q() if cursor is None else Q(**{beyond: cursor})
        found = self.queryset.order_by(order).filter(past_cursor)
        edge = None
        if not getattr(request, "orbit_is_indexed", False):
            scanned = self.model_admin.scanned(request, self.root_queryset).filter(past_cursor)
            edge = scanned.order_by(order).values_list(key, flat=True)[LOOKED_MAX - 1 : LOOKED_MAX].first()
        if edge is not None:
            found = found.filter(**{within: edge})
        rows = list(found[: size + 1])
        is_cut = edge is not None and len(rows) <= size
        goes_on = getattr(rows[size - 1], key) if len(rows) > size else edge
        rows = rows[:size]
        if backwards:
            rows.reverse()
            following, preceding = getattr(rows[-1], key) if rows else None, goes_on
        else:
            following, preceding = goes_on, getattr(rows[0], key) if rows and cursor is not None else None
        self.looked = LOOKED_MAX if is_cut else None
        self.next_address = None if following is None else self.get_query_string({AFTER: following})
        self.previous_address = None if preceding is None else self.get_query_string({BEFORE: preceding})
        self.first_address = self.get_query_string() if cursor is not None else None

        self.model_admin.complete(rows)
        self.result_list = rows
        self.result_count = self.full_result_count = len(rows)  # if they differ, the theme offers to show all rows
        self.show_full_result_count = self.show_admin_actions = self.can_show_all = False
        self.multi_page = True
        self.page_num = 1
        self.paginator = self.model_admin.get_paginator(request, rows, size)

    def _key(self, request: HttpRequest, name: str) -> Any | None:
        text = request.GET.get(name)
        if not text:
            return None
        meta, key = self.model._meta, self.model_admin.keyset
        field = meta.pk if key == "pk" else meta.get_field(key)
        try:
            value = field.to_python(text)
            field.run_validators(value)
        except ValidationError as error:
            raise IncorrectLookupParameters(error) from error
        return value
