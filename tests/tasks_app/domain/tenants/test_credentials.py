"""Who is asking: tokens, scopes, revocation, rotation, quotas of applications."""

from functools import partial
from typing import Any

import pytest

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants import applications, credentials
from tasks_app.errors import InvalidArgument, NotFound, Unauthenticated
from tasks_app.limits import QUOTA_MAX, START_RATE_PER_MS_MAX, START_RATE_STARTS_MAX
from tasks_app.models import Application, Credential
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.states import Action, Policy
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import holding, together
from tests.tasks_app.factories import SECOND, Tenant, make_tenant


def credential(credential_id: str) -> Any:
    return f.rows_of("orbit_credential", "credential_id = %s", [credential_id])[0]


def set_credential(tenant: Tenant, **columns: Any) -> None:
    Credential.objects.filter(pk=tenant.credential_id).update(**columns)


def revoke(credential_id: str) -> bool:
    return run_transaction(lambda tx: credentials.revoke_credential(tx, credential_id, actor=SYSTEM))


def rotate(credential_id: str, overlap_seconds: int = 60, **more: Any) -> str:
    """The id of its successor."""
    rotation = partial(credentials.rotate_credential, overlap_seconds=overlap_seconds, actor=SYSTEM, **more)
    return run_transaction(lambda tx: rotation(tx, credential_id)).credential_id


# -- tokens


def test_a_token_is_256_random_bits_and_only_its_digest_and_prefix_are_stored(tenant: Tenant):
    token = tenant.token
    assert token.startswith("orbit_")
    assert len(token.removeprefix("orbit_")) >= 43  # 32 bytes in base64url
    row = credential(tenant.credential_id)
    assert bytes(row.token_digest) == credentials.token_digest(token)
    assert (row.token_prefix, len(row.token_prefix)) == (token[:12], 12)
    for table in ("orbit_credential", "orbit_audit_entry"):
        assert token[12:] not in repr(f.rows_of(table)), "nothing in the database can be used"


@pytest.mark.smoke
def test_a_token_names_its_principal(tenant: Tenant):
    principal = credentials.authenticate(tenant.token)
    assert (principal.credential_id, principal.namespace_id, principal.application_id, principal.policy) == (
        tenant.credential_id, tenant.namespace_id, tenant.application_id, Policy.AGED
    )  # fmt: skip
    assert principal.queue_scope is None
    assert all(principal.may(action) for action in Action)


def test_any_other_token_is_nobody(tenant: Tenant):
    real = tenant.token
    for token in (real.swapcase(), real + " ", real[:12], "", "orbit_" + "x" * 43, "orbit_\ud800"):
        with pytest.raises(Unauthenticated):
            credentials.authenticate(token)


def test_a_credential_ends_at_its_very_instant(tenant: Tenant):
    set_credential(tenant, expires_at=f.now() + 60 * SECOND)
    credentials.authenticate(tenant.token)
    set_credential(tenant, expires_at=f.now())
    with pytest.raises(Unauthenticated):
        credentials.authenticate(tenant.token)


@pytest.mark.smoke
def test_a_revoked_credential_is_refused_and_listeners_are_notified(tenant: Tenant, told: list[Hint]):
    f.revoke(tenant)
    with pytest.raises(Unauthenticated):
        credentials.authenticate(tenant.token)
    assert [(hint.kind, hint.detail) for hint in told] == [(HintKind.CREDENTIAL_CHANGED, tenant.credential_id)]


def test_revoking_twice_is_done_once(tenant: Tenant):
    assert revoke(tenant.credential_id) is True
    revoked_at = credential(tenant.credential_id).revoked_at
    assert revoke(tenant.credential_id) is False
    assert credential(tenant.credential_id).revoked_at == revoked_at
    assert len(f.rows_of("orbit_audit_entry", "action = 'credential.revoke'")) == 1


@in_turn("change", [revoke, rotate])
def test_a_credential_that_never_was_cannot_be_revoked_or_rotated(database: None, change: Any):
    with pytest.raises(NotFound):
        change("f" * 32)


def test_the_use_of_a_credential_is_noted_once_a_minute(tenant: Tenant):
    used_at = credential(tenant.credential_id).last_used_at
    assert credential(tenant.credential_id).created_at <= used_at <= f.now()
    credentials.authenticate(tenant.token)
    assert credential(tenant.credential_id).last_used_at == used_at
    set_credential(tenant, last_used_at=used_at - 61 * SECOND)
    credentials.authenticate(tenant.token)
    assert credential(tenant.credential_id).last_used_at >= used_at


@pytest.mark.server_only("a row lock of somebody else is a server's")
def test_a_credential_is_valid_while_somebody_holds_its_row(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(credentials, "_record_again_at", 0.0)  # and back to what it was afterwards
    set_credential(tenant, last_used_at=None)
    with holding("orbit_credential", "credential_id = %s", [tenant.credential_id]):
        for _ in range(2):
            assert credentials.authenticate(tenant.token).credential_id == tenant.credential_id
    assert credential(tenant.credential_id).last_used_at is None


# -- what it may


@in_turn(
    ("wanted", "error"),
    [
        ({"actions": ["tasks:steal"]}, InvalidArgument),
        ({"actions": []}, InvalidArgument),
        ({"expires_in_seconds": 0}, InvalidArgument),
        ({"queue_ids": ["f" * 32]}, NotFound),
    ],
)
def test_a_credential_that_makes_no_sense_is_not_issued(tenant: Tenant, wanted: dict[str, Any], error: type[Exception]):
    before = f.rows_of("orbit_credential")
    given: dict[str, Any] = {"actions": ["tasks:read"], "queue_ids": None, "expires_in_seconds": None, **wanted}
    with pytest.raises(error):
        run_transaction(
            lambda tx: credentials.issue_credential(tx, namespace_id=tenant.namespace_id, actor=SYSTEM, **given)
        )
    assert f.rows_of("orbit_credential") == before


def test_a_queue_of_another_namespace_is_no_scope(tenant: Tenant):
    with pytest.raises(NotFound):
        f.make_credential(tenant, queue_ids=[make_tenant().queue_id])


# -- rotation


def test_a_rotated_credential_is_valid_for_the_overlap(tenant: Tenant):
    before = f.now()
    successor = rotate(tenant.credential_id)
    credentials.authenticate(tenant.token)
    row = credential(tenant.credential_id)
    assert row.rotated_to == successor
    assert before <= row.expires_at - 60 * SECOND <= f.now()


def test_rotation_without_an_overlap_ends_the_old_one_at_once(tenant: Tenant):
    rotate(tenant.credential_id, overlap_seconds=0)
    with pytest.raises(Unauthenticated):
        credentials.authenticate(tenant.token)


def test_rotation_never_prolongs_a_credential(tenant: Tenant):
    ends_at = f.now() + 5 * SECOND
    set_credential(tenant, expires_at=ends_at)
    rotate(tenant.credential_id, overlap_seconds=3600)
    assert credential(tenant.credential_id).expires_at == ends_at


@pytest.mark.parametrize("ends_in_seconds", [5, 86_400 * 365, None])
def test_the_new_credential_ends_when_the_old_one_would_have(ends_in_seconds: int | None, tenant: Tenant):
    ends_at = None if ends_in_seconds is None else f.now() + ends_in_seconds * SECOND
    set_credential(tenant, expires_at=ends_at)
    first = rotate(tenant.credential_id)
    assert credential(first).expires_at == ends_at
    # The first rotation cut the old one short: a second one of it, or of what came of it, does not inherit that.
    assert credential(rotate(first)).expires_at == ends_at
    revoke(first)
    assert credential(rotate(tenant.credential_id)).expires_at == ends_at


def test_another_end_is_given_where_it_is_said(tenant: Tenant):
    before = f.now()
    set_credential(tenant, expires_at=f.now() + 5 * SECOND)
    successor = rotate(tenant.credential_id, expires_in_seconds=90)
    assert before <= credential(successor).expires_at - 90 * SECOND <= f.now()
    assert credential(rotate(tenant.credential_id, expires_in_seconds=credentials.Expiry.NEVER)).expires_at is None
    with pytest.raises(InvalidArgument, match="expires_in"):
        rotate(tenant.credential_id, expires_in_seconds=0)


def test_an_expired_credential_is_rotated_only_with_another_end(tenant: Tenant):
    set_credential(tenant, created_at=1, expires_at=2)
    with pytest.raises(InvalidArgument, match="has expired"):
        rotate(tenant.credential_id)
    assert credential(tenant.credential_id).rotated_to is None
    assert credential(rotate(tenant.credential_id, expires_in_seconds=90)).expires_at is not None


# -- applications and namespaces


def test_new_quotas_are_hinted_at_in_every_namespace_so_that_claims_look_again(tenant: Tenant, told: list[Hint]):
    f.set_quotas(tenant, max_running=3)
    assert told == [Hint(HintKind.LIMITS_CHANGED, namespace_id=tenant.namespace_id)]


@in_turn("name", ["", " a", "a ", "a\u200bb", "a\nb", "x" * 129])
def test_names_are_printable(database: None, name: str):
    with pytest.raises(InvalidArgument):
        run_transaction(lambda tx: applications.ensure_application(tx, name, actor=SYSTEM))


# -- quotas of an application


@in_turn(
    "quotas",
    [
        {"max_unfinished": -1},
        {"max_running": -1},
        {"max_running": QUOTA_MAX + 1},
        {"start_rate": (0, 1)},
        {"start_rate": (1, 0)},
        {"start_rate": (START_RATE_STARTS_MAX + 1, 1)},
        {"start_rate": (1, START_RATE_PER_MS_MAX + 1)},
    ],
)
def test_a_quota_out_of_range_is_refused_with_its_name(tenant: Tenant, quotas: dict[str, Any]):
    before = f.application_row(tenant)
    with pytest.raises(InvalidArgument) as refused:
        f.set_quotas(tenant, **quotas)
    assert refused.value.details[0]["field"].startswith(next(iter(quotas)))
    assert f.application_row(tenant) == before


def budget_left(tenant: Tenant) -> int:
    return applications.budget_of(Application.objects.get(pk=tenant.application_id)).left(f.now())


def test_another_start_rate_keeps_the_starts_that_were_left(tenant: Tenant):
    """Changing a rate back and forth refills nothing."""
    f.set_quotas(tenant, start_rate=(4, 3_600_000))
    for _ in range(3):
        f.submit(tenant)
        f.run_one(tenant)
    assert budget_left(tenant) == 1
    f.set_quotas(tenant, start_rate=(10, 3_600_000))
    f.set_quotas(tenant, start_rate=(4, 3_600_000))
    assert budget_left(tenant) == 1
    f.set_quotas(tenant, start_rate=None)
    assert f.application_row(tenant).start_rate_starts is None


def test_a_rate_may_change_while_starts_spend_it(tenant: Tenant):
    f.set_quotas(tenant, start_rate=(100, 3_600_000))
    f.submit_together(tenant, *[{}] * 8)
    offers = f.claim(tenant, limit=8).offers
    starts = [partial(f.start, tenant, offer) for offer in offers]
    together([*starts, lambda: f.set_quotas(tenant, start_rate=(50, 3_600_000))])
    # Nothing is spent twice or given back: 50 at most, and each start after the change took one.
    assert 42 <= budget_left(tenant) <= 50
