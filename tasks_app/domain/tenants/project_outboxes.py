"""Ties the namespace of a Django project to one outbox.

Two environments that reach the same Orbit database would otherwise run each other's tasks on their own tables.
`Namespace.outbox` stores the *fingerprint* of the outbox's database, which says where that database lives.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tasks_app.contract.fingerprints import Fingerprint
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants.credentials import derived_credentials, token_digest
from tasks_app.models import Namespace

RELEASED: Final = ""  # in `Namespace.outbox`: the next project that starts a server gets the namespace


@dataclass(frozen=True, slots=True)
class ProjectOutbox:
    fingerprint: str
    is_new: bool = False  # whether the project has no record of having used the namespace


def objection_to_outbox(application: str, namespace: str, outbox: ProjectOutbox, tokens: Sequence[str] = ()) -> str:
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
    # A stored namespace may have no record of an outbox. It then belongs to another project if this one has never
    # used it, and it has derived credentials of which none matches this project's tokens.
    if row.outbox is None:
        known = set(derived_credentials(row.pk).values_list("token_digest", flat=True))
        return outbox.is_new and bool(known) and known.isdisjoint(map(token_digest, tokens))
    if row.outbox == RELEASED:
        return False
    return Fingerprint.from_json(outbox.fingerprint).is_copy_of(Fingerprint.from_json(row.outbox))


def release_namespace(application: str, namespace: str, *, actor: Actor) -> bool:
    """Gives the namespace to the next project that starts a node. Returns False if it does not exist."""

    def run(tx: Tx) -> bool:
        row = Namespace.objects.filter(application__name=application, name=namespace).first()
        if row is None:
            return False
        Namespace.objects.filter(pk=row.pk).update(outbox=RELEASED)
        audit.write(tx, actor, "namespace.set", "namespace", row.pk, namespace_id=row.pk, data={"outbox": None})
        return True

    return run_transaction(run)
