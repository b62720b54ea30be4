"""The admin pages and actions of namespaces."""

from typing import Any, Final

from django.contrib import admin
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.base import CreateForm, CreatingAdmin
from tasks_app.admin.dashboard import getting_started
from tasks_app.admin.display import columns
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.pages import NAMESPACE_ACTIONS
from tasks_app.admin.tenants.limit_forms import limit_text, optional_limit, usage_text
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.tenants.applications import NAMESPACE_LIMITS, NamespaceSettings
from tasks_app.models import Namespace
from tasks_app.states import Policy

QUEUES_SHOWN: Final = 20

CREATE_ACTIONS = AdminActions()

_POLICIES: Final = (
    (Policy.AGED, _("Aged"), _("Priority gives a task a head start, but old tasks always run eventually.")),
    (Policy.STRICT, _("Strict"), _("The highest priority always runs first. Low priorities can wait indefinitely.")),
)


def _resource_limit() -> fields.Integer:
    return fields.Integer(
        label=_("Tasks per resource key"),
        initial=1,
        min_value=1,
        max_value=limits.RESOURCE_LIMIT_MAX,
        help_text=_("How many tasks with the same resource key can run at the same time."),
    )


class AddNamespaceForm(CreateForm):
    advanced = ("default_priority", "resource_limit")

    application = fields.Select()
    name = fields.Name(label=_("Name"), help_text=_("Such as “live” or “staging”."))
    environment = fields.Name(
        label=_("Environment"), initial="production", help_text=_("A label for operators. It has no other effect.")
    )
    policy = fields.Radios(
        label=_("Priority policy"),
        choices=lambda: fields.described(_POLICIES),
        initial=Policy.AGED,
        help_text=_("Changing it later needs downtime. Aged suits most projects."),
    )
    default_priority = fields.Integer(
        label=_("Default priority"),
        required=False,
        min_value=limits.STRICT_PRIORITY_MIN,
        max_value=limits.STRICT_PRIORITY_MAX,
        help_text=_("From -9 to 9, for the Strict policy only. Leave empty for 0."),
    )
    resource_limit = _resource_limit()

    def prepare(self) -> None:
        self.fields["application"] = fields.application(self.request)

    def clean(self) -> None:
        if self.cleaned_data.get("policy") == Policy.AGED and self.cleaned_data.get("default_priority"):
            self.add_error("default_priority", _("This setting requires a namespace with the Strict priority policy."))


class NamespaceLimitsForm(ActionForm):
    submit_label = _("Save")
    prefilled = NAMESPACE_LIMITS

    resource_limit = _resource_limit()
    max_plans = optional_limit(
        _("Plan limit"), _("How many plans can be active at the same time."), highest=limits.NAMESPACE_PLANS_MAX
    )
    weekly_limit = optional_limit(
        _("Weekly usage limit"), _("Per requester, for operation intents. It does not apply to tasks.")
    )


@CREATE_ACTIONS.add(
    "add",
    _("Add namespace"),
    _("A namespace is a separate set of queues, tasks and credentials in an application, such as one environment."),
    right=Right.CREATE_TENANTS,
    form=AddNamespaceForm,
    is_global=True,
)
def _add(operator: Operator, _target: None, data: FormData) -> Outcome:
    settings = NamespaceSettings(
        environment=data["environment"],
        policy=Policy(data["policy"]),
        default_priority=data["default_priority"] or 0,
        resource_limit=data["resource_limit"],
    )
    namespace_id = rights.add_namespace(operator, data["application"].pk, data["name"], settings)
    address = getting_started.next_page(operator, Namespace, namespace_id)
    return Outcome(_("The namespace “%(name)s” was added.") % {"name": data["name"]}, address=address)


def _limits_seen(namespace: Namespace) -> str:
    values = (namespace.resource_limit, namespace.max_plans, namespace.weekly_limit)
    return " · ".join("∞" if value is None else str(value) for value in values)


@NAMESPACE_ACTIONS.add(
    "limits",
    _("Edit settings"),
    _("Changes apply immediately. Lowering a limit does not affect tasks that are already accepted or running."),
    right=Right.SET_APPLICATION_QUOTAS,
    form=NamespaceLimitsForm,
    is_global=True,
    seen=_limits_seen,
)
def _edit(operator: Operator, namespace: Namespace, data: FormData) -> Outcome:
    rights.change_namespace_limits(operator, namespace, {name: data[name] for name in NAMESPACE_LIMITS})
    return Outcome(_("The settings were saved."))


@admin.register(Namespace)
class NamespaceAdmin(CreatingAdmin):
    list_display = ("name", "application", "environment", "policy", "created")
    search_fields = ("=name", "=namespace_id")
    hidden_fields = ("outbox",)  # That field has the address of the project's database.
    search_help_text = _("Exact name or ID")
    panel_template = "orbit/namespace.html"
    object_actions = NAMESPACE_ACTIONS
    create_actions = CREATE_ACTIONS

    created = columns.time_column("created_at", _("Created"))

    def panel(self, target: Namespace, operator: Operator) -> dict[str, Any]:
        settings: list[tuple[Any, Any]] = [
            (_("Environment"), target.environment),
            (_("Priority policy"), target.get_policy_display()),
            (_("Default priority"), target.default_priority),
            (_("Tasks per resource key"), limit_text(target.resource_limit)),
            (_("Plan limit"), limit_text(target.max_plans)),
            (_("Weekly usage limit"), limit_text(target.weekly_limit)),
        ]
        return {
            "heading": target.name,
            "settings": settings,
            "queues": [
                (
                    queue,
                    usage_text(queue.running, queue.max_running),
                    usage_text(queue.unfinished, queue.max_unfinished),
                )
                for queue in target.queues.filter(deleted_at=None).order_by("name")[:QUEUES_SHOWN]
            ],
            "queue_count": target.queues.filter(deleted_at=None).count(),
        }
