"""Admin pages of plans: next and past firings, pause, resume, trigger."""

import json
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from django.contrib import admin
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.cron_words import in_words
from tasks_app.admin.json_viewer import highlighted
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.definitions import stored_definition
from tasks_app.domain.plans.firing import trigger
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.instants import to_datetime
from tasks_app.models import Plan, PlanFiring, PlanVersion

VERSIONS_SHOWN_MAX = 10
FIRINGS_SHOWN_MAX = 20
ACTIONS = AdminActions(right=Right.OPERATE_PLAN)


def _seen(plan: Plan) -> str:
    return str(_("paused") if plan.paused else _("active"))


@ACTIONS.add(
    "pause",
    _("Pause"),
    _("Nothing fires until the plan is resumed. Times that pass meanwhile never count."),
    fits=lambda plan: not plan.paused,
    seen=_seen,
    is_dangerous=True,
)
def _pause(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    plans.pause(allowed(operator, Right.OPERATE_PLAN, plan), plan.plan_id, note=data["reason"], actor=operator.actor)
    return Outcome(_("The plan is paused."))


@ACTIONS.add(
    "resume", _("Resume"), _("The plan fires again from its next time on."), fits=lambda plan: plan.paused, seen=_seen
)
def _resume(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    plans.resume(allowed(operator, Right.OPERATE_PLAN, plan), plan.plan_id, note=data["reason"], actor=operator.actor)
    return Outcome(_("The plan fires again from its next time on."))


@ACTIONS.add(
    "trigger",
    _("Trigger now"),
    _("The active version fires once, now, also beside an unfinished task of it."),
    form=ActionForm,
)
def _trigger(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    principal = allowed(operator, Right.OPERATE_PLAN, plan)
    accepted = trigger(principal, plan.plan_id, key=data["key"], actor=operator.actor)
    return Outcome(_("Fired: task %(task)s.") % {"task": accepted.receipt.task_id})


@admin.register(Plan)
class PlanAdmin(OrbitModelAdmin):
    list_display = ("name", "namespace", "active_version", "paused", "next_fire_at", "last_fired_at", "missed")
    list_filter = ("paused",)
    search_fields = ("=name", "=plan_id")
    panel_template = "orbit/plan.html"
    object_actions = ACTIONS

    def panel(self, target: Plan, operator: Operator) -> dict[str, Any]:
        view = plans.get(operator_of(target.namespace_id), target.plan_id)
        definition = None if view.definition is None else stored_definition(view.definition)
        zone = None if definition is None else _zone(definition.timezone)
        versions = PlanVersion.objects.filter(plan_id=target.plan_id).order_by("-version")[:VERSIONS_SHOWN_MAX]
        firings = PlanFiring.objects.filter(plan_id=target.plan_id).order_by("-fire_time")[:FIRINGS_SHOWN_MAX]
        may_read = operator.may(Right.READ_PAYLOAD)
        return {
            "definition": definition,
            "cron_words": in_words(definition.cron) if definition is not None and definition.cron else None,
            "interval_seconds": definition.interval_ms / 1000 if definition and definition.interval_ms else None,
            "blocked": view.blocked,
            "next_times": [
                (to_datetime(at), None if zone is None else to_datetime(at).astimezone(zone).isoformat(" ", "seconds"))
                for at in view.next_fire_times
            ],
            "firings": [(one, one.error and "{code}: {message}".format_map(json.loads(one.error))) for one in firings],
            "plan_versions": [(one, highlighted(one.definition)) for one in versions] if may_read else [],
        }


def _zone(name: str | None) -> ZoneInfo | None:
    """None also for a zone that this node's files do not know: the page then shows the times in UTC alone."""
    try:
        return ZoneInfo(name) if name else None
    except ZoneInfoNotFoundError:
        return None
