"""The admin pages and actions of fairness keys.

A key needs no declaration. It has a row only while it has its own settings, a hold, or starts that count against a
start rate.
"""

from collections.abc import Callable
from typing import Any

from django.contrib import admin, messages
from django.db.models import Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import columns, key_links
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome, StrOrPromise
from tasks_app.admin.lists import filters
from tasks_app.admin.lists.paging import mark_indexed
from tasks_app.admin.tasks.task_filters import OwnerFilter
from tasks_app.admin.tenants import key_summary, limit_forms
from tasks_app.admin.tenants.limit_forms import limit_text, start_rate_text
from tasks_app.databases.index_hints import using_index
from tasks_app.domain import audit
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.tenants import queues
from tasks_app.ids import is_id
from tasks_app.instants import process_now_us
from tasks_app.models import FairnessKey, Queue, Task
from tasks_app.states import UNFINISHED

KEY_ACTIONS = AdminActions(applies_to=lambda key: key.queue.deleted_at is None)


class PausedFilter(filters.OnlyFilter):
    title = _("Paused")
    parameter_name = "is_paused"
    condition = Q(paused=True)

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        # Without this mark, each page scans only a limited part of the table, and could miss a paused key.
        mark_indexed(request)
        return super().queryset(request, queryset)


@admin.register(FairnessKey)
class FairnessKeyAdmin(OrbitModelAdmin):
    # A key has a page even without a row, so its `pk` is overwritten with an `object_id` of its queue and name.

    tenant_path = "queue__namespace_id"
    list_display = ("name", "shown_queue", "status", "weight", "concurrency_limit", "rate")
    list_select_related = ("queue__namespace__application",)
    list_filter = (PausedFilter, filters.HeldFilter, ("queue", OwnerFilter))
    list_filter_submit = True
    list_before_template = "orbit/fairness_key_list.html"
    search_fields = ("=fairness_key",)
    search_help_text = _("Exact fairness key")
    panel_template = "orbit/fairness_key.html"
    object_actions = KEY_ACTIONS

    def has_view_permission(self, request: HttpRequest, obj: FairnessKey | None = None) -> bool:
        return bool(self.admin_site.get_model_admin(Queue).has_view_permission(request))

    @admin.display(description=_("queue"))
    def shown_queue(self, key: Any) -> str:
        # The list sets `shows_namespace` on each row if it can show more than one namespace.
        return str(key.queue if key.shows_namespace else key.queue.name)

    def routes(self) -> list[Route]:
        return [
            *super().routes(),
            ("find/<str:queue_id>/", self.find_view, "tasks_app_fairnesskey_find"),
            ("busiest/<str:queue_id>/", self.busiest_view, "tasks_app_fairnesskey_busiest"),
            ("counts/<str:object_id>/", self.counts_view, "tasks_app_fairnesskey_counts"),
        ]

    def find_view(self, request: HttpRequest, queue_id: str) -> HttpResponse:
        self.authorize(request)
        if _own_queue(request, queue_id) is None:
            raise Http404
        name = request.GET.get("fairness_key", "").strip()
        if not key_links.is_valid(name):
            messages.error(request, key_links.invalid_key_message())
            return redirect("admin:tasks_app_queue_change", queue_id)
        return redirect(key_links.page(queue_id, name))

    def busiest_view(self, request: HttpRequest, queue_id: str) -> HttpResponse:
        """Shows the counts that a queue's page leaves out if they take long. `counts_view` does so for one key."""
        self.authorize(request)
        if (queue := _own_queue(request, queue_id)) is None:
            raise Http404
        context = {
            "target": queue,
            "part": "orbit/queue_keys.html",
            "summary": key_summary.of_queue(queue, may_wait=True),
            "back": reverse("admin:tasks_app_queue_change", args=[queue.pk]),
        }
        return self.render(request, "counts.html", _("Busiest fairness keys"), **context)

    def counts_view(self, request: HttpRequest, object_id: str) -> HttpResponse:
        self.authorize(request)
        if (key := self.get_object(request, object_id)) is None:
            raise Http404
        context = {
            "target": key,
            "part": "orbit/key_figures.html",
            "figures": _figures(key_summary.of_key(key.queue, key.fairness_key, may_wait=True)),
            "back": key_links.page(key.queue_id, key.fairness_key),
        }
        return self.render(request, "counts.html", _("Fairness key"), **context)

    def get_queryset(self, request: HttpRequest) -> QuerySet[FairnessKey]:
        return super().get_queryset(request).filter(key_summary.HAS_SETTINGS | Q(held_until__gt=process_now_us()))

    def indexed_conditions(self, request: HttpRequest, term: str) -> list[Q]:
        """Returns the search's condition. It names every queue, because the index of keys starts with the queue."""
        return [Q(queue_id__in=list(Queue.objects.values_list("pk", flat=True)), fairness_key=term)]

    def complete(self, rows: list[Any]) -> None:
        """Gives each row of the list the `pk` that links to its page."""
        for key in rows:
            key.pk = key_links.object_id(key.queue_id, key.fairness_key)

    name = columns.text_column("fairness_key", _("Fairness key"))

    @admin.display(description=_("Status"))
    def status(self, key: FairnessKey) -> str:
        if key.hold_ends_at and not key.paused:
            return columns.badge("info", _("On hold"))
        return columns.badge("warning", _("Paused")) if key.paused else columns.badge("success", _("Active"))

    @admin.display(description=_("Concurrency limit"))
    def concurrency_limit(self, key: FairnessKey) -> str:
        return str(_("Queue default")) if key.max_running is None else limit_text(key.max_running)

    @admin.display(description=_("Start rate"))
    def rate(self, key: FairnessKey) -> str:
        return str(_("Queue default")) if key.start_rate is None else start_rate_text(key.start_rate)

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> FairnessKey | None:
        """For a key without a row, returns an unsaved one with the defaults."""
        if (parsed := key_links.parse_object_id(object_id)) is None:
            return None
        queue_id, name = parsed
        if (queue := _own_queue(request, queue_id)) is None:
            return None
        key = FairnessKey.objects.filter(queue=queue, fairness_key=name).first() or FairnessKey(fairness_key=name)
        key.queue, key.pk = queue, key_links.object_id(queue_id, name)
        return key

    def get_fields(self, request: HttpRequest, obj: Any = None) -> list[str]:
        return []

    def get_fieldsets(self, request: HttpRequest, obj: Any = None) -> Any:
        return []

    def panel(self, target: FairnessKey, operator: Operator) -> dict[str, Any]:
        queue, name = target.queue, target.fairness_key
        row = key_summary.of_key(queue, name)
        unfinished = Task.objects.filter(queue_id=queue.pk, state__in=sorted(UNFINISHED), fairness_key=name)
        may_cancel = operator.may(Right.CANCEL_MANY) and using_index(unfinished, "task_of_fairness_key").exists()
        return {
            "figures": _figures(row),
            "pause_reason": queues.key_pause_reason(queue.pk, name) if target.paused else None,
            "settings": [
                (_("Status"), key_summary.status_of(queue, name) if row is None else row.status),
                (_("Weight"), target.weight),
                (_("Concurrency limit"), _own_or_default(limit_text, target.max_running, queue.key_max_running)),
                (_("Start rate"), _own_or_default(start_rate_text, target.start_rate, queue.key_start_rate)),
            ],
            "tasks_address": key_links.tasks(queue.pk, name),
            "cancel_address": may_cancel and key_links.cancellation(queue.pk, name),
        }


def _figures(row: key_summary.KeyRow | None) -> list[tuple[StrOrPromise, str]]:
    if row is None:
        return []
    return [(_("Running"), row.running), (_("Waiting to start"), row.ready), (_("Longest wait"), row.wait)]


def _own_queue(request: HttpRequest, queue_id: str) -> Queue | None:
    queues = filter_by_tenant(request, Queue.objects.select_related("namespace__application"), "application_id")
    return queues.filter(pk=queue_id).first() if is_id(queue_id) else None


def _own_or_default(text_of: Callable[[Any], str], own: object, default: object) -> str:
    return _("%(value)s (queue default)") % {"value": text_of(default)} if own is None else text_of(own)


class KeySettingsForm(ActionForm):
    prefilled = ("weight", "max_running")
    side_by_side = (limit_forms.RATE_FIELDS,)
    submit_label = _("Save")

    weight = fields.Integer(
        label=_("Weight"),
        min_value=limits.KEY_WEIGHT_MIN,
        max_value=limits.KEY_WEIGHT_MAX,
        help_text=_("From 1 to 100. When keys compete, a key with twice the weight gets twice as many worker slots."),
    )
    max_running = limit_forms.optional_limit(
        _("Concurrency limit"), _("How many tasks with this key can run at the same time.")
    )
    starts = limit_forms.starts_field(
        _("Start rate (tasks)"), _("How many tasks with this key can start in each period.")
    )
    period = limit_forms.period_field()
    period_unit = limit_forms.period_unit_field()

    def prepare(self) -> None:
        self.initial = {**limit_forms.rate_values(self.target.start_rate), **self.initial}
        for name in ("max_running", "starts"):
            self.fields[name].widget.attrs["placeholder"] = _("Queue default")

    def clean(self) -> None:
        self.cleaned_data["start_rate"] = limit_forms.cleaned_rate(self)


def _seen_limits(key: FairnessKey) -> str:
    # A key has no revision, so its settings are compared.
    rate = None if key.start_rate is None else "{} / {} ms".format(*key.start_rate)
    return " · ".join("–" if value is None else str(value) for value in (key.weight, key.max_running, rate))


@KEY_ACTIONS.add(
    "limits",
    _("Edit settings"),
    _("Changes apply immediately, also to queued tasks. Leave a limit empty to use the queue default."),
    right=Right.SET_QUEUE_LIMITS,
    form=KeySettingsForm,
    seen=_seen_limits,
)
def _edit(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    changes = {name: data[name] for name in ("weight", "max_running", "start_rate")}
    _amend(operator, Right.SET_QUEUE_LIMITS, key, changes)
    return Outcome(_("The settings were saved."))


def _last_decision(key: FairnessKey, action: str) -> str:
    # A change of settings through the API can also pause or resume the key.
    return audit.latest_id(queues.key_history(key.queue_id, key.fairness_key, action, "queue.change_key"))


@KEY_ACTIONS.add(
    "pause",
    _("Pause"),
    _("Workers stop starting tasks with this key. Running tasks continue, and the queue still accepts new tasks."),
    right=Right.PAUSE_QUEUE,
    applies_to=lambda key: not key.paused and key.queue.deleted_at is None,
    seen=lambda key: _last_decision(key, "queue.resume_key"),
    is_dangerous=True,
)
def _pause(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    _amend(operator, Right.PAUSE_QUEUE, key, {"paused": True}, reason=data["reason"])
    return Outcome(_("The key was paused."))


@KEY_ACTIONS.add(
    "resume",
    _("Resume"),
    _("Workers start tasks with this key again."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    applies_to=lambda key: key.paused,
    seen=lambda key: _last_decision(key, "queue.pause_key"),
)
def _resume(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    _amend(operator, Right.PAUSE_QUEUE, key, {"paused": False})
    return Outcome(_("The key was resumed."))


@KEY_ACTIONS.add(
    "lift-hold",
    _("Lift hold"),
    _("The waiting tasks can start again. Snoozed tasks keep their times, and the next snooze can set a new hold."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    applies_to=lambda key: key.hold_ends_at is not None,
    seen=limit_forms.seen_hold,
)
def _lift_hold(operator: Operator, key: FairnessKey, data: FormData) -> Outcome:
    principal = allowed(operator, Right.PAUSE_QUEUE, key.queue)
    queues.lift_hold(principal, key.queue_id, key.fairness_key, actor=operator.actor)
    return Outcome(_("The hold was lifted."))


def _amend(
    operator: Operator, right: Right, key: FairnessKey, changes: dict[str, Any], reason: str | None = None
) -> None:
    principal = allowed(operator, right, key.queue)
    queues.amend_key(principal, key.queue_id, key.fairness_key, changes, actor=operator.actor, reason=reason)
