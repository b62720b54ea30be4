"""The base classes of Orbit's model admins. Their pages are read-only and never count the rows of a large table.

An action's form has two hidden fields. `seen` is the target's state when the form was opened. If the state has changed
when the form is sent, the form is *stale*, and appears again with the current values and the operator's edits. `shown`
has digests of the initial values, which tell which fields the operator has edited.

An action that creates an object has a `CreateForm`, and its target is None.
"""

import base64
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, ClassVar, Final

from django.contrib import admin, messages
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.db import models
from django.db.models import Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy as _
from unfold.admin import ModelAdmin

from tasks_app.admin.access import application_ids, filter_by_tenant, has_one_namespace
from tasks_app.admin.dashboard.index import clear_attention_cache
from tasks_app.admin.display import error_messages
from tasks_app.admin.display.columns import EMPTY, keep_last_day_in_utc
from tasks_app.admin.display.json_viewer import with_member_hidden
from tasks_app.admin.display.labels import apply_labels
from tasks_app.admin.forms import actions
from tasks_app.admin.forms.actions import (
    LIST_FILTERS,
    ActionForm,
    AdminAction,
    Outcome,
    StrOrPromise,
    operator_of_request,
    with_list_filters,
)
from tasks_app.admin.links import may_view
from tasks_app.admin.lists.paging import KeysetChangeList, KeysetPaginator, Scanned, UnpagedChangeList
from tasks_app.admin.lists.search import SearchMixin
from tasks_app.databases.index_hints import PRIMARY
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.errors import OrbitError, RevisionConflict
from tasks_app.errors import PermissionDenied as DomainPermissionDenied

# For each column of a list that shows a related object, the path for `select_related`.
_RELATED: Final = {
    "application": "application",
    "namespace": "namespace__application",
    "queue": "queue__namespace__application",
    "plan": "plan__namespace__application",
}

_UNPAGED: Final = "orbit_unpaged"  # an attribute of the request, because Django passes nothing else to `get_changelist`

Route = tuple[str, Callable[..., Any], str]  # path, view, URL name


def _keeping_list(request: HttpRequest, address: str) -> str:
    """Adds to `address` the filters of the list from which the user came."""
    return with_list_filters(address, request.GET.get(LIST_FILTERS, ""))


def _as_download(request: HttpRequest, document: Mapping[str, Any]) -> str:
    """Returns a credentials file as a data URL, so that saving it needs no second request for the secret."""
    # `orbit.api_root` includes the prefix under which the site is served.
    url = request.build_absolute_uri(request.META["orbit.api_root"]).rstrip("/")
    text = json.dumps({"url": url, **document}, ensure_ascii=False, indent=2)
    return f"data:application/json;base64,{base64.b64encode(text.encode()).decode()}"


class OrbitModelAdmin(SearchMixin, ModelAdmin):
    """A read-only model admin that shows only the rows of the user's tenants.

    A subclass lists its `object_actions`, and overrides `routes` to add pages and `panel` to fill `panel_template`.
    Exports and bulk actions use `change_list` and `matching`, which apply the request's filters without loading a page.
    """

    list_per_page = 50
    show_full_result_count = False
    paginator = KeysetPaginator
    show_facets = admin.ShowFacets.NEVER
    list_fullwidth = True
    empty_value_display = "–"
    actions: tuple[str, ...] | None = None
    keyset = "pk"  # the unique, time-ordered field that lists are sorted and paged by
    is_oldest_first = False
    is_large = False  # whether the table grows with the number of tasks; `scanned` explains the effect
    tenant_path = "namespace_id"  # the lookup for a row's namespace or application ID, or NO_TENANT if it has none
    hidden_fields: tuple[str, ...] = ()
    rare_fields: tuple[str, ...] = ()  # fields that start collapsed on a page without a panel
    payload_fields: tuple[str, ...] = ()  # fields that require the read_payload permission
    payload_members: Mapping[str, str] = {}  # JSON field -> its one member that requires the read_payload permission
    change_form_template = "orbit/object.html"
    change_form_outer_before_template = "orbit/panel.html"

    object_actions: ClassVar[Sequence[AdminAction]] = ()
    panel_template: str | None = None
    evidence_template: str | None = None  # shown next to an action's form; defaults to the panel

    def __init__(self, model: type[models.Model], admin_site: admin.AdminSite) -> None:
        apply_labels(model)
        super().__init__(model, admin_site)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        return filter_by_tenant(request, super().get_queryset(request), self.tenant_path)

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """Returns the row without the `payload_members` that the user may not read. Admin pages never save a row."""
        row = super().get_object(request, object_id, from_field)
        if row is None:
            return None
        keep_last_day_in_utc(row)
        if self.payload_members and not operator_of_request(request).may(Right.READ_PAYLOAD):
            for column, member in self.payload_members.items():
                setattr(row, column, with_member_hidden(getattr(row, column), member))
        return row

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        context = {"title": capfirst(self.opts.verbose_name_plural), **(extra_context or {})}
        self._drop_blank_filters(request)
        return super().changelist_view(request, context)

    def get_changelist_instance(self, request: HttpRequest) -> Any:
        change_list = super().get_changelist_instance(request)
        for row in change_list.result_list:
            row.list_query = request.GET.urlencode()  # lets `row_button` lead back to this filtered list
        return change_list

    def _drop_blank_filters(self, request: HttpRequest) -> None:
        """Drops the empty fields that the filter form sends without JavaScript."""
        names = {getattr(spec, "parameter_name", None) for spec in self.list_filter}
        # A `(field, filter class)` entry has a parameter such as `queue__queue_id__exact`.
        relations = tuple(f"{spec[0]}__" for spec in self.list_filter if isinstance(spec, tuple))
        query = request.GET.copy()
        for name, values in request.GET.lists():
            is_filter = name in names or (name.startswith(relations) and name.endswith("_id__exact"))
            if is_filter and not any(values):
                del query[name]
        request.GET = query  # type: ignore[assignment]

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[KeysetChangeList]:
        return UnpagedChangeList if _UNPAGED in vars(request) else KeysetChangeList

    def get_list_display(self, request: HttpRequest) -> tuple[str, ...]:
        first, *others = self.list_display
        return (first, *(name for name in others if name != "namespace" or not has_one_namespace(request)))

    def get_sortable_by(self, request: HttpRequest) -> tuple[str, ...]:
        """No column is sortable, because lists are paged in the order of `keyset`."""
        return ()

    def get_list_select_related(self, request: HttpRequest) -> Any:
        return self.list_select_related or [_RELATED[name] for name in self.list_display if name in _RELATED]

    def lookup_allowed(self, lookup: str, value: str, request: Any = None) -> bool:
        """Rejects filters on fields that the user cannot see, because the results would reveal their values."""
        column = lookup.partition("__")[0]
        if column in self.payload_fields or column in self.payload_members:
            return operator_of_request(request).may(Right.READ_PAYLOAD)
        return column not in self.hidden_fields and super().lookup_allowed(lookup, value, request)

    def scanned(self, request: HttpRequest, rows: QuerySet[Any]) -> Scanned:
        """Returns the rows that a list scans when no index answers its filters. `rows` are those the user may see."""
        if not self.is_large:
            return Scanned(rows)
        # A scan stops after `SCANNED_ROWS_MAX` rows. If only the user's rows counted, a scan for a small tenant could
        # read the whole table, so every tenant's rows count.
        all_rows = self.model._default_manager.all()
        return Scanned(all_rows, index=PRIMARY, has_other_tenants=application_ids(request) is not None)

    def page_rows(self, request: HttpRequest, rows: QuerySet[Any]) -> QuerySet[Any]:
        """Lets a subclass choose the columns of a list's page. Exports and bulk actions do not call it."""
        return rows

    def complete(self, rows: list[Any]) -> None:
        """Lets a subclass add data from other tables to the rows of a list's page."""

    def matching(self, request: HttpRequest, *columns: str, where: Q | None = None) -> Iterator[list[dict[str, Any]]]:
        return self.change_list(request).batches(request, *columns, where=where)

    def change_list(self, request: HttpRequest) -> KeysetChangeList:
        vars(request)[_UNPAGED] = True
        try:
            change_list: KeysetChangeList = self.get_changelist_instance(request)
        except IncorrectLookupParameters as error:
            raise Http404 from error
        finally:
            del vars(request)[_UNPAGED]
        return change_list

    def get_readonly_fields(self, request: HttpRequest, obj: models.Model | None = None) -> list[str]:
        return self.get_fields(request, obj)

    def get_fields(self, request: HttpRequest, obj: models.Model | None = None) -> list[str]:
        hidden = self.hidden_fields
        if self.payload_fields and not operator_of_request(request).may(Right.READ_PAYLOAD):
            hidden += self.payload_fields
        return [field.name for field in self.model._meta.fields if field.name not in hidden]

    def get_fieldsets(self, request: HttpRequest, obj: models.Model | None = None) -> Any:
        # The theme links to each related object and shows its name, which for a credential is the start of its token.
        relations = [(field.name, field.related_model) for field in self.opts.fields if field.related_model]
        closed = {name for name, model in relations if not may_view(request, model)}
        fields = [name for name in self.get_fields(request, obj) if name not in closed]
        if self.panel_template:
            return [(_("All fields"), {"fields": fields, "classes": ["collapse"]})]
        fieldsets: list[Any] = [(None, {"fields": [name for name in fields if name not in self.rare_fields]})]
        if rare := [name for name in fields if name in self.rare_fields]:
            fieldsets.append((_("More fields"), {"fields": rare, "classes": ["collapse"]}))
        return fieldsets

    def has_add_permission(self, request: HttpRequest, *args: Any) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: models.Model | None = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: models.Model | None = None) -> bool:
        return False

    def panel(self, target: Any, operator: Operator) -> dict[str, Any]:
        return {}

    def change_view(
        self, request: HttpRequest, object_id: str, form_url: str = "", extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        target = self.get_object(request, unquote(object_id))
        if target is not None and self.has_view_permission(request, target):
            operator = operator_of_request(request)
            extra_context = {
                "target": target,
                "is_live": True,  # a panel sets this to False if the object can no longer change
                "action_buttons": self._object_action_buttons(request, operator, target),
                "list_address": LIST_FILTERS in request.GET and self._list_address(request),
                "panel_template": self.panel_template,
                **self.panel(target, operator),
            }
        return super().change_view(request, object_id, form_url, extra_context)

    def _object_action_buttons(
        self, request: HttpRequest, operator: Operator, target: Any
    ) -> list[tuple[AdminAction, str, ActionForm | None]]:
        buttons = []
        for action in self.object_actions:
            if action.is_allowed_for(operator) and action.applies_to(target):
                address = _keeping_list(request, self.action_address(target, action))
                # An action that `is_at_once` has no confirmation page, so its button submits the form itself.
                form = self._fresh_form(request, action, target) if action.is_at_once else None
                buttons.append((action, address, form))
        return buttons

    def get_urls(self) -> list[URLPattern]:
        name = f"{self.opts.app_label}_{self.opts.model_name}_action"
        routes = [*self.routes(), ("<path:object_id>/do/<slug:action>/", self.action_view, name)]
        own = [path(route, self.admin_site.admin_view(view), name=name) for route, view, name in routes]
        return [*own, *super().get_urls()]

    def routes(self) -> list[Route]:
        return []

    def address(self, view: str, *args: Any) -> str:
        return reverse(f"admin:{self.opts.app_label}_{self.opts.model_name}_{view}", args=args)

    def _list_address(self, request: HttpRequest) -> str:
        query = request.GET.get(LIST_FILTERS)
        return self.address("changelist") + (f"?{query}" if query else "")

    def action_address(self, target: models.Model, action: AdminAction) -> str:
        return self.address("action", target.pk, action.name)

    def row_button(self, row: models.Model, *names: str) -> str:
        """Returns a button for the first of the named actions that applies to the row."""
        for action in self.object_actions:
            if action.name in names and action.applies_to(row):
                link = '<a class="orbit-button orbit-button-small" href="{}">{}</a>'
                address = with_list_filters(self.action_address(row, action), getattr(row, "list_query", ""))
                return format_html(link, address, action.title)
        return EMPTY

    def authorize(self, request: HttpRequest, *rights: Enum) -> None:
        if not self.has_view_permission(request) or not all(map(operator_of_request(request).may, rights)):
            raise PermissionDenied

    def render(self, request: HttpRequest, template: str, title: StrOrPromise, **context: Any) -> HttpResponse:
        site = self.admin_site.each_context(request)
        heading = {"opts": self.opts} if self.has_view_permission(request) else {"content_title": title}
        return TemplateResponse(request, f"orbit/{template}", {**site, **heading, "title": title, **context})

    def action_view(self, request: HttpRequest, object_id: str, action: str) -> HttpResponse:
        admin_action = next((candidate for candidate in self.object_actions if candidate.name == action), None)
        if admin_action is None:
            raise Http404
        self.authorize(request, admin_action.right)
        target = self.get_object(request, object_id)
        if target is None:
            messages.warning(request, _("This object no longer exists."))
            return redirect(self._list_address(request))
        if not admin_action.is_allowed_for(operator_of_request(request)):
            raise PermissionDenied
        if request.method == "POST":
            form = self.build_form(request, admin_action, data=request.POST, target=target)
        else:
            form = self._fresh_form(request, admin_action, target)
        if form.is_valid():
            return self._act(request, admin_action, form)
        return self._action_page(request, admin_action, form)

    def build_form(self, request: HttpRequest, action: AdminAction, **arguments: Any) -> ActionForm:
        """Override this for a form that depends on the user."""
        return action.form(**arguments)

    def _fresh_form(self, request: HttpRequest, action: AdminAction, target: Any) -> ActionForm:
        form = self.build_form(request, action, initial={"seen": action.seen(target)}, target=target)
        form.initial["shown"] = actions.shown_values(form)
        return form

    def _act(self, request: HttpRequest, action: AdminAction, form: ActionForm) -> HttpResponse:
        target = form.target
        if form.cleaned_data["seen"] != action.seen(target):
            return self._stale_page(request, action, form, target)
        try:
            outcome = action.run(operator_of_request(request), target, form.cleaned_data)
        except RevisionConflict:
            return self._stale_page(request, action, form, self.get_object(request, str(target.pk)) or target)
        except DomainPermissionDenied as error:
            raise PermissionDenied from error
        except OrbitError as error:
            if action.applies_to(target):
                form.add_domain_error(error)
            else:
                messages.error(request, error_messages.explain(error))  # The page will not show the form.
            return self._action_page(request, action, form)
        clear_attention_cache()
        page = _keeping_list(request, outcome.address or self.address("change", target.pk))
        return self.report(request, action, outcome, self._list_address(request) if outcome.is_deleted else page)

    def report(self, request: HttpRequest, action: AdminAction, outcome: Outcome, back: str) -> HttpResponse:
        """Shows the outcome of an action, and leads to the address `back`."""
        if outcome.secret is not None:
            # A new secret, such as a token, appears only in this response, which browsers do not cache. A redirect
            # would need a message, which Django stores in a cookie or the session.
            file = None if outcome.document is None else _as_download(request, outcome.document)
            return self.render(request, "secret.html", action.title, outcome=outcome, file=file, back=back)
        messages.add_message(
            request, messages.WARNING if outcome.is_warning else messages.SUCCESS, str(outcome.message)
        )
        return redirect(back)

    def _stale_page(self, request: HttpRequest, action: AdminAction, form: ActionForm, current: Any) -> HttpResponse:
        """Shows the form again for the `current` target, and marks the fields that someone else has changed too."""
        messages.warning(request, action.stale_message(form.cleaned_data["seen"], current))
        fresh = self._fresh_form(request, action, current)
        merged = self.build_form(request, action, initial={**fresh.initial, **actions.edits_in(form)}, target=current)
        actions.mark_conflicts(merged, stale=form, current=fresh)
        return self._action_page(request, action, merged)

    def _action_page(self, request: HttpRequest, action: AdminAction, form: ActionForm) -> HttpResponse:
        target = form.target
        context = {
            "target": target,
            "object": target,
            "fits": action.applies_to(target),  # whether the page shows the form
            "back": _keeping_list(request, self.address("change", target.pk)),
            "evidence_template": self.evidence_template or self.panel_template,
            **self.panel(target, operator_of_request(request)),
        }
        return self.render(request, action.template, action.title, action=action, form=form, **context)


class CreateForm(ActionForm):
    """Sets `request` before `prepare()` runs, so that a subclass can offer only the operator's own tenants."""

    def __init__(self, *args: Any, request: HttpRequest, **kwargs: Any) -> None:
        self.request = request
        super().__init__(*args, target=None, **kwargs)


class CreatingAdmin(OrbitModelAdmin):
    create_actions: ClassVar[Sequence[AdminAction]] = ()

    def routes(self) -> list[Any]:
        name = f"{self.opts.app_label}_{self.opts.model_name}_create"
        return [*super().routes(), ("do/<slug:action>/", self.create_view, name)]

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        operator = operator_of_request(request)
        allowed = [action for action in self.create_actions if action.is_allowed_for(operator)]
        buttons = [(action, self.address("create", action.name)) for action in allowed]
        return super().changelist_view(request, {**(extra_context or {}), "create_buttons": buttons})

    def create_view(self, request: HttpRequest, action: str) -> HttpResponse:
        admin_action = next((candidate for candidate in self.create_actions if candidate.name == action), None)
        if admin_action is None:
            raise Http404
        self.authorize(request)
        if not admin_action.is_allowed_for(operator_of_request(request)):
            raise PermissionDenied
        form_class: Any = admin_action.form
        if request.method == "POST":
            form = form_class(request.POST, request=request)
        else:
            # A link can prefill the form, but must not set its idempotency `key` or `seen`.
            initial = {name: value for name, value in request.GET.items() if name not in ("key", "seen")}
            form = form_class(initial=initial, request=request)
        if form.is_valid():
            return self._create(request, admin_action, form)
        return self._create_page(request, admin_action, form)

    def _create(self, request: HttpRequest, action: AdminAction, form: CreateForm) -> HttpResponse:
        try:
            outcome = action.run(operator_of_request(request), None, form.cleaned_data)
        except DomainPermissionDenied as error:
            raise PermissionDenied from error
        except OrbitError as error:
            form.add_domain_error(error)
            return self._create_page(request, action, form)
        return self.report(request, action, outcome, outcome.address or self.address("changelist"))

    def _create_page(self, request: HttpRequest, action: AdminAction, form: CreateForm) -> HttpResponse:
        back = self.address("changelist")
        return self.render(request, action.template, action.title, action=action, form=form, fits=True, back=back)
