"""Creates an application, a namespace and queues if they do not exist, and issues a credential.

Existing objects are left unchanged. If one has different values than requested, the whole call fails, so that nobody
relies on a limit or policy that is not in effect.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from django.contrib.auth import get_user_model
from django.contrib.auth.password_validation import validate_password
from django.core.exceptions import ValidationError
from django.db import IntegrityError

from tasks_app.databases.transactions import Tx, run_transaction, violated
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants import applications, queues
from tasks_app.domain.tenants.applications import NamespaceSettings, limit_text
from tasks_app.domain.tenants.credentials import issue_for_file
from tasks_app.domain.tenants.queues import QueueSettings
from tasks_app.errors import FailedPrecondition, InvalidArgument, require_range
from tasks_app.limits import RESOURCE_LIMIT_MAX
from tasks_app.models import Application, Namespace
from tasks_app.states import Policy

_TRIES_MAX: Final = 5
_NAME_CONSTRAINTS: Final = ("application_name_unique", "namespace_name_unique", "queue_name_unique", "username")


@dataclass(frozen=True, slots=True)
class Superuser:
    name: str
    password: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class BootstrapRequest:
    """An omitted quota or setting is the default for a new row, and any value for an existing one."""

    application: str
    application_quotas: Mapping[str, Any]
    namespace: str
    namespace_settings: Mapping[str, Any]
    queues: Sequence[str]
    actions: Sequence[str]
    queue_scope: Sequence[str] | None  # None: every queue
    expires_in_seconds: int | None
    superuser: Superuser | None


def bootstrap(request: BootstrapRequest, *, actor: Actor) -> dict[str, Any]:
    def run(tx: Tx) -> dict[str, Any]:
        application_id, is_new = applications.ensure_application(tx, request.application, actor=actor)
        if is_new:
            applications.set_application_quotas(tx, application_id, request.application_quotas, actor=actor)
        application = Application.objects.get(application_id=application_id)
        namespace = _ensure_namespace(tx, request, application_id, actor)
        differences = _differences("application", application, request.application_quotas)
        differences += _differences("namespace", namespace, request.namespace_settings)
        if request.superuser is not None and (difference := _ensure_superuser(tx, request.superuser, actor)):
            differences.append(f"superuser {request.superuser.name} is {difference}")
        if differences:
            advice = "To change a limit or the policy, use orbit_application set, orbit_namespace set or set-policy"
            raise FailedPrecondition(f"already exists with different values: {'; '.join(differences)}. {advice}")
        existing = applications.queues_by_name(namespace.namespace_id)
        for name in dict.fromkeys(request.queues):
            if name not in existing:
                queues.create_in(tx, namespace.namespace_id, QueueSettings(name), actor=actor)
        return issue_for_file(
            tx, namespace, request.actions, request.queue_scope, request.expires_in_seconds, actor=actor
        )

    return run_creating(run)


def run_creating[T](run: Callable[[Tx], T]) -> T:
    """Runs a transaction that creates missing rows, and repeats it if another process creates one of them first."""
    for _ in range(_TRIES_MAX - 1):
        try:
            return run_transaction(run)
        except IntegrityError as error:
            if not violated(error, *_NAME_CONSTRAINTS):
                raise
    return run_transaction(run)


def _ensure_namespace(tx: Tx, request: BootstrapRequest, application_id: str, actor: Actor) -> Namespace:
    given = request.namespace_settings
    require_range("resource_limit", given.get("resource_limit"), 1, RESOURCE_LIMIT_MAX)
    existing = Namespace.objects.filter(application_id=application_id, name=request.namespace).first()
    policy = Policy(given.get("policy", Policy.AGED if existing is None else existing.policy))
    applications.require_default_priority(policy, given.get("default_priority"))
    settings = NamespaceSettings(**{**given, "policy": policy})
    namespace_id = applications.ensure_namespace(tx, application_id, request.namespace, settings, actor=actor)
    return Namespace.objects.get(namespace_id=namespace_id)


def _ensure_superuser(tx: Tx, wanted: Superuser, actor: Actor) -> str | None:
    """Returns how an existing user differs from the wanted one."""
    users = get_user_model()._default_manager
    user = users.filter(username=wanted.name).first()
    if user is None:
        user = users.model(username=wanted.name, is_staff=True, is_superuser=True)
        try:
            validate_password(wanted.password, user)
        except ValidationError as error:
            raise InvalidArgument.field("superuser password", " ".join(error.messages)) from None
        user.set_password(wanted.password)
        user.save()
        audit.write(tx, actor, "user.create", "user", wanted.name, data={"superuser": True})
    elif not (user.is_superuser and user.is_staff and user.is_active):
        return "an existing user who is not a superuser"
    elif not user.check_password(wanted.password):
        return "an existing user with a different password"
    return None


def _differences(kind: str, row: Application | Namespace, wanted: Mapping[str, Any]) -> list[str]:
    return [
        f"{kind} {name} is {limit_text(getattr(row, name))}, not {limit_text(value)}"
        for name, value in wanted.items()
        if getattr(row, name) != value
    ]
