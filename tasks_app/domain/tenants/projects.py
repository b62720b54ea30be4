"""Sets up the namespace and credentials of a Django project that runs its own servers, and ties them to its outbox.

The project derives a token from each of its secret keys, so that its processes need no credentials file. Any number of
nodes may store those credentials at once, and with different keys during a deploy.

A removed key must stop working. But a node cannot tell whether a key that it lacks is from the previous deploy or the
next, so it only lets the credential expire after `OVERLAP_SECONDS`. Meanwhile, each running node's `renewal` removes
the expiry of its own keys. A key therefore stays valid for as long as some node has it.

Without the tie to one outbox, two environments that reach the same Orbit database would run each other's tasks on their
own tables. `Namespace.outbox` stores the *fingerprint* of the outbox's database, which says where that database lives.
"""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tasks_app.contract.fingerprints import Fingerprint
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants import applications
from tasks_app.domain.tenants.applications import NamespaceSettings
from tasks_app.domain.tenants.bootstrap import run_creating
from tasks_app.domain.tenants.credentials import (
    DERIVED_NAME,
    derived_credentials,
    is_derived,
    issue_credential,
    token_digest,
)
from tasks_app.errors import FailedPrecondition
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import Application, Credential, Namespace
from tasks_app.runtime.periodic import Loop
from tasks_app.states import Action, Policy

ACTIONS: Final = tuple(
    action for action in Action.values if action.startswith(("tasks:", "queues:", "plans:", "workers:"))
)
OVERLAP_SECONDS: Final = 3_600
RENEWAL_SECONDS: Final = 300

RELEASED: Final = ""  # in `Namespace.outbox`: the next project that starts a server gets the namespace


def set_up_project(
    *,
    application: str,
    namespace: str,
    policy: str,
    tokens: Sequence[str],
    actor: Actor,
    outbox: ProjectOutbox | None = None,
) -> None:
    """Creates the application, the namespace and a credential for each token, unless they exist.

    `tokens[0]` is the token of the current secret key, and the rest are those of the fallback keys.

    Raises FailedPrecondition if the namespace has another policy or outbox, or if the current key's credential was
    revoked or rotated.
    """

    def run(tx: Tx) -> None:
        # This locks the application's row, which serializes the nodes.
        application_id, _ = applications.ensure_application(tx, application, actor=actor)
        settings = NamespaceSettings(environment="production", policy=Policy(policy))
        namespace_id = applications.ensure_namespace(tx, application_id, namespace, settings, actor=actor)
        if objections := objections_to_project(application, namespace, policy, tokens, outbox):
            raise FailedPrecondition("\n".join(objections))
        if outbox is not None:
            Namespace.objects.filter(namespace_id=namespace_id).update(outbox=outbox.fingerprint)
        for token in tokens:
            _ensure_credential(tx, namespace_id, token, actor)
        _keep_only(tx, namespace_id, tokens, actor)

    run_creating(run)


def objections_to_project(
    application: str, namespace: str, policy: str, tokens: Sequence[str], outbox: ProjectOutbox | None
) -> list[str]:
    """Returns a message for each reason why the project must not use the namespace."""
    objections = []
    if outbox is not None and (objection := objection_to_outbox(application, namespace, outbox, tokens)):
        objections.append(objection)
    row = Namespace.objects.filter(application__name=application, name=namespace).first()
    if row is not None and row.policy != policy:
        command = f"manage.py orbit_server orbit_namespace set-policy {shlex.join([application, namespace, policy])}"
        advice = f'set OPTIONS["POLICY"] to it, or stop all workers and run `{command}`'
        objections.append(f"the namespace {namespace} has the policy {row.policy}; {advice}")
    current = Credential.objects.filter(token_digest=token_digest(tokens[0])).first()
    if current is not None and (current.revoked_at is not None or current.rotated_to is not None):
        objections.append(
            f"the project's credential {current.credential_id} was revoked or rotated. "
            'To get a new one, change SECRET_KEY or set a new NODE["SECRET_KEY"]'
        )
    return objections


def renewal(tokens: Sequence[str], *, actor: Actor) -> Loop:
    """Returns the loop that keeps these tokens from expiring. A server must run it after `set_up_project`."""

    def run(tx: Tx) -> None:
        namespace = Credential.objects.get(token_digest=token_digest(tokens[0])).namespace
        # The lock serializes the nodes, as in `set_up_project`.
        Application.objects.select_for_update().get(pk=namespace.application_id)
        _keep_only(tx, namespace.pk, tokens, actor)

    return Loop("project credentials", RENEWAL_SECONDS, lambda: run_transaction(run))


def is_in_use_by_project(credential: Credential) -> bool:
    """Whether a project still has the key of this derived credential. That of a removed key has an expiry time."""
    return credential.expires_at is None and is_derived(credential)


def _ensure_credential(tx: Tx, namespace_id: str, token: str, actor: Actor) -> None:
    if not Credential.objects.filter(token_digest=token_digest(token)).exists():
        issue_credential(
            tx,
            namespace_id=namespace_id,
            actions=ACTIONS,
            queue_ids=None,
            actor=actor,
            name=DERIVED_NAME,
            token=token,
        )


def _keep_only(tx: Tx, namespace_id: str, tokens: Sequence[str], actor: Actor) -> None:
    """Makes the credentials of `tokens` permanent, and lets other derived ones expire. Needs the application's lock."""
    digests = [token_digest(token) for token in tokens]
    derived = derived_credentials(namespace_id).filter(revoked_at=None, rotated_to=None)
    for of_own_key in derived.filter(token_digest__in=digests).exclude(expires_at=None):
        _set_expiry(tx, of_own_key, None, actor)
    for of_other_key in derived.filter(expires_at=None).exclude(token_digest__in=digests):
        _set_expiry(tx, of_other_key, tx.now_us + OVERLAP_SECONDS * US_PER_SECOND, actor)


def _set_expiry(tx: Tx, credential: Credential, expires_at: int | None, actor: Actor) -> None:
    moment = None if expires_at is None else to_datetime(expires_at)
    Credential.objects.filter(pk=credential.pk).update(expires_at=moment)
    data = {"expires_at": None if moment is None else moment.isoformat()}
    audit.write(
        tx, actor, "credential.set", "credential", credential.pk, namespace_id=credential.namespace_id, data=data
    )


@dataclass(frozen=True, slots=True)
class ProjectOutbox:
    fingerprint: str
    is_new: bool = False  # whether the project has no record of having used the namespace


def objection_to_outbox(application: str, namespace: str, outbox: ProjectOutbox, tokens: Sequence[str] = ()) -> str:
    """Returns a message if the namespace belongs to another outbox, and otherwise an empty string."""
    row = Namespace.objects.filter(application__name=application, name=namespace).first()
    if row is not None and _belongs_to_another(row, outbox, tokens):
        return (
            f"the namespace {application}/{namespace} belongs to another outbox, whose tasks must not run on this "
            'project\'s tables. Give each environment its own NODE["NAMESPACE"] or NODE["DATABASE_URL"]. If the '
            "project's database has only moved, stop every process that uses the old one, and run "
            f"`manage.py orbit_server orbit_release_namespace {application}/{namespace}`"
        )
    return ""


def _belongs_to_another(row: Namespace, outbox: ProjectOutbox, tokens: Sequence[str]) -> bool:
    # A namespace may have no stored fingerprint. It then belongs to another project if this one has never used it, and
    # it has derived credentials of which none matches this project's tokens.
    if row.outbox is None:
        known = set(derived_credentials(row.pk).values_list("token_digest", flat=True))
        return outbox.is_new and bool(known) and known.isdisjoint(map(token_digest, tokens))
    if row.outbox == RELEASED:
        return False
    return Fingerprint.from_json(outbox.fingerprint).is_copy_of(Fingerprint.from_json(row.outbox))


def release_namespace(application: str, namespace: str, *, actor: Actor) -> bool:
    """Unties the namespace from its outbox. Returns False if it does not exist."""

    def run(tx: Tx) -> bool:
        row = Namespace.objects.filter(application__name=application, name=namespace).first()
        if row is None:
            return False
        Namespace.objects.filter(pk=row.pk).update(outbox=RELEASED)
        audit.write(tx, actor, "namespace.set", "namespace", row.pk, namespace_id=row.pk, data={"outbox": None})
        return True

    return run_transaction(run)
