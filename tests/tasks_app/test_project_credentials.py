"""The credentials that a Django project's own nodes register, across deploys that change its secret key."""

import pytest
from django.core.management import call_command

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain import audit
from tasks_app.domain.tenants.credentials import authenticate, revoke_credential, rotate_credential
from tasks_app.domain.tenants.project_credentials import set_up_project
from tasks_app.errors import FailedPrecondition, Unauthenticated
from tasks_app.models import Credential

pytestmark = [pytest.mark.database, pytest.mark.django_db(transaction=True)]
ACTOR = audit.command("orbit")


def start_node(*tokens: str, policy: str = "AGED") -> None:
    set_up_project(application="shop", namespace="live", policy=policy, tokens=tokens, actor=ACTOR)


def expires(token: str) -> bool:
    return authenticate(token).expires_at is not None


def test_a_key_expires_only_after_it_has_left_the_fallbacks():
    start_node("old")
    start_node("new", "old")
    assert (expires("old"), expires("new")) == (False, False)

    start_node("new")

    assert (expires("old"), expires("new")) == (True, False)
    assert Credential.objects.count() == 2


def test_a_node_of_the_previous_deploy_works_and_leaves_the_new_key_valid():
    start_node("old")
    start_node("new")

    start_node("old")

    assert (expires("old"), expires("new")) == (False, False)


def test_a_revoked_credential_stays_revoked_until_the_key_changes():
    start_node("old")
    run_transaction(lambda tx: revoke_credential(tx, Credential.objects.get().pk, actor=ACTOR))

    with pytest.raises(FailedPrecondition, match="change SECRET_KEY"):
        start_node("old")
    start_node("new", "old")

    assert not expires("new")
    with pytest.raises(Unauthenticated):
        authenticate("old")


def test_a_rotation_by_an_operator_is_not_undone():
    start_node("old")
    old_id = Credential.objects.get().pk
    successor = run_transaction(lambda tx: rotate_credential(tx, old_id, overlap_seconds=600, actor=ACTOR))

    with pytest.raises(FailedPrecondition, match="rotated"):
        start_node("old")
    start_node("new")

    assert (expires("old"), expires(successor.token)) == (True, False)


def test_another_policy_is_refused():
    start_node("key", policy="STRICT")

    with pytest.raises(FailedPrecondition, match="has the policy STRICT"):
        start_node("key")


@pytest.mark.parametrize("verb", ["rotate", "revoke"])
def test_the_command_warns_only_about_a_credential_that_the_project_still_uses(verb, tmp_path, capsys):
    start_node("old")
    start_node("new")
    warned = {}

    for token in ("old", "new"):
        options = ["--overlap", "60", "--output", str(tmp_path / token)] if verb == "rotate" else []
        call_command("orbit_credential", verb, authenticate(token).credential_id, *options)
        warned[token] = "deploy a new SECRET_KEY" in capsys.readouterr().err

    assert warned == {"old": False, "new": True}
