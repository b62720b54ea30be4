"""The admin pages and actions of queues."""

from functools import partial
from typing import Any, ClassVar, Final

from django import forms
from django.contrib import admin
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.base import CreateForm, CreatingAdmin
from tasks_app.admin.dashboard import getting_started
from tasks_app.admin.dashboard.charts import charts, short_duration
from tasks_app.admin.display import columns
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome, StrOrPromise, operator_of_request
from tasks_app.admin.links import link_to, task_list_address
from tasks_app.admin.lists import filters
from tasks_app.admin.tasks import reasons
from tasks_app.admin.tenants import key_summary, limit_forms
from tasks_app.admin.tenants.backlog import BacklogPage
from tasks_app.admin.tenants.limit_forms import LimitsForm, limits_of, usage_text
from tasks_app.domain import deletion
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.reports import attention, statistics, throughput
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.domain.tenants.queues import QueueSettings
from tasks_app.instants import US_PER_MS, duration_text
from tasks_app.models import Namespace, Queue
from tasks_app.states import UNFINISHED, Policy, RetryPriority

QUEUE_ACTIONS = AdminActions(seen=lambda queue: str(queue.revision), applies_to=lambda queue: queue.deleted_at is None)
CREATE_ACTIONS = AdminActions()

# The settings that only a STRICT namespace allows, with the values that they have everywhere else.
_STRICT_DEFAULTS: Final[dict[str, Any]] = {"weight": 1, "default_priority": None, "retry_priority": RetryPriority.KEEP}
_RETRY_PRIORITIES: Final[dict[str, StrOrPromise]] = {
    RetryPriority.KEEP: _("Unchanged"),
    RetryPriority.LOWER: _("One lower with each retry"),
}
_KEY_RATE_FIELDS: Final = ("key_starts", "key_period", "key_period_unit")


class SettingsForm(LimitsForm):
    submit_label: ClassVar[StrOrPromise | None] = _("Save")
    side_by_side = (*LimitsForm.side_by_side, _KEY_RATE_FIELDS)

    key_max_running = limit_forms.optional_limit(
        _("Concurrency limit per key"), _("How many tasks with the same fairness key can run at the same time.")
    )
    key_starts = limit_forms.starts_field(
        _("Start rate per key"), _("How many tasks of each key can start in each period.")
    )
    key_period = limit_forms.period_field()
    key_period_unit = limit_forms.period_unit_field()
    weight = fields.Integer(
        label=_("Weight"),
        required=False,
        initial=1,
        min_value=limits.QUEUE_WEIGHT_MIN,
        max_value=limits.QUEUE_WEIGHT_MAX,
        help_text=_("From 1 to 100. At equal priority, a queue with twice the weight starts twice as many tasks."),
    )
    default_priority = fields.Integer(
        label=_("Default priority"),
        required=False,
        min_value=limits.STRICT_PRIORITY_MIN,
        max_value=limits.STRICT_PRIORITY_MAX,
        help_text=_("From -9 to 9; higher runs first. Leave empty to use the namespace's default."),
    )
    retry_priority = fields.Select(label=_("Priority of retries"), required=False, choices=_RETRY_PRIORITIES)

    def prepare(self) -> None:
        super().prepare()
        if self.target is None:
            return
        current = {name: getattr(self.target, name) for name in (*_STRICT_DEFAULTS, "key_max_running")}
        key_rate = limit_forms.rate_values(self.target.key_start_rate, _KEY_RATE_FIELDS)
        self.initial = {**current, **key_rate, **self.initial}
        if self.target.namespace.policy == Policy.AGED:
            self._hide_strict_settings()

    def _hide_strict_settings(self) -> None:
        for name in _STRICT_DEFAULTS:
            self.fields[name].widget = forms.HiddenInput()

    def clean(self) -> None:
        super().clean()
        self.cleaned_data["key_start_rate"] = limit_forms.cleaned_rate(self, _KEY_RATE_FIELDS)


class AddQueueForm(CreateForm, SettingsForm):
    submit_label = None
    field_order = ("namespace", "name")
    advanced = (*limit_forms.FIELD_NAMES, "key_max_running", *_KEY_RATE_FIELDS, *_STRICT_DEFAULTS)

    namespace = fields.Select()
    name = fields.Name(
        label=_("Name"), help_text=_("Such as “default” or “mail”. Your code refers to the queue by this name.")
    )

    def prepare(self) -> None:
        super().prepare()
        self.fields["namespace"] = fields.namespace(self.request)
        strict_namespaces = Namespace.objects.filter(policy=Policy.STRICT)
        if not filter_by_tenant(self.request, strict_namespaces, "application_id").exists():
            self._hide_strict_settings()

    def clean(self) -> None:
        super().clean()
        namespace = self.cleaned_data.get("namespace")
        if namespace is not None and namespace.policy == Policy.AGED:
            for name, value in _strict_settings(self.cleaned_data).items():
                if value != _STRICT_DEFAULTS[name]:
                    self.add_error(name, _("This setting requires a namespace with the Strict priority policy."))


def _settings_of(data: FormData) -> dict[str, Any]:
    key_limits = {name: data[name] for name in ("key_max_running", "key_start_rate")}
    return {**limits_of(data), **key_limits, **_strict_settings(data)}


def _strict_settings(data: FormData) -> dict[str, Any]:
    """Returns the entered settings of `_STRICT_DEFAULTS`, with the default for each that was left empty."""
    return {name: default if data.get(name) in (None, "") else data[name] for name, default in _STRICT_DEFAULTS.items()}


@CREATE_ACTIONS.add(
    "add",
    _("Add queue"),
    _("A queue holds tasks until a worker runs them. Each queue has its own limits and can be paused."),
    right=Right.CREATE_QUEUE,
    form=AddQueueForm,
)
def _add(operator: Operator, _target: None, data: FormData) -> Outcome:
    settings = QueueSettings(data["name"], **_settings_of(data))
    queue = rights.add_queue(operator, data["namespace"], settings)
    address = getting_started.next_page(operator, Queue, queue.pk)
    return Outcome(_("The queue “%(name)s” was added.") % {"name": queue.name}, address=address)


@QUEUE_ACTIONS.add(
    "limits",
    _("Edit settings"),
    _("Changes apply immediately. Lowering a limit does not affect tasks that are already accepted or running."),
    right=Right.SET_QUEUE_LIMITS,
    form=SettingsForm,
)
def _edit(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    principal = allowed(operator, Right.SET_QUEUE_LIMITS, queue)
    queues.change(principal, queue.pk, _settings_of(data), revision=int(data["seen"]), actor=operator.actor)
    return Outcome(_("The settings were saved."))


@QUEUE_ACTIONS.add(
    "pause",
    _("Pause"),
    _("Workers stop starting tasks from this queue. Running tasks continue, and the queue still accepts new tasks."),
    right=Right.PAUSE_QUEUE,
    applies_to=lambda queue: not queue.paused and queue.deleted_at is None,
    is_dangerous=True,
)
def pause(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    queues.pause(allowed(operator, Right.PAUSE_QUEUE, queue), queue.pk, reason=data["reason"], actor=operator.actor)
    return Outcome(_("The queue was paused."))


@QUEUE_ACTIONS.add(
    "resume",
    _("Resume"),
    _("Workers start tasks from this queue again."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    applies_to=lambda queue: queue.paused,
)
def resume(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    queues.resume(allowed(operator, Right.PAUSE_QUEUE, queue), queue.pk, actor=operator.actor)
    return Outcome(_("The queue was resumed."))


@QUEUE_ACTIONS.add(
    "lift-hold",
    _("Lift hold"),
    _("The waiting tasks can start again. Snoozed tasks keep their times, and the next snooze can set a new hold."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    applies_to=lambda queue: queue.hold_ends_at is not None,
    seen=limit_forms.seen_hold,
)
def _lift_hold(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    queues.lift_hold(allowed(operator, Right.PAUSE_QUEUE, queue), queue.pk, actor=operator.actor)
    return Outcome(_("The hold was lifted."))


@QUEUE_ACTIONS.add(
    "delete",
    _("Delete"),
    _("The queue stops accepting tasks and loses its settings. Its history stays, and you can add it again."),
    right=Right.DELETE_QUEUE,
    is_dangerous=True,
)
def _delete(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    principal = allowed(operator, Right.DELETE_QUEUE, queue)
    deletion.delete_queue(principal, queue.pk, actor=operator.actor, reason=data["reason"])
    return Outcome(_("The queue was deleted."), is_deleted=True)


class FullFilter(filters.OnlyFilter):
    title = _("concurrency or unfinished task limit reached")
    parameter_name = "full"
    condition = attention.QUEUE_IS_FULL


@admin.register(Queue)
class QueueAdmin(CreatingAdmin, BacklogPage):
    list_display = (
        *("name", "namespace", "status", "due", "longest_wait", "workers"),
        *("running_tasks", "retrying", "unfinished_tasks", "rate"),
    )
    list_filter = ("paused", filters.HeldFilter, FullFilter, filters.DeletedFilter)
    search_fields = ("=name", "=queue_id")
    search_help_text = _("Exact name or ID")
    hidden_fields = ("parts_folded_at", "held_until", "keys_held_until")
    panel_template = "orbit/queue.html"
    evidence_template = "orbit/queue_status.html"
    object_actions = QUEUE_ACTIONS
    create_actions = CREATE_ACTIONS

    class Media:
        css = {"all": ("orbit/queues.css",)}

    def get_list_display(self, request: HttpRequest) -> tuple[str, ...]:
        """Adds a link to the retrying tasks and a button to pause or resume, if the user may use them."""
        retrying = "retrying_link" if request.user.has_perm("tasks_app.view_task") else "retrying"
        names = tuple(retrying if name == "retrying" else name for name in super().get_list_display(request))
        return (*names, "row_action") if operator_of_request(request).may(Right.PAUSE_QUEUE) else names

    def complete(self, rows: list[Any]) -> None:
        waits = statistics.waits_of_queues(rows)
        workers = wait_reasons.workers_per_queue(*{queue.namespace_id for queue in rows})
        for queue in rows:
            queue.waits, queue.worker_count = waits[queue.pk], workers[queue.pk]

    @admin.display(description=_("Status"))
    def status(self, queue: Queue) -> str:
        tone, text = ("warning", _("Paused")) if queue.paused else ("success", _("Active"))
        if queue.hold_ends_at and not queue.paused:
            tone, text = "info", _("On hold")
        if queue.deleted_at is not None:
            tone, text = "neutral", _("Deleted")
        return columns.badge(tone, text)

    @admin.display(description=_("Due"))
    def due(self, queue: Any) -> str:
        # `is_minimum` means that counting stopped early, so more tasks may be due, and may have waited longer.
        return f"{queue.waits.due:,}{'+' if queue.waits.is_minimum else ''}"

    @admin.display(description=_("Longest wait"))
    def longest_wait(self, queue: Any) -> str:
        if queue.waits.longest_wait_us is None:
            return columns.EMPTY
        waited = short_duration(queue.waits.longest_wait_us / US_PER_MS)
        return f"≥ {waited}" if queue.waits.is_minimum else waited

    @admin.display(description=_("Workers"))
    def workers(self, queue: Any) -> str:
        is_stranded = queue.waits.due and not queue.worker_count
        return columns.badge("warning", 0) if is_stranded else f"{queue.worker_count:,}"

    @admin.display(description=_("Retrying"))
    def retrying(self, queue: Any) -> str:
        return statistics.count_text(queue.waits.retrying)

    @admin.display(description=_("Retrying"))
    def retrying_link(self, queue: Any) -> str:
        count = self.retrying(queue)
        if not queue.waits.retrying:
            return count
        return link_to(_retrying_address(queue), count)

    @admin.display(description=_("Running / limit"))
    def running_tasks(self, queue: Queue) -> str:
        return usage_text(queue.running, queue.max_running)

    @admin.display(description=_("Unfinished / limit"))
    def unfinished_tasks(self, queue: Queue) -> str:
        return usage_text(queue.unfinished, queue.max_unfinished)

    @admin.display(description=_("Start rate"))
    def rate(self, queue: Queue) -> str:
        return limit_forms.start_rate_text(queue.start_rate)

    @admin.display(description=_("Action"))
    def row_action(self, queue: Queue) -> str:
        return self.row_button(queue, "pause", "resume")

    def panel(self, target: Queue, operator: Operator) -> dict[str, Any]:
        principal = operator_of(target.namespace_id)
        stats = statistics.of_queue(principal, target.queue_id, states=sorted(UNFINISHED))
        # `head_task_id` is the first ready task in claim order, not the head of a sequence.
        why = None if stats.head_task_id is None else wait_reasons.explain(stats.head_task_id)
        last_hour = throughput.overview(throughput.PERIODS[0], by="handler", queue_id=target.queue_id)
        waited_ms = max(stats.oldest_waiting_ms.values(), default=None)
        return {
            "heading": target.name,
            "statistics": stats,
            "figures": [
                (_("Due"), f"{sum(stats.backlog.values()):,}"),
                (_("Longest wait"), columns.EMPTY if waited_ms is None else short_duration(waited_ms)),
                (_("Workers"), f"{wait_reasons.workers_per_queue(target.namespace_id)[target.pk]:,}"),
                (_("Running"), usage_text(target.running, target.max_running)),
                (_("Retrying"), f"{stats.backing_off:,}"),
                (_("Unfinished"), usage_text(target.unfinished, target.max_unfinished)),
            ],
            "retrying_address": _retrying_address(target),
            "settings": [(_("Status"), self.status(target)), *_setting_rows(target)],
            "backlog": [
                (priority, f"{count:,}", duration_text(stats.oldest_waiting_ms[priority] * US_PER_MS))
                for priority, count in stats.backlog.items()
            ],
            "head_why": None if why is None else reasons.sentence(why),
            # The template calls this, so the pages of actions, which do not show the keys, skip its queries.
            "fairness_keys": partial(key_summary.of_queue, target),
            "charts": charts(last_hour),
        }


def _retrying_address(queue: Queue) -> str:
    return task_list_address(question="retrying", queue__queue_id__exact=queue.pk)


def _setting_rows(queue: Queue) -> list[tuple[StrOrPromise, Any]]:
    rows: list[tuple[StrOrPromise, Any]] = [
        *limit_forms.limit_rows(queue),
        (_("Concurrency limit per key"), limit_forms.limit_text(queue.key_max_running)),
        (_("Start rate per key"), limit_forms.start_rate_text(queue.key_start_rate)),
    ]
    if queue.namespace.policy == Policy.STRICT:
        priority = queue.namespace.default_priority if queue.default_priority is None else queue.default_priority
        rows += [
            (_("Weight"), queue.weight),
            (_("Default priority"), priority),
            (_("Priority of retries"), _RETRY_PRIORITIES[queue.retry_priority]),
        ]
    return rows
