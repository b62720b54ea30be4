"""Admin pages of dead letters, grouped by queue, handler and error code, and of bulk operations.

Everything that a list of tasks shows can be replayed or dismissed at once. The confirmation page freezes the selection
and carries it in its form, signed. Its POST stores a bulk operation and changes no task. The operation's own page runs
it, a second at a time, can stop and resume it, and shows the result for each task.
"""

import time
import uuid
from collections import Counter
from typing import Any, Final

from django import forms
from django.contrib import admin, messages
from django.core import signing
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin import error_messages, fields
from tasks_app.admin.actions import operator_of_request
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.dashboard import forget_needs
from tasks_app.admin.tenants import NOBODYS, application_ids, namespace_ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.operators import bulk
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.reports import attention
from tasks_app.domain.upkeep import retention
from tasks_app.errors import NotFound, OrbitError
from tasks_app.errors import PermissionDenied as RightMissing
from tasks_app.instants import duration_text
from tasks_app.limits import STRICT_PRIORITY_MAX, STRICT_PRIORITY_MIN
from tasks_app.models import BulkOperation, BulkVerb, Task
from tasks_app.states import REPLAYABLE

STEP_SECONDS: Final = 1.0  # one request works this long; the page then sends the next, unless it was stopped
DRAWN_SECONDS_MAX: Final = 3600  # an older confirmation page is rendered again
SALT: Final = "orbit.admin.bulk"
SAMPLES_SHOWN: Final = 5
RESULTS_SHOWN_MAX: Final = 500
_TITLES: Final = {BulkVerb.REPLAY: _("Replay many"), BulkVerb.DISMISS: _("Dismiss many")}


class BulkForm(forms.Form):
    """`drawn` is the selection as it was shown, signed: [user, action, key, [[task id, revision], …]]."""

    drawn = forms.CharField(widget=forms.HiddenInput)
    priority = fields.Integer(
        label=_("Priority"),
        required=False,
        min_value=STRICT_PRIORITY_MIN,
        max_value=STRICT_PRIORITY_MAX,
        help_text=_("Empty: the priority that each had."),
    )
    reason = fields.reason(rows=2)

    def __init__(self, *args: Any, action: BulkVerb, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.action = action
        if action is not BulkVerb.REPLAY:
            del self.fields["priority"]


class DeadLetterPages(OrbitModelAdmin):
    """The part of the tasks' pages that acts on many tasks."""

    actions = ("replay_selected", "dismiss_selected")  # they change nothing: they lead to the confirmation page

    @admin.action(description=_("Replay the selected"), permissions=["replay_many"])
    def replay_selected(self, request: HttpRequest, chosen: QuerySet[Task]) -> HttpResponse:
        return _to_confirmation("replay", chosen)

    @admin.action(description=_("Dismiss the selected"), permissions=["dismiss_many"])
    def dismiss_selected(self, request: HttpRequest, chosen: QuerySet[Task]) -> HttpResponse:
        return _to_confirmation("dismiss", chosen)

    def has_replay_many_permission(self, request: HttpRequest) -> bool:
        return operator_of_request(request).may(Right.REPLAY_MANY)

    def has_dismiss_many_permission(self, request: HttpRequest) -> bool:
        return operator_of_request(request).may(Right.DISMISS_MANY)

    def routes(self) -> list[Route]:
        return [
            ("dead-letters/", self.groups_view, "tasks_app_dead_letters"),
            ("bulk/<slug:action>/", self.confirm_view, "tasks_app_bulk"),
        ]

    def groups_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        now, operator = database_now_us(), operator_of_request(request)
        groups, is_cut = attention.dead_groups(application_ids(request))
        context = {
            "groups": [
                (one, *(duration_text(max(0, now - at)) for at in (one.first_at, one.last_at))) for one in groups
            ],
            "grouped_max": attention.GROUPED_MAX,
            "kept_days": retention.dead_letters_days(),
            "bulk_actions": [
                (action.lower(), _TITLES[action]) for action in BulkVerb if operator.may(bulk.RIGHTS[action])
            ],
        }
        return self.render(request, "dead_letters.html", _("Dead letters"), is_cut=is_cut, **context)

    def confirm_view(self, request: HttpRequest, action: str) -> HttpResponse:
        """GET shows what the query string of a list selects. POST stores that, and goes to the operation."""
        if action.upper() not in BulkVerb.values:
            raise Http404
        chosen, operator = BulkVerb(action.upper()), operator_of_request(request)
        self.authorize(request, bulk.RIGHTS[chosen])
        if request.method != "POST":
            return self._select(request, operator, chosen)
        try:
            *signed_for, key, seen = signing.loads(request.POST.get("drawn", ""), salt=SALT, max_age=DRAWN_SECONDS_MAX)
        except signing.SignatureExpired:
            messages.warning(request, _("The page was too old. This is what there is now; nothing was done."))
            return self._select(request, operator, chosen)
        except signing.BadSignature:
            raise PermissionDenied from None
        if signed_for != [operator.name, chosen.value]:
            raise PermissionDenied
        form = BulkForm(request.POST, action=chosen)
        if form.is_valid():
            reason, priority = form.cleaned_data["reason"], form.cleaned_data.get("priority")
            try:
                bulk_id = bulk.confirm(operator, chosen, dict(seen), key=key, reason=reason, priority=priority)
                return redirect("admin:tasks_app_bulk_operation", bulk_id)
            except OrbitError as error:
                messages.error(request, error_messages.explain(error))
        return self._confirmation(request, form, list(dict(seen)), has_more=False)

    def _select(self, request: HttpRequest, operator: Operator, action: BulkVerb) -> HttpResponse:
        if action is BulkVerb.DISMISS or "attention" in request.GET:
            # The index begins with the namespace.
            fitting = self.listed(request).filter(namespace_id__in=namespace_ids(request), attention="DEAD")
        else:
            fitting = self.listed(request).filter(state__in=sorted(REPLAYABLE), replayed_as__isnull=True)
        rows = list(fitting.order_by("task_id").values_list("task_id", "revision")[: bulk.SELECTED_MAX + 1])
        seen = rows[: bulk.SELECTED_MAX]
        drawn = signing.dumps([operator.name, action.value, str(uuid.uuid4()), seen], salt=SALT, compress=True)
        form = BulkForm(initial={"drawn": drawn}, action=action)
        return self._confirmation(request, form, list(dict(seen)), has_more=rows != seen)

    def _confirmation(self, request: HttpRequest, form: BulkForm, task_ids: list[str], has_more: bool) -> HttpResponse:
        columns = ("application__name", "namespace__name", "queue__name", "handler__handler", "error_code")
        rows = bulk.columns_of(task_ids, *columns)
        kinds = Counter((" / ".join(names), handler, code or "–") for *names, handler, code in rows)
        context = {
            "count": len(task_ids),
            "selected_max": bulk.SELECTED_MAX,
            "samples": task_ids[:SAMPLES_SHOWN],
            "kinds": kinds.most_common(),
            "is_dismissal": form.action is BulkVerb.DISMISS,
        }
        return self.render(request, "select.html", _TITLES[form.action], form=form, has_more=has_more, **context)


def _to_confirmation(action: str, chosen: QuerySet[Task]) -> HttpResponse:
    task_ids = ",".join(chosen.order_by("task_id").values_list("task_id", flat=True))
    return redirect(f"{reverse('admin:tasks_app_bulk', args=[action])}?task_id__in={task_ids}")


@admin.register(BulkOperation)
class BulkOperationAdmin(OrbitModelAdmin):
    tenant_path = NOBODYS  # its tasks may be of several; see `get_queryset`
    list_display = ("created_at", "verb", "actor", "reason", "selected", "done", "refused", "updated_at")
    list_filter = ("verb",)
    search_fields = ("=bulk_id", "=actor")
    unindexed_search = ("=actor",)
    hidden_fields = ("form_key", "selection", "results")
    panel_template = "orbit/bulk_panel.html"

    def get_queryset(self, request: HttpRequest) -> QuerySet[BulkOperation]:
        """An operator who is tied to applications sees only their own operations."""
        rows: QuerySet[BulkOperation] = super().get_queryset(request)
        tied = application_ids(request) is not None
        return rows.filter(actor=operator_of_request(request).name) if tied else rows

    def routes(self) -> list[Route]:
        return [("<str:bulk_id>/run/", self.operation_view, "tasks_app_bulk_operation")]

    def operation_view(self, request: HttpRequest, bulk_id: str) -> HttpResponse:
        """GET shows the progress. POST works for a second first. Both need the right to the operation's action."""
        operator, until = operator_of_request(request), time.monotonic() + STEP_SECONDS
        try:
            if request.method == "POST":
                operation = bulk.run(operator, bulk_id, is_over=lambda: time.monotonic() >= until)
                forget_needs()
            else:
                operation = bulk.get(operator, bulk_id)
        except NotFound:
            raise Http404 from None
        except RightMissing as error:
            raise PermissionDenied from error
        total, tried = operation.selected, operation.done + operation.refused
        # Refusals come first: somebody must look at them.
        results = sorted(bulk.results_of(operation).items(), key=lambda row: row[1] is None or row[1].is_done)
        rows = dict(results[:RESULTS_SHOWN_MAX])
        for task_id, result in rows.items():
            if result is not None and not result.is_done:  # refusals are stored in English
                rows[task_id] = bulk.Result(False, error_messages.in_readers_language(result.text))
        context = {
            "is_dismissal": operation.verb == BulkVerb.DISMISS,
            "total": total,
            "tried": tried,
            "share": round(100 * tried / total),
            "goes_on": request.method == "POST" and tried < total,
            "rows": list(rows.items()),
            "shown_max": RESULTS_SHOWN_MAX,
        }
        return self.render(
            request, "operation.html", _TITLES[BulkVerb(operation.verb)], operation=operation, **context
        )
