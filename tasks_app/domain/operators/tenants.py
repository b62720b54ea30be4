"""Lets an operator add applications, namespaces and queues, and change the limits of a namespace.

Names are unique, so a form that is submitted twice creates one object: the second call raises AlreadyExists.
"""

from collections.abc import Mapping
from typing import Any

from tasks_app import limits
from tasks_app.databases.transactions import Tx
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.tenants import applications, queues
from tasks_app.domain.tenants.applications import NamespaceSettings
from tasks_app.domain.tenants.bootstrap import run_creating
from tasks_app.domain.tenants.queues import QueueSettings
from tasks_app.errors import AlreadyExists, PermissionDenied, first_or_not_found, require_range
from tasks_app.models import Application, Namespace, Queue


def add_application(operator: Operator, name: str, quotas: Mapping[str, Any]) -> str:
    _require_unrestricted(operator, Right.CREATE_TENANTS)
    given_quotas = {quota: value for quota, value in quotas.items() if value is not None}

    def run(tx: Tx) -> str:
        application_id, is_new = applications.ensure_application(tx, name, actor=operator.actor)
        if not is_new:
            raise AlreadyExists.about("name", "is taken", "an application with this name already exists")
        applications.set_application_quotas(tx, application_id, given_quotas, actor=operator.actor)
        return application_id

    return run_creating(run)


def add_namespace(operator: Operator, application_id: str, name: str, settings: NamespaceSettings) -> str:
    _require_unrestricted(operator, Right.CREATE_TENANTS)
    require_range("resource_limit", settings.resource_limit, 1, limits.RESOURCE_LIMIT_MAX)
    applications.require_default_priority(settings.policy, settings.default_priority)

    def run(tx: Tx) -> str:
        # The lock makes a concurrent call with the same name wait, and then find this namespace.
        locked = Application.objects.select_for_update().filter(pk=application_id)
        application = first_or_not_found(locked, "no such application", field="application")
        if application.namespaces.filter(name=name).exists():
            raise AlreadyExists.about("name", "is taken", "a namespace with this name already exists")
        return applications.ensure_namespace(tx, application_id, name, settings, actor=operator.actor)

    return run_creating(run)


def add_queue(operator: Operator, namespace: Namespace, settings: QueueSettings) -> Queue:
    return queues.create(allowed(operator, Right.CREATE_QUEUE, namespace), settings, actor=operator.actor)


def change_namespace_limits(operator: Operator, namespace: Namespace, changes: Mapping[str, int | None]) -> None:
    allowed(operator, Right.SET_APPLICATION_QUOTAS, namespace)
    _require_unrestricted(operator, Right.SET_APPLICATION_QUOTAS)
    applications.set_namespace_limits(namespace.pk, changes, actor=operator.actor)


def _require_unrestricted(operator: Operator, right: Right) -> None:
    """The limits on plans and queues apply per namespace, so a tenant could evade them by adding namespaces."""
    operator.require(right)
    if operator.application_ids is not None:
        raise PermissionDenied("you do not have permission for this action")
