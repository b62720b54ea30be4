"""Makes operators of the users that a trusted Django project vouches for."""

import hashlib
from typing import Final
from urllib.parse import quote

from django.contrib.auth.models import Permission

from tasks_app.contract.logins import Login, LoginRefused, Refusal
from tasks_app.databases.transactions import run_idempotent_transaction
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.models import Application, BulkOperation

NAME_LENGTH_MAX: Final = 150
_ORBIT_APPS: Final = ("tasks_app", "workers_app", "lifecycle_app")
# These concern the whole server, not one application.
_SERVER_MODELS: Final = ("node", "recoveryrun", "operatortenant")
_SERVER_RIGHTS: Final = frozenset({Right.CREATE_TENANTS.value, Right.SET_APPLICATION_QUOTAS.value})


def admit(application_name: str, login: Login) -> Operator:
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
    """A role has the permissions of the group with its name, except those that concern the whole server."""
    granted = Permission.objects.filter(group__name=role, content_type__app_label__in=_ORBIT_APPS).order_by()
    names = granted.exclude(content_type__model__in=_SERVER_MODELS).values_list("content_type__app_label", "codename")
    rights = frozenset(f"{app}.{codename}" for app, codename in names) - _SERVER_RIGHTS
    return Operator(name, rights, application_ids=frozenset({application_id}), project_role=role)


def _name(application_name: str, login: Login) -> str:
    """Returns a name such as `alice (shop/42)`: the user's name, then the application and the user's ID.

    The ending keeps projects from imitating each other's users. The space keeps them from imitating an account on the
    server, whose name cannot contain one.
    """
    # Unprintable characters become escape sequences.
    user_name = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in login.user_name)
    identity = f"{application_name}/{quote(login.user_id, safe='@', errors='surrogatepass')}"
    if len(identity) > NAME_LENGTH_MAX * 2 // 3:  # leaves at least a third of the length for the user's name
        identity = f"{application_name[:32]}…{hashlib.sha256(identity.encode()).hexdigest()[:32]}"
    room = NAME_LENGTH_MAX - len(f" ({identity})")
    if len(user_name) > room:
        user_name = f"{user_name[: room - 1]}…"
    return f"{user_name} ({identity})"
