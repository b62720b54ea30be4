"""The admin pages and actions of applications."""

import hashlib
from typing import Any, Final

from django.contrib import admin
from django.db.models import QuerySet
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.base import CreateForm, CreatingAdmin
from tasks_app.admin.dashboard import getting_started
from tasks_app.admin.display import columns
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.tenants import limit_forms, queues
from tasks_app.admin.tenants.backlog import FairnessPage
from tasks_app.admin.tenants.limit_forms import LimitsForm, limits_of, usage_text
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.models import Application, Queue

NAMESPACES_SHOWN: Final = 20

ACTIONS = AdminActions()
CREATE_ACTIONS = AdminActions()


class QuotasForm(LimitsForm):
    submit_label = _("Save")


class AddApplicationForm(CreateForm, LimitsForm):
    field_order = ("name",)
    advanced = limit_forms.FIELD_NAMES

    name = fields.Name(label=_("Name"), help_text=_("The name of the project or customer, such as “shop”."))


@CREATE_ACTIONS.add(
    "add",
    _("Add application"),
    _("An application is a tenant: a project or customer with its own tasks, credentials and quotas."),
    right=Right.CREATE_TENANTS,
    form=AddApplicationForm,
    is_global=True,
)
def _add(operator: Operator, _target: None, data: FormData) -> Outcome:
    application_id = rights.add_application(operator, data["name"], limits_of(data))
    address = getting_started.next_page(operator, Application, application_id)
    return Outcome(_("The application “%(name)s” was added.") % {"name": data["name"]}, address=address)


def _quotas_seen(application: Application) -> str:
    # Not translated: the operator may switch the language between opening the form and submitting it.
    rate = None if application.start_rate is None else "{}/{} ms".format(*application.start_rate)
    quotas = (application.max_running, application.max_unfinished, rate)
    return " · ".join("∞" if quota is None else str(quota) for quota in quotas)


@ACTIONS.add(
    "quotas",
    _("Set quotas"),
    _("Quotas apply to all queues of the application together. They do not affect tasks that are already running."),
    right=Right.SET_APPLICATION_QUOTAS,
    form=QuotasForm,
    is_global=True,
    seen=_quotas_seen,
)
def _set_quotas(operator: Operator, application: Application, data: FormData) -> Outcome:
    changed = {name: value for name, value in limits_of(data).items() if value != getattr(application, name)}
    rights.change_quotas(operator, application, changed)
    return Outcome(_("The quotas were saved."))


def _queues_of(application: Application, *, paused: bool) -> QuerySet[Queue]:
    return Queue.objects.filter(application=application, paused=paused, deleted_at=None).order_by("queue_id")


def _queues_seen(application: Application) -> str:
    revisions = Queue.objects.filter(application=application).order_by("queue_id").values_list("queue_id", "revision")
    return hashlib.sha256(repr(list(revisions)).encode()).hexdigest()


@ACTIONS.add(
    "pause-queues",
    _("Pause all queues"),
    _("Workers stop starting this application's tasks. Running tasks continue, and new tasks are still accepted."),
    right=Right.PAUSE_QUEUE,
    applies_to=lambda application: _queues_of(application, paused=False).exists(),
    seen=_queues_seen,
    is_dangerous=True,
)
def _pause_all(operator: Operator, application: Application, data: FormData) -> Outcome:
    outcomes = [queues.pause(operator, queue, data) for queue in _queues_of(application, paused=False)]
    return Outcome(_("Queues paused: %(count)s.") % {"count": len(outcomes)})


@ACTIONS.add(
    "resume-queues",
    _("Resume all queues"),
    _("Resumes every paused queue of this application, including queues that were paused individually."),
    right=Right.PAUSE_QUEUE,
    form=ActionForm,
    applies_to=lambda application: _queues_of(application, paused=True).exists(),
    seen=_queues_seen,
)
def _resume_all(operator: Operator, application: Application, data: FormData) -> Outcome:
    outcomes = [queues.resume(operator, queue, data) for queue in _queues_of(application, paused=True)]
    return Outcome(_("Queues resumed: %(count)s.") % {"count": len(outcomes)})


@admin.register(Application)
class ApplicationAdmin(CreatingAdmin, FairnessPage):
    tenant_path = "application_id"
    list_display = ("name", "running_tasks", "unfinished_tasks", "rate", "created")
    search_fields = ("=name", "=application_id")
    search_help_text = _("Exact name or ID")
    panel_template = "orbit/application.html"
    object_actions = ACTIONS
    create_actions = CREATE_ACTIONS

    created = columns.time_column("created_at", _("Created"))

    @admin.display(description=_("Running / limit"))
    def running_tasks(self, application: Application) -> str:
        return usage_text(application.running, application.max_running)

    @admin.display(description=_("Unfinished / limit"))
    def unfinished_tasks(self, application: Application) -> str:
        return usage_text(application.unfinished, application.max_unfinished)

    @admin.display(description=_("Start rate"))
    def rate(self, application: Application) -> str:
        return limit_forms.start_rate_text(application.start_rate)

    def panel(self, target: Application, operator: Operator) -> dict[str, Any]:
        return {
            "figures": [
                (_("Running"), self.running_tasks(target)),
                (_("Unfinished"), self.unfinished_tasks(target)),
                (_("Paused queues"), f"{_queues_of(target, paused=True).count():,}"),
            ],
            "settings": limit_forms.limit_rows(target),
            "namespaces": list(target.namespaces.order_by("name")[:NAMESPACES_SHOWN]),
            "namespace_count": target.namespaces.count(),
            "may_add": operator.may(Right.CREATE_TENANTS) and operator.application_ids is None,
        }
