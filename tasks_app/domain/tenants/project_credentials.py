"""Sets up the namespace and the credentials of a Django project that runs its own nodes.

The project derives a token from each of its secret keys, so that its processes need no credentials file. Any number of
nodes may run this at once, and with different keys during a deploy.
"""

from collections.abc import Sequence
from typing import Final

from django.db.models import QuerySet

from tasks_app.databases.transactions import Tx
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants import applications
from tasks_app.domain.tenants.applications import NamespaceSettings
from tasks_app.domain.tenants.bootstrap import run_creating
from tasks_app.domain.tenants.credentials import issue_credential, token_digest
from tasks_app.errors import FailedPrecondition
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import Credential, Namespace
from tasks_app.states import Action, Policy

CREDENTIAL_NAME: Final = "manage.py orbit"
ACTIONS: Final = tuple(one for one in Action.values if one.startswith(("tasks:", "queues:", "plans:", "workers:")))
OVERLAP_SECONDS: Final = 3_600  # how long the processes of the previous deploy can still use a key that was removed


def set_up_project(*, application: str, namespace: str, policy: str, tokens: Sequence[str], actor: Actor) -> None:
    """Creates what is missing. `tokens` begins with that of the current key, followed by those of the fallbacks.

    Raises FailedPrecondition if the namespace has another policy, or an operator has withdrawn the current credential.
    """

    def run(tx: Tx) -> None:
        # This locks the application's row, which serializes the nodes.
        application_id, _ = applications.ensure_application(tx, application, actor=actor)
        settings = NamespaceSettings(environment="production", policy=Policy(policy))
        namespace_id = applications.ensure_namespace(tx, application_id, namespace, settings, actor=actor)
        actual = Namespace.objects.get(namespace_id=namespace_id).policy
        if actual != policy:
            advice = 'set OPTIONS["POLICY"] to it, or name a new namespace in NODE["NAMESPACE"]'
            raise FailedPrecondition(f"the namespace {namespace} has the policy {actual}; {advice}")
        listed = [_credential(tx, namespace_id, token, actor) for token in tokens]
        current = listed[0]
        if current.revoked_at is not None or current.rotated_to is not None:
            raise FailedPrecondition(
                f"the project's credential {current.credential_id} was revoked or rotated. "
                'To get a new one, change SECRET_KEY or set a new NODE["SECRET_KEY"]'
            )
        if current.expires_at is not None:  # A deploy that removed this key was rolled back.
            _set_expiry(tx, current, None, actor)
        for outdated in _older_than(current).exclude(pk__in=[one.pk for one in listed]):
            _set_expiry(tx, outdated, tx.now_us + OVERLAP_SECONDS * US_PER_SECOND, actor)

    run_creating(run)


def is_in_use_by_project(credential: Credential) -> bool:
    """Whether a project derives this credential from a key that it still lists. That of a removed key expires."""
    is_rotation = Credential.objects.filter(namespace_id=credential.namespace_id, rotated_to=credential.pk)
    return credential.name == CREDENTIAL_NAME and credential.expires_at is None and not is_rotation.exists()


def _credential(tx: Tx, namespace_id: str, token: str, actor: Actor) -> Credential:
    rows = Credential.objects.filter(token_digest=token_digest(token))
    if not rows.exists():
        issue_credential(
            tx,
            namespace_id=namespace_id,
            actions=ACTIONS,
            queue_ids=None,
            actor=actor,
            name=CREDENTIAL_NAME,
            token=token,
        )
    return rows.get()


def _older_than(current: Credential) -> QuerySet[Credential]:
    """The valid credentials of earlier keys. A node of the previous deploy must not expire those of the next one."""
    derived = Credential.objects.filter(namespace_id=current.namespace_id, name=CREDENTIAL_NAME)
    # A credential that an operator made by rotation has the same name, but belongs to that operator.
    successors = list(derived.exclude(rotated_to=None).values_list("rotated_to", flat=True))
    return derived.filter(created_at__lte=current.created_at, expires_at=None, revoked_at=None).exclude(
        pk__in=successors
    )


def _set_expiry(tx: Tx, credential: Credential, expires_at: int | None, actor: Actor) -> None:
    moment = None if expires_at is None else to_datetime(expires_at)
    Credential.objects.filter(pk=credential.pk).update(expires_at=moment)
    data = {"expires_at": None if moment is None else moment.isoformat()}
    audit.write(
        tx, actor, "credential.set", "credential", credential.pk, namespace_id=credential.namespace_id, data=data
    )
