"""The credentials that a Django project's own nodes register, across deploys that change its secret key."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import pytest
from django.core.management import CommandError, call_command

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain import audit
from tasks_app.domain.tenants.credentials import (
    IssuedCredential,
    authenticate,
    issue_credential,
    revoke_credential,
    rotate_credential,
)
from tasks_app.domain.tenants.projects import renewal, set_up_project
from tasks_app.errors import FailedPrecondition, InvalidArgument, Unauthenticated
from tasks_app.models import ActorKind, Credential, Namespace
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.usefixtures("transactional_db")]
ACTOR = audit.command("orbit")


def start_node(*tokens: str, policy: str = "AGED") -> None:
    set_up_project(application="shop", namespace="live", policy=policy, tokens=tokens, actor=ACTOR)


@contextmanager
def running_node(*tokens: str) -> Iterator[None]:
    loop = renewal(tokens, actor=ACTOR)
    loop.seconds = 0.02
    loop.start()
    try:
        yield
    finally:
        loop.stop(wait_seconds=60)


def expires(token: str) -> bool:
    return authenticate(token).expires_at is not None


def test_a_key_expires_only_after_it_has_left_the_fallbacks():
    start_node("old")
    start_node("new", "old")
    assert (expires("old"), expires("new")) == (False, False)

    start_node("new")

    assert (expires("old"), expires("new")) == (True, False)
    assert Credential.objects.count() == 2


@pytest.mark.parametrize("between", [("key", "other"), ("other", "key"), ("other",)])
def test_a_removed_key_expires_even_if_it_is_newer_than_the_current_one(between):
    start_node("key")
    start_node(*between)

    start_node("key")

    assert (expires("other"), expires("key")) == (True, False)


def test_a_key_that_returns_to_the_fallbacks_stays_valid():
    start_node("old")
    start_node("new")

    start_node("new", "old")

    assert not expires("old")


def test_a_late_node_of_the_previous_deploy_neither_keeps_its_key_nor_ends_the_new_one():
    start_node("old")
    start_node("new")
    start_node("old")
    assert not expires("old")

    with running_node("new"):
        eventually(lambda: (expires("old"), expires("new")) == (True, False))


def test_a_revoked_credential_stays_revoked_until_the_key_changes():
    start_node("old")
    run_transaction(lambda tx: revoke_credential(tx, Credential.objects.get().pk, actor=ACTOR))

    with pytest.raises(FailedPrecondition, match="change SECRET_KEY"):
        start_node("old")
    start_node("new", "old")

    assert not expires("new")
    with pytest.raises(Unauthenticated):
        authenticate("old")


def test_a_rotation_under_an_earlier_release_is_not_undone():
    start_node("old")
    old_id = Credential.objects.get().pk
    Credential.objects.update(name="")
    successor = run_transaction(lambda tx: rotate_credential(tx, old_id, overlap_seconds=600, actor=ACTOR))
    Credential.objects.update(name="manage.py orbit")

    with pytest.raises(FailedPrecondition, match="rotated"):
        start_node("old")
    start_node("new")

    assert (expires("old"), expires(successor.token)) == (True, False)


def issue_as_operator(name: str) -> IssuedCredential:
    options = {"actions": ["tasks:read"], "queue_ids": None, "actor": audit.Actor(ActorKind.USER, "ada")}
    namespace_id = Namespace.objects.get().pk
    return run_transaction(lambda tx: issue_credential(tx, namespace_id=namespace_id, name=name, **options))


def test_an_operator_cannot_take_the_name_of_the_projects_credentials():
    start_node("key")

    with pytest.raises(InvalidArgument, match="name: is reserved"):
        issue_as_operator("manage.py orbit")


def test_an_operators_credential_that_already_has_that_name_stays_an_ordinary_one():
    start_node("old")
    issued = issue_as_operator("mine")
    Credential.objects.update(name="manage.py orbit")

    start_node("new")
    assert (expires("old"), expires(issued.token)) == (True, False)

    successor = run_transaction(lambda tx: rotate_credential(tx, issued.credential_id, overlap_seconds=9, actor=ACTOR))
    start_node("new")
    assert not expires(successor.token)


def test_another_policy_is_refused():
    start_node("key", policy="STRICT")

    with pytest.raises(FailedPrecondition, match="has the policy STRICT"):
        start_node("key")


@pytest.mark.parametrize("token", ["old", "new"])
def test_rotating_a_derived_credential_is_refused(token, tmp_path):
    start_node("old")
    start_node("new")
    options = ["--overlap", "60", "--output", str(tmp_path / "file")]

    with pytest.raises(CommandError, match="deploy a new SECRET_KEY"):
        call_command("orbit_credential", "rotate", authenticate(token).credential_id, *options)

    assert [one.rotated_to for one in Credential.objects.all()] == [None, None]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("answer", "is_revoked"), [(b"yes\n", True), (b"\n", False)])
def test_a_person_must_confirm_revoking_the_credential_in_use(answer, is_revoked, monkeypatch):
    start_node("key")
    keyboard, terminal = os.openpty()

    with open(keyboard, "wb", buffering=0) as typed, open(terminal) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        typed.write(answer)
        with nullcontext() if is_revoked else pytest.raises(CommandError, match="not revoked"):
            call_command("orbit_credential", "revoke", Credential.objects.get().pk)

    assert (Credential.objects.get().revoked_at is not None) == is_revoked


def test_the_command_warns_only_about_a_credential_that_the_project_still_uses(capsys):
    start_node("old")
    start_node("new")
    warned = {}

    for token in ("old", "new"):
        call_command("orbit_credential", "revoke", authenticate(token).credential_id)
        warned[token] = "deploy a new SECRET_KEY" in capsys.readouterr().err

    assert warned == {"old": False, "new": True}


def test_another_policy_and_a_revoked_credential_are_refused_together():
    start_node("key", policy="STRICT")
    run_transaction(lambda tx: revoke_credential(tx, Credential.objects.get().pk, actor=ACTOR))

    with pytest.raises(FailedPrecondition, match=r"(?s)has the policy STRICT.*was revoked"):
        start_node("key")
