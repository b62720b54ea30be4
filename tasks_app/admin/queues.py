"""Admin pages of queues and applications: backlog, limits, pause and resume."""

from typing import Any

from django import forms
from django.contrib import admin
from django.db.models import QuerySet
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin import fields, filters, reasons
from tasks_app.admin.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.backlog import BacklogPage, FairnessPage
from tasks_app.admin.overview import charts
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.reports import attention, statistics, throughput
from tasks_app.domain.tasks import wait_reasons
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.instants import US_PER_MS, duration_text
from tasks_app.models import Application, Queue
from tasks_app.states import LEASED, UNFINISHED, Policy

QUEUE_ACTIONS = AdminActions(seen=lambda queue: str(queue.revision))
APPLICATION_ACTIONS = AdminActions()
_NO_LIMIT = _("Empty: no limit. What is held already is not taken away.")


def _limit(label: Any, highest: int, lowest: int = 0, help_text: Any = _NO_LIMIT) -> fields.Integer:
    return fields.Integer(label=label, required=False, min_value=lowest, max_value=highest, help_text=help_text)


class QuotasForm(ActionForm):
    prefilled = ("max_unfinished", "max_running")

    max_unfinished = _limit(_("Most unfinished tasks"), limits.QUOTA_MAX)
    max_running = _limit(_("Most running tasks"), limits.QUOTA_MAX)


class QueueLimitsForm(QuotasForm):
    starts = _limit(_("Starts"), limits.START_RATE_STARTS_MAX, 1, help_text=_("Empty: starts are not limited."))
    per_ms = _limit(_("in so many milliseconds"), limits.START_RATE_PER_MS_MAX, 1, help_text="")
    weight = fields.Integer(
        label=_("Weight"),
        min_value=limits.QUEUE_WEIGHT_MIN,
        max_value=limits.QUEUE_WEIGHT_MAX,
        help_text=_("Share of its turns in a STRICT namespace; 1 in an AGED one."),
    )

    def prepare(self) -> None:
        queue = self.target
        current = {"starts": queue.start_rate_starts, "per_ms": queue.start_rate_per_ms, "weight": queue.weight}
        self.initial = {**current, **self.initial}
        if queue.namespace.policy == Policy.AGED:
            self.fields["weight"].widget = forms.HiddenInput()
        effect = _("%(running)s run and %(unfinished)s are unfinished now.")
        self.fields["max_running"].help_text = effect % {"running": queue.running, "unfinished": queue.unfinished}

    def clean(self) -> None:
        if (self.cleaned_data.get("starts") is None) != (self.cleaned_data.get("per_ms") is None):
            self.add_error("per_ms", _("Starts and milliseconds go together."))


@QUEUE_ACTIONS.add(
    "pause",
    _("Pause"),
    _("Nothing of this queue is started any more. What runs goes on, and the queue still accepts."),
    right=Right.PAUSE_QUEUE,
    fits=lambda queue: not queue.paused,
    is_dangerous=True,
)
def _pause(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    queues.pause(allowed(operator, Right.PAUSE_QUEUE, queue), queue.pk, reason=data["reason"], actor=operator.actor)
    return Outcome(_("The queue is paused."))


@QUEUE_ACTIONS.add(
    "resume",
    _("Resume"),
    _("Tasks of this queue are started again, in their order."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    fits=lambda queue: queue.paused,
)
def _resume(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    queues.resume(allowed(operator, Right.PAUSE_QUEUE, queue), queue.pk, actor=operator.actor)
    return Outcome(_("The queue is resumed."))


@QUEUE_ACTIONS.add(
    "limits",
    _("Set limits"),
    _("The limits hold for the next task that is accepted or started; nothing is taken away."),
    right=Right.SET_QUEUE_LIMITS,
    form=QueueLimitsForm,
)
def _set_limits(operator: Operator, queue: Queue, data: FormData) -> Outcome:
    rate = None if data["starts"] is None else (data["starts"], data["per_ms"])
    changes = {**{name: data[name] for name in QuotasForm.prefilled}, "start_rate": rate, "weight": data["weight"]}
    principal = allowed(operator, Right.SET_QUEUE_LIMITS, queue)
    queues.change(principal, queue.pk, changes, revision=int(data["seen"]), actor=operator.actor)
    return Outcome(_("The limits are in force."))


@APPLICATION_ACTIONS.add(
    "quotas",
    _("Set quotas"),
    _("The quotas hold for all its namespaces together. Nothing that is held is taken away."),
    right=Right.SET_APPLICATION_QUOTAS,
    form=QuotasForm,
    is_global=True,
    seen=lambda application: f"{application.max_unfinished} · {application.max_running}",
)
def _set_quotas(operator: Operator, application: Application, data: FormData) -> Outcome:
    rights.change_quotas(operator, application, {name: data[name] for name in QuotasForm.prefilled})
    return Outcome(_("The quotas are in force."))


def _queues_of(application: Application, *, paused: bool) -> QuerySet[Queue]:
    return Queue.objects.filter(application=application, paused=paused).order_by("queue_id")


@APPLICATION_ACTIONS.add(
    "pause-queues",
    _("Pause all queues"),
    _("Nothing of this application is started any more. What runs goes on, and its queues still accept."),
    right=Right.PAUSE_QUEUE,
    fits=lambda application: _queues_of(application, paused=False).exists(),
    is_dangerous=True,
)
def _pause_all(operator: Operator, application: Application, data: FormData) -> Outcome:
    done = [_pause(operator, queue, data) for queue in _queues_of(application, paused=False)]
    return Outcome(_("%(count)s queues are paused.") % {"count": len(done)})


@APPLICATION_ACTIONS.add(
    "resume-queues",
    _("Resume all queues"),
    _("Tasks of all its queues are started again, also of those that were paused before."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    fits=lambda application: _queues_of(application, paused=True).exists(),
)
def _resume_all(operator: Operator, application: Application, data: FormData) -> Outcome:
    done = [_resume(operator, queue, data) for queue in _queues_of(application, paused=True)]
    return Outcome(_("%(count)s queues are resumed.") % {"count": len(done)})


class FullFilter(filters.OnlyFilter):
    title = _("at its limit")
    parameter_name = "full"
    condition = attention.QUEUE_IS_FULL


@admin.register(Queue)
class QueueAdmin(BacklogPage):
    list_display = ("name", "namespace", "paused", "unfinished", "max_unfinished", "running", "max_running", "weight")
    list_filter = ("paused", FullFilter)
    search_fields = ("=name", "=queue_id")
    panel_template = "orbit/queue.html"
    object_actions = QUEUE_ACTIONS

    def panel(self, target: Queue, operator: Operator) -> dict[str, Any]:
        found = statistics.of_queue(operator_of(target.namespace_id), target.queue_id, states=sorted(UNFINISHED))
        why = None if found.head_task_id is None else wait_reasons.why(found.head_task_id)
        hour = throughput.overview(throughput.PERIODS[0], by="handler", queue_id=target.queue_id)
        leased = sum(found.counts[state] for state in LEASED)
        return {
            "statistics": found,
            "backlog": [
                (priority, count, duration_text(found.oldest_waiting_ms[priority] * US_PER_MS))
                for priority, count in found.backlog.items()
            ],
            "head_why": None if why is None else reasons.sentence(why),
            "share": min(100, round(100 * leased / target.max_running)) if target.max_running else None,
            "charts": charts(hour),
        }


@admin.register(Application)
class ApplicationAdmin(FairnessPage):
    tenant_path = "application_id"
    list_display = ("name", "unfinished", "max_unfinished", "running", "max_running", "created_at")
    search_fields = ("=name", "=application_id")
    object_actions = APPLICATION_ACTIONS
