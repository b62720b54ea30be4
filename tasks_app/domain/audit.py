"""Writes audit entries (who did what, and why) in the transaction that they describe, and finds them."""

import json
from dataclasses import dataclass
from typing import Any

from django.db.models import Q, QuerySet
from django.db.models.functions import Left
from django.db.models.lookups import Exact

from tasks_app import ids
from tasks_app.databases.columns import AUDIT_COLUMNS
from tasks_app.databases.transactions import Tx
from tasks_app.models import ActorKind, AuditEntry


@dataclass(frozen=True, slots=True)
class Actor:
    kind: ActorKind
    name: str
    request_id: str | None = None


SYSTEM = Actor(ActorKind.SYSTEM, "orbit")


def command(name: str) -> Actor:
    """Returns the actor for a management command."""
    return Actor(ActorKind.COMMAND, name)


def entry(
    tx: Tx,
    actor: Actor,
    action: str,
    object_type: str,
    object_id: str,
    *,
    namespace_id: str | None = None,
    reason: str | None = None,
    revision_before: int | None = None,
    revision_after: int | None = None,
    data: dict[str, Any] | None = None,
) -> tuple[Any, ...]:
    """Returns a row of `AUDIT_COLUMNS`. `data` must contain no payloads and no secrets."""
    return (
        ids.new_id(tx.now_us), namespace_id, actor.kind.value, actor.name, action, object_type, object_id,
        actor.request_id, reason, revision_before, revision_after,
        json.dumps(data, ensure_ascii=False, separators=(",", ":")) if data else None, tx.now_us,
    )  # fmt: skip


def write(tx: Tx, actor: Actor, action: str, object_type: str, object_id: str, **more: Any) -> None:
    tx.insert("orbit_audit_entry", AUDIT_COLUMNS, [entry(tx, actor, action, object_type, object_id, **more)])


def history(object_id: str, *actions: str) -> QuerySet[AuditEntry]:
    """Returns an object's entries with these actions, newest first."""
    return AuditEntry.objects.filter(object_id=object_id, action__in=actions).order_by("-audit_id")


def latest_id(entries: QuerySet[AuditEntry]) -> str:
    """Returns the ID of the first entry of a `history`, or "". It serves as a revision where an object has none."""
    return entries.values_list("audit_id", flat=True).first() or ""


def is_repeat(entries: QuerySet[AuditEntry], actor: Actor, reason: str | None) -> bool:
    """Whether the first entry of a `history` has this actor and reason."""
    return entries.values_list("actor", "reason").first() == (actor.name, reason)


def about_key(key: str) -> Q:
    """Matches those of a queue's entries that concern this fairness key. Their data begins with it."""
    start = '{"key":' + json.dumps(key, ensure_ascii=False)
    return Q(Exact(Left("data", len(start)), start))  # `startswith` would ignore case on SQLite.
