"""Authenticates bearer tokens and decides what they may do; issues, rotates and revokes credentials.

A credential can be revoked at any time, so transactions read it again. `reload_principal` does that by its ID.
`authorize` also checks an action, and accepts a principal without a credential (`operator_of`). To save a round trip, a
caller can instead send `principal_query` or `current_query` with its own queries.
"""

import hashlib
import secrets
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NamedTuple

from django.db.models import Exists, OuterRef, QuerySet

from tasks_app import ids
from tasks_app.databases.dialect import Preparable, Query, placeholders
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS, Tx, reading, run_transaction, transaction_deadline
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    first_or_not_found,
)
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.limits import CREDENTIAL_NAME_LENGTH_MAX
from tasks_app.models import ActorKind, AuditEntry, Credential, CredentialQueue, Namespace, Queue
from tasks_app.observability import telemetry
from tasks_app.observability.telemetry import TokenOwner
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import Action, Policy

TOKEN_MARK = "orbit_"  # noqa: S105 - how every token begins
TOKEN_BYTES = 32
TOKEN_PREFIX_LENGTH = 12  # this much of a token is stored in plain text
DERIVED_NAME: Final = "manage.py orbit"
_USE_RECORDED_EVERY_US = 60 * US_PER_SECOND


@dataclass(frozen=True, slots=True)
class Principal:
    """A credential that was valid when it was read. `queue_scope` None means every queue."""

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
        return Actor(ActorKind.CREDENTIAL, self.credential_id)

    def may(self, action: Action) -> bool:
        return action.value in self.actions

    def require(self, action: Action) -> None:
        if not self.may(action):
            detail = {"field": "", "reason": "missing action", "action": action.value}
            raise PermissionDenied(f"the credential lacks the action {action.value}", details=[detail])

    def in_scope(self, queue_id: str) -> bool:
        return self.queue_scope is None or queue_id in self.queue_scope

    def require_queue(self, queue_id: str) -> None:
        if not self.in_scope(queue_id):
            raise outside_scope()


def outside_scope() -> PermissionDenied:
    """The error names no queue, because the caller may have named only a task."""
    detail = {"field": "queue_id", "reason": "outside the credential's scope"}
    return PermissionDenied("the queue is outside the credential's scope", details=[detail])


def token_digest(token: str) -> bytes:
    """Returns the stored form of a token. A fast hash is sufficient for 256 random bits."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


_PRINCIPALS = (
    "SELECT c.credential_id, c.namespace_id, n.application_id, n.policy, n.default_priority, c.actions, c.all_queues,"
    " c.expires_at, c.revoked_at, c.last_used_at, {now}"
    " FROM orbit_credential c JOIN orbit_namespace n ON n.namespace_id = c.namespace_id"
)
_PRINCIPAL = _PRINCIPALS + " WHERE {which} = %s"


class _PrincipalRow(NamedTuple):
    credential_id: str
    namespace_id: str
    application_id: str
    policy: str
    default_priority: int
    actions: str
    all_queues: bool
    expires_at: int | None
    revoked_at: int | None
    last_used_at: int | None
    now_us: int


def authenticate(token: str) -> Principal:
    """Returns the token's principal, or raises Unauthenticated.

    The token is looked up by its digest, so that timing the lookup reveals nothing about tokens.
    """
    with reading() as tx:
        rows = tx.rows(*_token_query(tx, token))
        principal = principal_of(tx, rows)
        last_used_at, now_us = _PrincipalRow._make(rows[0]).last_used_at, tx.now_us
    if last_used_at is None or last_used_at < now_us - _USE_RECORDED_EVERY_US:
        _record_use(principal.credential_id, now_us)
    return principal


def authenticate_again(credential_ids: Collection[str]) -> dict[str, Principal]:
    """Reads the credentials again, and returns the principals of those that are still valid, by ID."""
    listed = placeholders(credential_ids)
    principals: dict[str, Principal] = {}
    with reading() as tx:
        select = _PRINCIPALS.format(now=tx.now_sql)
        found = tx.rows(f"{select} WHERE c.credential_id IN ({listed})", list(credential_ids))
        rows = [_PrincipalRow._make(row) for row in found]
        scopes: dict[str, set[str]] = defaultdict(set)
        if not all(row.all_queues for row in rows):
            select = f"SELECT credential_id, queue_id FROM orbit_credential_queue WHERE credential_id IN ({listed})"
            for credential_id, queue_id in tx.rows(select, list(credential_ids)):
                scopes[credential_id].add(queue_id)
        for row in rows:
            with suppress(Unauthenticated):
                principals[row.credential_id] = principal_of(tx, [row], scopes[row.credential_id])
    for row in rows:
        if row.credential_id in principals and (row.last_used_at or 0) < row.now_us - _USE_RECORDED_EVERY_US:
            _record_use(row.credential_id, int(row.now_us))
    return principals


def owner_of(token: str) -> TokenOwner | None:
    """Returns the token's application and credential, or None if the token is not valid.

    The server shares its threads among applications, and an invalid token must not use up anyone's share.
    """
    owner_sql = (
        "SELECT a.application_id, a.name, n.name, c.name, c.credential_id FROM orbit_credential c"
        " JOIN orbit_namespace n ON n.namespace_id = c.namespace_id"
        " JOIN orbit_application a ON a.application_id = n.application_id WHERE c.token_digest = %s"
    )
    with reading() as tx:
        principals, owners = tx.queries(_token_query(tx, token), (owner_sql, [token_digest(token)]))
        try:
            principal_of(tx, principals, queue_ids=())
        except Unauthenticated:
            return None
    return TokenOwner._make(owners[0])


_record_again_at = 0.0


def _record_use(credential_id: str, now_us: int) -> None:
    """Sets `last_used_at` without failing or blocking the request. After an error it is skipped for a while."""
    global _record_again_at
    if time.monotonic() < _record_again_at:
        return
    try:
        with transaction_deadline(time.monotonic()):  # A deadline of now leaves no time for waits or retries.
            run_transaction(
                lambda tx: Credential.objects.filter(credential_id=credential_id).update(last_used_at=now_us)
            )
    except UNAVAILABLE_ERRORS as error:
        _record_again_at = time.monotonic() + _USE_RECORDED_EVERY_US / US_PER_SECOND
        telemetry.credential_use_not_recorded(error)


NO_CREDENTIAL: Final = ""
# Selects a `_PrincipalRow` without a credential. It has all queues, and never expires.
_OPERATOR = (
    "SELECT %s, n.namespace_id, n.application_id, n.policy, n.default_priority, %s, 1, NULL, NULL, NULL, {now}"
    " FROM orbit_namespace n WHERE n.namespace_id = %s"
)


def operator_of(namespace_id: str) -> Principal:
    """Returns a principal with every action on every queue.

    It is for callers without a credential: Orbit itself, or an admin user whose permissions have been checked.
    """
    with reading() as tx:
        rows = tx.rows(*_operator_query(tx, namespace_id))
        if not rows:
            raise NotFound("no such namespace")
        return principal_of(tx, rows)


def current_query(tx: Tx, principal: Principal) -> Query:
    if principal.credential_id == NO_CREDENTIAL:
        return _operator_query(tx, principal.namespace_id)
    return principal_query(tx, principal.credential_id)


def authorize(tx: Tx, principal: Principal, action: Action) -> Principal:
    principal = principal_of(tx, tx.rows(*current_query(tx, principal)))
    principal.require(action)
    return principal


def reload_principal(tx: Tx, credential_id: str) -> Principal:
    return principal_of(tx, tx.rows(*principal_query(tx, credential_id)))


def principal_query(tx: Tx, credential_id: str) -> Query:
    return Preparable(_PRINCIPAL.format(now=tx.now_sql, which="c.credential_id")), [credential_id]


def _token_query(tx: Tx, token: str) -> Query:
    return Preparable(_PRINCIPAL.format(now=tx.now_sql, which="c.token_digest")), [token_digest(token)]


def _operator_query(tx: Tx, namespace_id: str) -> Query:
    return Preparable(_OPERATOR.format(now=tx.now_sql)), [NO_CREDENTIAL, " ".join(Action.values), namespace_id]


def principal_of(tx: Tx, rows: Sequence[tuple[Any, ...]], queue_ids: Collection[str] | None = None) -> Principal:
    """Reads the rows of `principal_query` or `current_query`, and sets `tx.now_us`. Raises Unauthenticated.

    `queue_ids` is the credential's scope, if the caller has already read it.
    """
    if not rows:
        raise Unauthenticated()
    row = _PrincipalRow._make(rows[0])
    tx.set_now(row.now_us)
    if row.revoked_at is not None or (row.expires_at is not None and row.expires_at <= int(row.now_us)):
        raise Unauthenticated()
    scope: frozenset[str] | None
    if row.all_queues:
        scope = None
    elif queue_ids is not None:
        scope = frozenset(queue_ids)
    else:
        scope_rows = tx.rows(
            "SELECT queue_id FROM orbit_credential_queue WHERE credential_id = %s", [row.credential_id]
        )
        scope = frozenset(queue_id for (queue_id,) in scope_rows)
    return Principal(
        row.credential_id,
        row.namespace_id,
        row.application_id,
        Policy(row.policy),
        row.default_priority,
        frozenset(row.actions.split()),
        scope,
        row.expires_at,
    )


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
    token: str | None = None,
    is_successor: bool = False,
) -> IssuedCredential:
    """Creates a credential. Its token is not stored, so only the result has it.

    A repeat with the same `credential_id` fails instead of issuing a second one.
    """
    sorted_actions = tuple(sorted(set(actions)))
    for action in sorted_actions:
        if action not in Action.values:
            raise InvalidArgument.field("actions", f"{action} is not an action", allowed=sorted(Action.values))
    if not sorted_actions:
        raise InvalidArgument.field("actions", "must name at least one action")
    if len(name) > CREDENTIAL_NAME_LENGTH_MAX:
        reason = f"must be at most {CREDENTIAL_NAME_LENGTH_MAX} characters"
        raise InvalidArgument.field("name", reason, maximum=CREDENTIAL_NAME_LENGTH_MAX)
    if name == DERIVED_NAME and token is None and not is_successor:
        raise InvalidArgument.field("name", "is reserved for the credentials that a Django project creates for itself")
    if expires_in_seconds is not None:
        expires_at = _end_after(tx, expires_in_seconds)
    token = token or TOKEN_MARK + secrets.token_urlsafe(TOKEN_BYTES)
    credential_id = credential_id or ids.new_id(tx.now_us)
    Credential.objects.create(
        credential_id=credential_id,
        namespace_id=namespace_id,
        name=name,
        token_digest=token_digest(token),
        token_prefix=token[:TOKEN_PREFIX_LENGTH],
        actions=" ".join(sorted_actions),
        all_queues=queue_ids is None,
        expires_at=None if expires_at is None else to_datetime(expires_at),
        created_at=to_datetime(tx.now_us),
    )
    scope = set(queue_ids or ())
    if Queue.objects.filter(namespace_id=namespace_id, queue_id__in=scope).count() != len(scope):
        raise NotFound.about("queue_scope", "no such queue", "no such queue in the namespace")
    CredentialQueue.objects.bulk_create(
        CredentialQueue(credential_id=credential_id, queue_id=queue_id) for queue_id in sorted(scope)
    )
    data = {"actions": sorted_actions, "queues": "ALL" if queue_ids is None else list(queue_ids)}
    audit.write(tx, actor, "credential.issue", "credential", credential_id, namespace_id=namespace_id, data=data)
    return IssuedCredential(credential_id, token, sorted_actions)


def _end_after(tx: Tx, seconds: int) -> int:
    if seconds < 1:
        raise InvalidArgument.field("expires_in", "must be at least 1 second")
    return tx.now_us + seconds * US_PER_SECOND


def revoke_credential(tx: Tx, credential_id: str, *, actor: Actor, reason: str | None = None) -> bool:
    """Returns False if the credential was revoked before."""
    rows = Credential.objects.filter(credential_id=credential_id)
    credential = first_or_not_found(rows.select_for_update(), "no such credential")
    if credential.revoked_at is not None:
        return False
    rows.update(revoked_at=tx.now_us)
    namespace_id = credential.namespace_id
    audit.write(tx, actor, "credential.revoke", "credential", credential_id, namespace_id=namespace_id, reason=reason)
    changed = Hint(HintKind.CREDENTIAL_CHANGED, namespace_id=namespace_id, detail=credential_id)
    tx.after_commit(lambda: publish(changed))
    return True


def derived_credentials(namespace_id: str) -> QuerySet[Credential]:
    named = Credential.objects.filter(namespace_id=namespace_id, name=DERIVED_NAME)
    # Earlier releases could rotate a derived credential. Its successor has the same name, but a random token.
    successors = named.exclude(rotated_to=None).values("rotated_to")
    # They also let an operator choose this name.
    issued_by_operator = AuditEntry.objects.filter(
        object_id=OuterRef("pk"), action="credential.issue", actor_kind=ActorKind.USER
    )
    return named.exclude(pk__in=successors).exclude(Exists(issued_by_operator))


def is_derived(credential: Credential) -> bool:
    return credential.name == DERIVED_NAME and derived_credentials(credential.namespace_id).contains(credential)


class Expiry(Enum):
    KEPT = "as the old one would have"
    NEVER = "never"


def rotate_credential(
    tx: Tx, credential_id: str, *, overlap_seconds: int, expires_in_seconds: int | Expiry = Expiry.KEPT, actor: Actor
) -> IssuedCredential:
    """Issues a successor with the same access, and makes the old credential expire after `overlap_seconds`.

    By default the successor keeps the original expiry time, so a rotation does not extend access.
    """
    rows = Credential.objects.filter(credential_id=credential_id)
    old = first_or_not_found(rows.select_for_update().filter(revoked_at=None), "no such credential, or it was revoked")
    if is_derived(old):
        raise FailedPrecondition(
            "this credential cannot be rotated, because a Django project derives its token from SECRET_KEY. "
            "To replace the token, deploy a new SECRET_KEY"
        )
    if isinstance(expires_in_seconds, Expiry):
        new_ends_at = None if expires_in_seconds is Expiry.NEVER else _original_expiry(old)
    else:
        new_ends_at = _end_after(tx, expires_in_seconds)
    if new_ends_at is not None and new_ends_at <= tx.now_us:
        raise InvalidArgument.field("expires_in", "the credential has expired: specify when the new one expires")
    issued = issue_credential(
        tx,
        namespace_id=old.namespace_id,
        actions=old.actions.split(),
        queue_ids=None if old.all_queues else list(old.queue_scope.values_list("queue_id", flat=True)),
        expires_at=new_ends_at,
        actor=actor,
        name=old.name,
        is_successor=True,
    )
    # The overlap is at least a microsecond, because a constraint requires a credential to expire after its creation.
    ends_at = to_datetime(tx.now_us + max(1, overlap_seconds * US_PER_SECOND))
    rows.update(expires_at=min(ends_at, old.expires_at or ends_at), rotated_to=issued.credential_id)
    data = {"rotated_to": issued.credential_id, "overlap_seconds": overlap_seconds}
    audit.write(tx, actor, "credential.rotate", "credential", credential_id, namespace_id=old.namespace_id, data=data)
    return issued


def _original_expiry(credential: Credential) -> int | None:
    """Returns when a credential would have expired without rotations, which pass that time on to its successors."""
    while credential.rotated_to is not None:
        credential = Credential.objects.get(credential_id=credential.rotated_to)
    return None if credential.expires_at is None else from_datetime(credential.expires_at)


def file_members(namespace: Namespace, queues: Mapping[str, str], issued: IssuedCredential) -> dict[str, Any]:
    """Returns the JSON members of a client's credentials file."""
    return {
        "application_id": namespace.application_id,
        "namespace_id": namespace.namespace_id,
        "policy": namespace.policy,
        "queues": dict(queues),
        "credential_id": issued.credential_id,
        "token": issued.token,
        "actions": list(issued.actions),
    }


def issue_for_file(
    tx: Tx,
    namespace: Namespace,
    actions: Sequence[str],
    queue_names: Sequence[str] | None,
    expires_in_seconds: int | None,
    *,
    actor: Actor,
) -> dict[str, Any]:
    scope = queues_by_name(namespace.namespace_id, queue_names)
    issued = issue_credential(
        tx,
        namespace_id=namespace.namespace_id,
        actions=actions,
        queue_ids=None if queue_names is None else sorted(scope.values()),
        expires_in_seconds=expires_in_seconds,
        actor=actor,
    )
    return file_members(namespace, scope, issued)


def scope_of(credential_id: str) -> tuple[Namespace, Mapping[str, str]]:
    rows = Credential.objects.select_related("namespace").filter(credential_id=credential_id)
    credential = first_or_not_found(rows, f"no such credential: {credential_id}")
    scope = credential.queue_scope.filter(queue__deleted_at=None)
    names = None if credential.all_queues else scope.values_list("queue__name", flat=True)
    return credential.namespace, queues_by_name(credential.namespace_id, names)
