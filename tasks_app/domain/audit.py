"""Writes audit entries (who did what to which object, and why) in the transaction that they describe."""

import json
from dataclasses import dataclass
from typing import Any

from tasks_app import ids
from tasks_app.databases.columns import AUDIT_COLUMNS
from tasks_app.databases.transactions import Tx
from tasks_app.models import ActorKind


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
