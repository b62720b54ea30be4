"""Authenticates bearer tokens and decides what they may do; issues, rotates and revokes credentials."""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from tasks_app import ids, telemetry
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants.applications import find_namespace, queues_by_name
from tasks_app.errors import InvalidArgument, NotFound, PermissionDenied, Unauthenticated, first_or_not_found
from tasks_app.hints import Hint, HintKind, publish
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.limits import CREDENTIAL_NAME_LENGTH_MAX
from tasks_app.models import ActorKind, Credential, CredentialQueue, Namespace, Queue
from tasks_app.states import Action, Policy
from tasks_app.transactions import AWAY, Tx, give_up_at, reading, unit

TOKEN_MARK = "orbit_"  # noqa: S105 - how every token begins
TOKEN_BYTES = 32
TOKEN_PREFIX_LENGTH = 12
_USE_RECORDED_EVERY_US = 60 * US_PER_SECOND


@dataclass(frozen=True, slots=True)
class Principal:
    """A valid credential at one moment, with what its namespace says. `queue_scope` None means every queue."""

    credential_id: str
    namespace_id: str
    application_id: str
    policy: Policy
    default_priority: int
    actions: frozenset[str]
    queue_scope: frozenset[str] | None
    expires_at: int | None

    @property
    def actor(self) -> Actor:
        """Whom the audit names, unless the caller knows more."""
        return Actor(ActorKind.CREDENTIAL, self.credential_id)

    def may(self, action: Action) -> bool:
        return action.value in self.actions

    def require(self, action: Action) -> None:
        """Raises PermissionDenied where the credential lacks `action`."""
        if not self.may(action):
            raise PermissionDenied(
                f"the credential lacks the action {action.value}",
                details=[{"field": "", "reason": "missing action", "action": action.value}],
            )

    def in_scope(self, queue_id: str) -> bool:
        return self.queue_scope is None or queue_id in self.queue_scope

    def require_queue(self, queue_id: str) -> None:
        """Raises PermissionDenied for a queue of the own namespace that is outside the credential's scope."""
        if not self.in_scope(queue_id):
            raise PermissionDenied(
                "the queue is outside the credential's scope",
                details=[{"field": "queue_id", "reason": "outside the credential's scope", "queue_id": queue_id}],
            )


def token_digest(token: str) -> bytes:
    """What is stored of a token. A fast hash is right for 256 random bits."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


_PRINCIPAL = (
    "SELECT c.credential_id, c.namespace_id, n.application_id, n.policy, n.default_priority, c.actions, c.all_queues,"
    " c.expires_at, c.revoked_at, c.last_used_at, {now}"
    " FROM orbit_credential c JOIN orbit_namespace n ON n.namespace_id = c.namespace_id WHERE {which} = %s"
)
_LAST_USED_AT: Final = 9  # its place among these columns


def authenticate(token: str) -> Principal:
    """The principal of a bearer token. Raises Unauthenticated for one that is unknown, expired or revoked.

    Compared through its digest: an attacker who can time the index look-up learns about digests, not about tokens.
    """
    with reading() as tx:
        sql, params = _principal_query(tx, "c.token_digest", token_digest(token))
        rows = tx.rows(sql, params)
        principal = principal_of(tx, rows)
        last_used_at, now_us = rows[0][_LAST_USED_AT], tx.now_us
    if last_used_at is None or last_used_at < now_us - _USE_RECORDED_EVERY_US:
        _record_use(principal.credential_id, now_us)
    return principal


def application_of(token: str) -> str | None:
    """The application of a valid token, else None: what is sent with a revoked one must not count against it."""
    with reading() as tx:
        try:
            return principal_of(
                tx, tx.rows(*_principal_query(tx, "c.token_digest", token_digest(token)))
            ).application_id
        except Unauthenticated:
            return None


_record_again_at = 0.0


def _record_use(credential_id: str, now_us: int) -> None:
    """Notes that a credential is in use. No request waits long for that or fails by it: where somebody holds the row or
    the database, this process leaves it for a while."""
    global _record_again_at
    if time.monotonic() < _record_again_at:
        return
    sql = "UPDATE orbit_credential SET last_used_at = %s WHERE credential_id = %s"
    try:
        with give_up_at(time.monotonic()):
            unit(lambda tx: tx.execute(sql, [now_us, credential_id]))
    except AWAY as error:
        _record_again_at = time.monotonic() + _USE_RECORDED_EVERY_US / US_PER_SECOND
        telemetry.credential_use_not_recorded(error)


NO_CREDENTIAL: Final = ""
_OPERATOR = (
    "SELECT %s, n.namespace_id, n.application_id, n.policy, n.default_priority, %s, 1, NULL, NULL, NULL, {now}"
    " FROM orbit_namespace n WHERE n.namespace_id = %s"
)


def operator_of(namespace_id: str) -> Principal:
    """Whoever acts on a namespace without a credential of it: Orbit itself (a plan fires), a user of the admin site
    whose rights were checked by the caller. Every action, every queue. Raises NotFound.
    """
    with reading() as tx:
        rows = tx.rows(*_operator_query(tx, namespace_id))
        if not rows:
            raise NotFound("no such namespace")
        return principal_of(tx, rows)


def _operator_query(tx: Tx, namespace_id: str) -> tuple[str, list[Any]]:
    return _OPERATOR.format(now=tx.now_sql), [NO_CREDENTIAL, " ".join(Action.values), namespace_id]


def current_query(tx: Tx, principal: Principal) -> tuple[str, list[Any]]:
    """The SELECT for the same principal as it is now, inside a unit; see `principal_of`."""
    if principal.credential_id == NO_CREDENTIAL:
        return _operator_query(tx, principal.namespace_id)
    return principal_query(tx, principal.credential_id)


def current(tx: Tx, principal: Principal) -> Principal:
    """The same principal as it is now, inside a unit. Raises Unauthenticated when its credential is no longer valid."""
    return principal_of(tx, tx.rows(*current_query(tx, principal)))


def principal_again(tx: Tx, credential_id: str) -> Principal:
    """The same credential as it is now, inside a unit. Raises Unauthenticated when it is no longer valid."""
    return principal_of(tx, tx.rows(*principal_query(tx, credential_id)))


def principal_query(tx: Tx, credential_id: str) -> tuple[str, list[Any]]:
    """The SELECT behind `principal_again`, for a caller that sends it along with others; see `principal_of`."""
    return _principal_query(tx, "c.credential_id", credential_id)


def _principal_query(tx: Tx, which: str, value: Any) -> tuple[str, list[Any]]:
    return _PRINCIPAL.format(now=tx.now_sql, which=which), [value]


def principal_of(tx: Tx, rows: Sequence[tuple[Any, ...]]) -> Principal:
    """The principal that the rows of `principal_query` describe. Raises Unauthenticated."""
    if not rows:
        raise Unauthenticated()
    credential_id, namespace_id, application_id, policy, default_priority, actions, all_queues = rows[0][:7]
    expires_at, revoked_at, _, now_us = rows[0][7:]
    tx.saw_now(now_us)
    if revoked_at is not None or (expires_at is not None and expires_at <= int(now_us)):
        raise Unauthenticated()
    scope = None
    if not all_queues:
        found = tx.rows("SELECT queue_id FROM orbit_credential_queue WHERE credential_id = %s", [credential_id])
        scope = frozenset(queue_id for (queue_id,) in found)
    return Principal(
        credential_id, namespace_id, application_id, Policy(policy), default_priority, frozenset(actions.split()),
        scope, expires_at,
    )  # fmt: skip


@dataclass(frozen=True, slots=True)
class IssuedCredential:
    credential_id: str
    token: str
    actions: tuple[str, ...]


def issue_credential(
    tx: Tx,
    *,
    namespace_id: str,
    actions: Iterable[str],
    queue_ids: Sequence[str] | None,
    expires_in_seconds: int | None = None,
    expires_at: int | None = None,
    actor: Actor,
    credential_id: str | None = None,
    name: str = "",
) -> IssuedCredential:
    """A new credential; the only moment at which its token exists in clear. `queue_ids` None means every queue. It
    ends after so many seconds or at that moment, or never.

    `credential_id` is for callers who must not issue two where they are asked twice: the second insert fails.
    """
    known = {action.value for action in Action}
    wanted = tuple(sorted(set(actions)))
    for action in wanted:
        if action not in known:
            raise InvalidArgument.field("actions", f"{action} is not an action", allowed=sorted(known))
    if not wanted:
        raise InvalidArgument.field("actions", "must name at least one action")
    if len(name) > CREDENTIAL_NAME_LENGTH_MAX:
        raise InvalidArgument.field(
            "name", f"must be at most {CREDENTIAL_NAME_LENGTH_MAX} characters", maximum=CREDENTIAL_NAME_LENGTH_MAX
        )
    if expires_in_seconds is not None:
        expires_at = _end_after(tx, expires_in_seconds)
    token = TOKEN_MARK + secrets.token_urlsafe(TOKEN_BYTES)
    credential_id = credential_id or ids.new_id(tx.now_us)
    Credential.objects.create(
        credential_id=credential_id,
        namespace_id=namespace_id,
        name=name,
        token_digest=token_digest(token),
        token_prefix=token[:TOKEN_PREFIX_LENGTH],
        actions=" ".join(wanted),
        all_queues=queue_ids is None,
        expires_at=None if expires_at is None else to_datetime(expires_at),
        created_at=to_datetime(tx.now_us),
    )
    scope = set(queue_ids or ())
    if Queue.objects.filter(namespace_id=namespace_id, queue_id__in=scope).count() != len(scope):
        raise NotFound("no such queue in the namespace", details=[{"field": "queue_scope", "reason": "no such queue"}])
    CredentialQueue.objects.bulk_create(
        CredentialQueue(credential_id=credential_id, queue_id=queue_id) for queue_id in sorted(scope)
    )
    audit.write(
        tx, actor, "credential.issue", "credential", credential_id, namespace_id=namespace_id,
        data={"actions": wanted, "queues": "ALL" if queue_ids is None else list(queue_ids)},
    )  # fmt: skip
    return IssuedCredential(credential_id, token, wanted)


def _end_after(tx: Tx, seconds: int) -> int:
    if seconds < 1:
        raise InvalidArgument.field("expires_in", "must be at least 1 second")
    return tx.now_us + seconds * US_PER_SECOND


def revoke_credential(tx: Tx, credential_id: str, *, actor: Actor, reason: str | None = None) -> bool:
    """False if it had been revoked before. Raises NotFound."""
    credential = first_or_not_found(
        Credential.objects.select_for_update().filter(credential_id=credential_id), "no such credential"
    )
    if credential.revoked_at is not None:
        return False
    Credential.objects.filter(credential_id=credential_id).update(revoked_at=tx.now_us)
    namespace_id = credential.namespace_id
    audit.write(tx, actor, "credential.revoke", "credential", credential_id, namespace_id=namespace_id, reason=reason)
    changed = Hint(HintKind.CREDENTIAL_CHANGED, namespace_id=namespace_id, detail=credential_id)
    tx.after_commit(lambda: publish(changed))
    return True


class Expiry(Enum):
    """When a credential that takes the place of another one ends, where no time is said."""

    KEPT = "as the old one would have"
    NEVER = "never"


def rotate_credential(
    tx: Tx,
    credential_id: str,
    *,
    overlap_seconds: int,
    expires_in_seconds: int | Expiry = Expiry.KEPT,
    actor: Actor,
) -> IssuedCredential:
    """A new credential with the same rights; the old one ends after `overlap_seconds`.

    The new one ends when the old one would have ended: a rotation gives a new secret, not a longer right. Whoever wants
    that says so, in seconds or NEVER. Raises NotFound; InvalidArgument where the end of the old one has passed and no
    other was said.
    """
    old = first_or_not_found(
        Credential.objects.select_for_update().filter(credential_id=credential_id, revoked_at=None),
        "no such credential, or it was revoked",
    )
    if isinstance(expires_in_seconds, Expiry):
        new_ends_at = None if expires_in_seconds is Expiry.NEVER else _own_end(old)
    else:
        new_ends_at = _end_after(tx, expires_in_seconds)
    if new_ends_at is not None and new_ends_at <= tx.now_us:
        raise InvalidArgument.field("expires_in", "the credential has expired: say when the new one is to end")
    queues = None if old.all_queues else list(old.queue_scope.values_list("queue_id", flat=True))
    issued = issue_credential(
        tx,
        namespace_id=old.namespace_id,
        actions=old.actions.split(),
        queue_ids=queues,
        expires_at=new_ends_at,
        actor=actor,
        name=old.name,
    )
    ends_at = to_datetime(tx.now_us + max(1, overlap_seconds * US_PER_SECOND))
    Credential.objects.filter(credential_id=credential_id).update(
        expires_at=ends_at if old.expires_at is None else min(ends_at, old.expires_at),
        rotated_to=issued.credential_id,
    )
    audit.write(
        tx, actor, "credential.rotate", "credential", credential_id, namespace_id=old.namespace_id,
        data={"rotated_to": issued.credential_id, "overlap_seconds": overlap_seconds},
    )  # fmt: skip
    return issued


def _own_end(credential: Credential) -> int | None:
    """When a credential was to end before rotations cut it short: the last of those that took its place says so."""
    while credential.rotated_to is not None:
        credential = Credential.objects.get(credential_id=credential.rotated_to)
    return None if credential.expires_at is None else from_datetime(credential.expires_at)


def file_members(namespace: Namespace, queues: Mapping[str, str], issued: IssuedCredential) -> dict[str, Any]:
    """What stands in a credentials file beside the URL; the SDK reads it. `queues` maps names in its scope to ids."""
    return {
        "application_id": namespace.application_id,
        "namespace_id": namespace.namespace_id,
        "policy": namespace.policy,
        "queues": dict(queues),
        "credential_id": issued.credential_id,
        "token": issued.token,
        "actions": list(issued.actions),
    }


# -- for commands


def issue_by_name(
    application: str,
    namespace: str,
    *,
    actions: Sequence[str],
    queue_scope: Sequence[str] | None,
    expires_in_seconds: int | None,
    actor: Actor,
) -> tuple[Namespace, Mapping[str, str], IssuedCredential]:
    """A credential of a namespace found by name, with the queues (name -> id) that it may touch.

    Raises NotFound for a name that does not exist, InvalidArgument.
    """

    def run(tx: Tx) -> tuple[Namespace, Mapping[str, str], IssuedCredential]:
        found = find_namespace(application, namespace)
        scope = queues_by_name(found.namespace_id, queue_scope)
        issued = issue_credential(
            tx,
            namespace_id=found.namespace_id,
            actions=actions,
            queue_ids=None if queue_scope is None else sorted(scope.values()),
            expires_in_seconds=expires_in_seconds,
            actor=actor,
        )
        return found, scope, issued

    return unit(run)


def scope_of(credential_id: str) -> tuple[Namespace, Mapping[str, str]]:
    """The namespace of a credential, and the queues (name -> id) in its scope. Raises NotFound."""
    credential = first_or_not_found(
        Credential.objects.select_related("namespace").filter(credential_id=credential_id),
        f"no such credential: {credential_id}",
    )
    names = None if credential.all_queues else credential.queue_scope.values_list("queue__name", flat=True)
    return credential.namespace, queues_by_name(credential.namespace_id, names)


def listed(*, application: str | None = None, namespace: str | None = None) -> list[Credential]:
    """Every credential of those names (None: of any), oldest first."""
    wanted = {"namespace__application__name": application, "namespace__name": namespace}
    found = Credential.objects.filter(**{column: name for column, name in wanted.items() if name is not None})
    return list(
        found.select_related("namespace__application").prefetch_related("queue_scope__queue").order_by("credential_id")
    )


def status(credential: Credential, *, now_us: int) -> str:
    if credential.revoked_at is not None:
        return "revoked"
    return "expired" if credential.expires_at is not None and credential.expires_at <= to_datetime(now_us) else "active"
