"""Defines operators, their permissions, and the operations that only they can perform.

`allowed` checks a permission and returns the principal that domain functions require, so a page cannot omit the check.

Applications, namespaces and queues have unique names, so a form that adds one twice gets AlreadyExists.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final
from urllib.parse import quote

from django.contrib.auth.models import Permission, User
from django.db import IntegrityError

from tasks_app import errors, ids, limits
from tasks_app.contract.logins import Login, LoginRefused, Refusal
from tasks_app.databases.transactions import Tx, run_idempotent_transaction, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.limits import count_parts
from tasks_app.domain.tenants import applications, credentials, queues
from tasks_app.domain.tenants.applications import APPLICATION_QUOTAS, NamespaceSettings
from tasks_app.domain.tenants.bootstrap import run_creating
from tasks_app.domain.tenants.credentials import IssuedCredential, Principal
from tasks_app.domain.tenants.queues import QueueSettings
from tasks_app.models import ActorKind, Application, BulkOperation, Credential, Namespace, OperatorTenant, Queue

NAME_LENGTH_MAX: Final = 150
_ORBIT_APPS: Final = ("tasks_app", "workers_app", "lifecycle_app")
# These concern the whole server, not one application.
_SERVER_MODELS: Final = ("node", "recoveryrun", "operatortenant")


class Right(Enum):
    READ_PAYLOAD = "tasks_app.read_payload"
    SUBMIT_TASK = "tasks_app.submit_task"
    EXPORT_TASKS = "tasks_app.export_tasks"
    CANCEL = "tasks_app.cancel_task"
    CANCEL_MANY = "tasks_app.cancel_tasks"
    RUN_NOW = "tasks_app.run_task_now"
    RUN_NOW_MANY = "tasks_app.run_tasks_now"
    RECONCILE = "tasks_app.reconcile_task"
    REPLAY = "tasks_app.replay_task"
    REPLAY_MANY = "tasks_app.replay_tasks"
    DISMISS = "tasks_app.dismiss_task"
    DISMISS_MANY = "tasks_app.dismiss_tasks"
    CREATE_TENANTS = "tasks_app.create_tenants"
    CREATE_QUEUE = "tasks_app.create_queue"
    DELETE_QUEUE = "tasks_app.delete_queue"
    PAUSE_QUEUE = "tasks_app.pause_queue"
    SET_QUEUE_LIMITS = "tasks_app.set_queue_limits"
    SET_APPLICATION_QUOTAS = "tasks_app.set_application_quotas"
    OPERATE_PLAN = "tasks_app.operate_plan"
    EDIT_PLAN = "tasks_app.edit_plan"
    DELETE_PLAN = "tasks_app.delete_plan"
    MANAGE_CREDENTIALS = "tasks_app.manage_credentials"
    MANAGE_WEBHOOKS = "tasks_app.manage_webhooks"
    EXPORT_AUDIT = "tasks_app.export_audit"


_SERVER_RIGHTS: Final = frozenset({Right.CREATE_TENANTS.value, Right.SET_APPLICATION_QUOTAS.value})


@dataclass(frozen=True, slots=True)
class Operator:
    """A snapshot of an admin user. If they are restricted to some applications, all others appear not to exist."""

    name: str
    rights: frozenset[str]
    request_id: str | None = None
    application_ids: frozenset[str] | None = None  # None for all
    project_role: str | None = None  # only for a project's user

    @property
    def actor(self) -> Actor:
        return Actor(ActorKind.USER, self.name, self.request_id)

    def may(self, right: Enum) -> bool:
        return right.value in self.rights

    def require(self, right: Enum) -> None:
        if not self.may(right):
            details = [{"field": "", "reason": "missing right", "right": right.value}]
            raise errors.PermissionDenied("you do not have permission for this action", details=details)


def allowed(operator: Operator, right: Right, target: Any) -> Principal:
    """Returns a principal for `target`'s namespace. Raises PermissionDenied, and NotFound for another tenant's row."""
    operator.require(right)
    require_own_namespace(operator, target.namespace_id, f"no such {target._meta.model_name}")
    return credentials.operator_of(target.namespace_id)


def require_own_namespace(operator: Operator, namespace_id: str, message: str) -> None:
    tenants = operator.application_ids
    if tenants is not None and not Namespace.objects.filter(pk=namespace_id, application_id__in=tenants).exists():
        raise errors.NotFound(message)


def clean_reason(reason: str) -> str:
    reason = reason.strip()
    errors.require_length("reason", reason, 1, limits.REASON_LENGTH_MAX)
    return reason


def current_operator(name: str) -> Operator:
    """Reads a user's permissions outside a request."""
    user = User.objects.filter(username=name, is_active=True, is_staff=True).first()
    if user is None:
        return Operator(name, frozenset())
    return Operator(name, frozenset(user.get_all_permissions()), application_ids=application_ids_of(user.pk))


def application_ids_of(user_id: int) -> frozenset[str] | None:
    application_ids = frozenset(OperatorTenant.objects.filter(user_id=user_id).values_list("application_id", flat=True))
    return application_ids or None


def restrict_to_applications(user_id: int, user_name: str, application_ids: frozenset[str], *, actor: Actor) -> None:
    """Sets the applications that a user can see. With an empty set, the user sees every tenant."""

    def run(tx: Tx) -> None:
        before, after = sorted(application_ids_of(user_id) or ()), sorted(application_ids)
        if before == after:
            return
        OperatorTenant.objects.filter(user_id=user_id).delete()
        OperatorTenant.objects.bulk_create(OperatorTenant(user_id=user_id, application_id=pk) for pk in after)
        data = {"user": user_name, "before": before, "after": after}
        audit.write(tx, actor, "operator.tie", "operator", str(user_id), data=data)

    run_transaction(run)


def add_application(operator: Operator, name: str, quotas: Mapping[str, Any]) -> str:
    _require_unrestricted(operator, Right.CREATE_TENANTS)
    given_quotas = {quota: value for quota, value in quotas.items() if value is not None}

    def run(tx: Tx) -> str:
        application_id, is_new = applications.ensure_application(tx, name, actor=operator.actor)
        if not is_new:
            raise errors.AlreadyExists.about("name", "is taken", "an application with this name already exists")
        applications.set_application_quotas(tx, application_id, given_quotas, actor=operator.actor)
        return application_id

    return run_creating(run)


def add_namespace(operator: Operator, application_id: str, name: str, settings: NamespaceSettings) -> str:
    _require_unrestricted(operator, Right.CREATE_TENANTS)
    errors.require_range("resource_limit", settings.resource_limit, 1, limits.RESOURCE_LIMIT_MAX)
    applications.require_default_priority(settings.policy, settings.default_priority)

    def run(tx: Tx) -> str:
        # The lock makes a concurrent call with the same name wait, and then find this namespace.
        locked = Application.objects.select_for_update().filter(pk=application_id)
        application = errors.first_or_not_found(locked, "no such application", field="application")
        if application.namespaces.filter(name=name).exists():
            raise errors.AlreadyExists.about("name", "is taken", "a namespace with this name already exists")
        return applications.ensure_namespace(tx, application_id, name, settings, actor=operator.actor)

    return run_creating(run)


def add_queue(operator: Operator, namespace: Namespace, settings: QueueSettings) -> Queue:
    return queues.create(allowed(operator, Right.CREATE_QUEUE, namespace), settings, actor=operator.actor)


def change_namespace_limits(operator: Operator, namespace: Namespace, changes: Mapping[str, int | None]) -> None:
    allowed(operator, Right.SET_APPLICATION_QUOTAS, namespace)
    _require_unrestricted(operator, Right.SET_APPLICATION_QUOTAS)
    applications.set_namespace_limits(namespace.pk, changes, actor=operator.actor)


def _require_unrestricted(operator: Operator, right: Right) -> None:
    """Requires the right, and an operator who is not restricted to some applications.

    A restricted one could otherwise evade a namespace's limits on plans and queues by adding another namespace.
    """
    operator.require(right)
    if operator.application_ids is not None:
        raise errors.PermissionDenied("you do not have permission for this action")


def change_quotas(operator: Operator, seen: Application, quotas: Mapping[str, Any]) -> None:
    """Sets an application's quotas.

    `seen` is the application as the form showed it, and RevisionConflict means that it changed.

    Quotas protect tenants from each other, so an operator who is restricted to applications gets PermissionDenied.
    """
    operator.require(Right.SET_APPLICATION_QUOTAS)
    if operator.application_ids is not None:
        if seen.pk not in operator.application_ids:
            raise errors.NotFound("no such application")
        raise errors.PermissionDenied(
            "an operator who is restricted to specific applications cannot change their quotas"
        )

    def run(tx: Tx) -> None:
        # This locks the application, so its quotas cannot change after the comparison. It also merges the servers'
        # partial counts of tasks, because a limit needs exact ones.
        count_parts.close_application(tx, seen.pk)
        current = Application.objects.get(pk=seen.pk)
        if any(getattr(current, name) != getattr(seen, name) for name in APPLICATION_QUOTAS):
            raise errors.RevisionConflict
        applications.set_application_quotas(tx, seen.pk, quotas, actor=operator.actor)

    run_transaction(run)


def issue(operator: Operator, namespace: Namespace, *, key: str, **options: Any) -> IssuedCredential:
    """Issues a credential with the id `key`, so that a form that is sent twice raises AlreadyExists the second time."""
    allowed(operator, Right.MANAGE_CREDENTIALS, namespace)
    if not ids.is_id(key):
        raise errors.InvalidArgument.field("key", "must be 32 lower-case hex digits")
    options |= {"namespace_id": namespace.pk, "credential_id": key, "actor": operator.actor}
    try:
        return run_transaction(lambda tx: credentials.issue_credential(tx, **options))
    except IntegrityError as error:
        if not Credential.objects.filter(credential_id=key).exists():
            raise
        raise errors.AlreadyExists(
            f"this form already issued credential {key}; if you lost its token, revoke it and issue another"
        ) from error


def rotate(operator: Operator, credential: Credential, **options: Any) -> IssuedCredential:
    allowed(operator, Right.MANAGE_CREDENTIALS, credential)

    def run(tx: Tx) -> IssuedCredential:
        old = Credential.objects.select_for_update().filter(pk=credential.pk).first()
        if old is not None and old.rotated_to is not None:
            raise errors.FailedPrecondition(f"the credential was already replaced by credential {old.rotated_to}")
        return credentials.rotate_credential(tx, credential.pk, actor=operator.actor, **options)

    return run_transaction(run)


def revoke(operator: Operator, credential: Credential, *, reason: str) -> None:
    allowed(operator, Right.MANAGE_CREDENTIALS, credential)
    reason = clean_reason(reason)
    run_transaction(lambda tx: credentials.revoke_credential(tx, credential.pk, actor=operator.actor, reason=reason))


def record_task_export(
    operator: Operator, *, file_format: str, with_payloads: bool, filters: Mapping[str, str]
) -> None:
    """Checks the rights for an export, and writes its audit entry.

    Call this before reading any task, so that an interrupted export is recorded too.
    """
    operator.require(Right.EXPORT_TASKS)
    if with_payloads:
        operator.require(Right.READ_PAYLOAD)
    data = {"format": file_format, "with_payloads": with_payloads, "filters": dict(filters)}

    def run(tx: Tx) -> None:
        audit.write(tx, operator.actor, "tasks.export", "export", ids.new_id(tx.now_us), data=data)

    run_transaction(run)


def admit_project_user(application_name: str, login: Login) -> Operator:
    """Returns the operator for one request, whose `login` the project has vouched for.

    It also updates the role in the user's running bulk operations, because the server learns of a change only here.
    """
    application_id = Application.objects.filter(name=application_name).values_list("pk", flat=True).first()
    if application_id is None:
        raise LoginRefused(Refusal.NO_APPLICATION)
    name, role = _name(application_name, login), login.role.value
    running = BulkOperation.objects.filter(BulkOperation.IS_RUNNING, run_by=name, run_application_id=application_id)
    if outdated := list(running.exclude(run_role=role).values_list("pk", flat=True)):
        run_idempotent_transaction(lambda tx: running.filter(pk__in=outdated).update(run_role=role))
    return project_operator(name, role, application_id)


def project_operator(name: str, role: str, application_id: str) -> Operator:
    """Returns a project's user with the permissions of the group `role`, except those for the whole server."""
    granted = Permission.objects.filter(group__name=role, content_type__app_label__in=_ORBIT_APPS).order_by()
    names = granted.exclude(content_type__model__in=_SERVER_MODELS).values_list("content_type__app_label", "codename")
    rights = frozenset(f"{app}.{codename}" for app, codename in names) - _SERVER_RIGHTS
    return Operator(name, rights, application_ids=frozenset({application_id}), project_role=role)


def _name(application_name: str, login: Login) -> str:
    """Returns a name such as `alice (shop/42)`: the user's name, then the application and the user's ID.

    The ending keeps projects from imitating each other's users. The space keeps them from imitating an account on the
    server, whose name cannot contain one.
    """
    user_name = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in login.user_name)
    identity = f"{application_name}/{quote(login.user_id, safe='@', errors='surrogatepass')}"
    if len(identity) > NAME_LENGTH_MAX * 2 // 3:  # leaves at least a third of the length for the user's name
        identity = f"{application_name[:32]}…{hashlib.sha256(identity.encode()).hexdigest()[:32]}"
    room = NAME_LENGTH_MAX - len(f" ({identity})")
    if len(user_name) > room:
        user_name = f"{user_name[: room - 1]}…"
    return f"{user_name} ({identity})"
