"""The actions on plans, their list, and the page that shows a plan's next and past runs."""

import json
from typing import Any, Final

from django.contrib import admin
from django.db.models import F
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.base import CreatingAdmin, Route
from tasks_app.admin.display import columns, error_messages
from tasks_app.admin.display.json_viewer import highlighted
from tasks_app.admin.forms.actions import ActionForm, AdminAction, AdminActions, FormData, Outcome
from tasks_app.admin.forms.fields import UniqueKey, exact_duration
from tasks_app.admin.lists import filters
from tasks_app.admin.plans import plan_forms
from tasks_app.admin.plans.plan_schedule import Upcoming, describe, preview
from tasks_app.admin.task_actions.task_forms import new_handler_warning, sentences
from tasks_app.admin.tasks.reasons import suspended_ids
from tasks_app.admin.tasks.task_summary import state_badge
from tasks_app.domain import deletion
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.plans import editing, plans
from tasks_app.domain.plans.definitions import PlanDefinition
from tasks_app.domain.plans.firing import trigger
from tasks_app.domain.plans.schedule import BadSchedule, Schedule
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.ids import is_id
from tasks_app.instants import to_datetime
from tasks_app.models import Plan, PlanFiring, PlanVersion, Task

FIRINGS_SHOWN_MAX: Final = 10
ACTIONS = AdminActions(
    right=Right.OPERATE_PLAN, applies_to=lambda plan: plan.deleted_at is None, seen=lambda plan: str(plan.revision)
)
CREATE_ACTIONS = AdminActions(right=Right.EDIT_PLAN)


@CREATE_ACTIONS.add(
    "add",
    _("Add plan"),
    _("A plan submits a task on a recurring schedule, like a cron job."),
    form=plan_forms.AddPlanForm,
    template="plan_form.html",
)
def _add(operator: Operator, target: None, data: FormData) -> Outcome:
    principal = allowed(operator, Right.EDIT_PLAN, data["queue"])
    definition = plan_forms.definition_of(data)
    warning = new_handler_warning(principal.namespace_id, definition.task)
    plan = plans.create(principal, data["name"], definition, actor=operator.actor).plan
    page = reverse("admin:tasks_app_plan_change", args=[plan.pk])
    return Outcome(sentences(_("The plan was added."), warning), address=page, is_warning=bool(warning))


@ACTIONS.add(
    "edit",
    _("Edit plan"),
    _("Your changes apply to future runs. Tasks that were already submitted do not change."),
    right=Right.EDIT_PLAN,
    form=plan_forms.EditPlanForm,
    # `source` is set if code declares the plan.
    applies_to=lambda plan: plan.source is None and plan.deleted_at is None,
    template="plan_form.html",
)
def _edit(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    principal = allowed(operator, Right.EDIT_PLAN, plan)
    definition = plan_forms.definition_of(data, plans.active_definition(plan))
    warning = new_handler_warning(principal.namespace_id, definition.task)
    edited = editing.edit(principal, plan.plan_id, definition, revision=plan.revision, actor=operator.actor)
    if edited.revision == plan.revision:
        return Outcome(_("The plan was not changed."))
    # `definition_of` drops the unique key if the payload was changed.
    if data["unique_key"] != definition.task.unique_key:
        warning = sentences(warning, UniqueKey.removal_notice)
    saved = _("The plan was saved. Version %(version)s is active.") % {"version": edited.active_version}
    return Outcome(sentences(saved, warning), is_warning=bool(warning))


@ACTIONS.add(
    "trigger",
    _("Run now"),
    _("Submits the plan's task once, even if the plan is paused or an earlier run is unfinished."),
    form=ActionForm,
    seen=lambda plan: str(plan.active_version),
)
def _trigger(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    principal = allowed(operator, Right.OPERATE_PLAN, plan)
    accepted = trigger(principal, plan.plan_id, key=data["key"], actor=operator.actor)
    if accepted.has_joined:
        message = _("No task was created, because task %(task)s has the same unique key and is unfinished.")
        return Outcome(message % {"task": accepted.receipt.task_id}, is_warning=True)
    return Outcome(_("Task %(task)s was submitted.") % {"task": accepted.receipt.task_id})


@ACTIONS.add(
    "pause",
    _("Pause"),
    _("The plan submits no tasks until you resume it. Runs that are due during the pause are never submitted."),
    applies_to=lambda plan: not plan.paused,
    is_dangerous=True,
)
def _pause(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    plans.pause(allowed(operator, Right.OPERATE_PLAN, plan), plan.plan_id, note=data["reason"], actor=operator.actor)
    return Outcome(_("The plan was paused."))


@ACTIONS.add(
    "resume",
    _("Resume"),
    _("The plan continues at its next scheduled time."),
    applies_to=lambda plan: plan.paused and plan.deleted_at is None,
)
def _resume(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    plans.resume(allowed(operator, Right.OPERATE_PLAN, plan), plan.plan_id, note=data["reason"], actor=operator.actor)
    return Outcome(_("The plan was resumed."))


@ACTIONS.add(
    "delete",
    _("Delete"),
    _("The plan never runs again, and its name becomes free. Its history and the tasks that it submitted stay."),
    right=Right.DELETE_PLAN,
    is_dangerous=True,
)
def _delete(operator: Operator, plan: Plan, data: FormData) -> Outcome:
    principal = allowed(operator, Right.DELETE_PLAN, plan)
    deletion.delete_plan(principal, plan.plan_id, actor=operator.actor, reason=data["reason"])
    return Outcome(_("The plan was deleted."), is_deleted=True)


@admin.register(Plan)
class PlanAdmin(CreatingAdmin):
    list_display = ("shown_name", "status", "namespace", "schedule", "next_run", "last_run", "missed_runs")
    list_filter = ("paused", filters.DeletedFilter)
    search_fields = ("=name", "=deleted_name", "=plan_id")
    search_help_text = _("Exact name or ID")
    panel_template = "orbit/plan.html"
    object_actions = ACTIONS
    create_actions = CREATE_ACTIONS

    class Media:
        css = {"all": ("orbit/plans.css",)}

    def build_form(self, request: HttpRequest, action: AdminAction, **arguments: Any) -> ActionForm:
        if action.form is plan_forms.EditPlanForm:
            return plan_forms.EditPlanForm(request=request, **arguments)
        return super().build_form(request, action, **arguments)

    def routes(self) -> list[Route]:
        return [*super().routes(), ("preview/", self.preview_view, "tasks_app_plan_preview")]

    def preview_view(self, request: HttpRequest) -> HttpResponse:
        """Renders the next run times of the schedule in the form, which fetches them as the operator types."""
        self.authorize(request, Right.EDIT_PLAN)
        plan_id = request.GET.get("plan", "")
        plan = self.get_object(request, plan_id) if is_id(plan_id) else None
        return TemplateResponse(request, "orbit/plan_times.html", {"preview": preview(request.GET, plan)})

    def complete(self, rows: list[Any]) -> None:
        """Adds the active version's schedule to the plans of a list's page."""
        active = PlanVersion.objects.filter(plan__in=rows, version=F("plan__active_version"))
        texts = dict(active.values_list("plan_id", "definition"))
        for plan in rows:
            plan.active_schedule = _schedule_of(plans.read_stored(texts[plan.pk]))

    @admin.display(description=_("Name"))
    def shown_name(self, plan: Plan) -> str:
        return plan.shown_name

    @admin.display(description=_("Status"))
    def status(self, plan: Plan) -> str:
        tone, label = ("warning", _("Paused")) if plan.paused else ("success", _("Active"))
        if plan.deleted_at is not None:
            tone, label = "neutral", _("Deleted")
        elif plan.removed:  # Code declared the plan, and no longer does.
            tone, label = "neutral", _("Removed")
        return columns.badge(tone, label)

    @admin.display(description=_("Schedule"))
    def schedule(self, plan: Any) -> str:
        return str(_("Unreadable") if plan.active_schedule is None else capfirst(describe(plan.active_schedule)))

    @admin.display(description=_("Next run"))
    def next_run(self, plan: Plan) -> str:
        return columns.relative_time(plan.next_fire_at)

    @admin.display(description=_("Last run"))
    def last_run(self, plan: Plan) -> str:
        return columns.relative_time(plan.last_fired_at)

    @admin.display(description=_("Missed runs"))
    def missed_runs(self, plan: Plan) -> int:
        return int(plan.missed)

    def panel(self, target: Plan, operator: Operator) -> dict[str, Any]:
        # `operator_of` returns a principal with every right in the namespace. The page has checked the user's own.
        view = plans.get(operator_of(target.namespace_id), target.plan_id)
        definition = None if view.definition is None else plans.read_stored(view.definition)
        schedule = _schedule_of(definition)
        times = [(to_datetime(at), None) for at in view.next_fire_times]
        upcoming = Upcoming(description="", timezone=None, times=times)
        if schedule is not None:
            upcoming = Upcoming.of(schedule, view.next_fire_times)
        firings = list(target.firings.order_by("-fire_time")[: FIRINGS_SHOWN_MAX + 1])
        return {
            "heading": target.shown_name,
            "status": self.status(target),
            "definition": definition,
            "is_schedule_valid": schedule is not None,
            "preview": {"upcoming": upcoming},
            "blocked": view.blocked,  # why the plan cannot fire, such as an unfinished earlier task
            "runs": _runs(firings[:FIRINGS_SHOWN_MAX]),
            "has_older_runs": len(firings) > FIRINGS_SHOWN_MAX,
            **({} if definition is None else _settings(definition, operator)),
        }


def _schedule_of(definition: PlanDefinition | None) -> Schedule | None:
    """Returns None if the definition or its schedule cannot be read."""
    try:
        return None if definition is None else definition.timing().schedule
    except BadSchedule:
        return None


def _settings(definition: PlanDefinition, operator: Operator) -> dict[str, Any]:
    values = plan_forms.values_of(definition)
    labels = {name: field.label for name, field in plan_forms.PlanForm.base_fields.items()}
    names = ("max_attempts", "priority", "resource_key", "fairness_key", "unique_key")
    options = [(labels[name], values[name]) for name in names]
    options.append((_("Sequence"), definition.task.sequence_key))
    options.append((_("Tags"), ", ".join(definition.task.tags) or None))
    durations = [name for name in ("attempt_timeout_ms", "expires_in_ms", "delay_ms") if values[name] is not None]
    options += [(labels[name], exact_duration(values[name])) for name in durations]
    return {
        "queue": values["queue"],
        "overlap": plan_forms.OVERLAP_LABELS.get(definition.overlap, definition.overlap),
        "misfire": plan_forms.MISFIRE_LABELS.get(definition.misfire, definition.misfire),
        "catch_up_limit": definition.catch_up_limit or limits.CATCH_UP_LIMIT_DEFAULT,
        "options": [(label, value) for label, value in options if value is not None],
        "payload": highlighted(definition.task.payload) if operator.may(Right.READ_PAYLOAD) else None,
    }


def _runs(firings: list[PlanFiring]) -> list[tuple[PlanFiring, str | None, str | None]]:
    """Returns each firing with the state badge of its task, and the error if its submission was refused."""
    task_ids = [firing.task_id for firing in firings if firing.task_id]
    badge_columns = ("state", "attempts", "replayed_as", "dismissed_at", "sequence_key", "available_at")
    tasks = list(Task.objects.filter(pk__in=task_ids).only(*badge_columns))
    suspended = suspended_ids(tasks)
    states = {task.pk: state_badge(task, is_suspended=task.pk in suspended) for task in tasks}
    return [(firing, states.get(firing.task_id or ""), _refusal(firing)) for firing in firings]


def _refusal(firing: PlanFiring) -> str | None:
    if firing.error is None:
        return None
    error = json.loads(firing.error)
    return f"{error['code']}: {error_messages.translate(error['message'])}"
