"""orbit_credential: issue, list, revoke, rotate; a token is written once and never said."""

import json
import stat
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError

from tasks_app.domain.tenants.credentials import authenticate
from tasks_app.errors import Unauthenticated
from tasks_app.models import AuditEntry, Credential, Namespace
from tests.support.domain.credentials import DEFAULT_ACTIONS
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import Tenant, make_tenant
from tests.tasks_app.management.commands import failure, json_output, output

run, refusal = (partial(how, "orbit_credential") for how in (output, failure))


def where(tenant: Tenant) -> tuple[str, ...]:
    name = Namespace.objects.get(namespace_id=tenant.namespace_id).name
    return ("--application", "shop", "--namespace", name)


def issued(tenant: Tenant, path: Path, *arguments: str) -> dict[str, Any]:
    said = run("issue", *where(tenant), *arguments, "--output", path)
    members = dict(json.loads(path.read_text()))
    assert members["token"] not in said and "orbit_" not in said
    return members


def listed() -> dict[str, dict[str, Any]]:
    return {one["credential_id"]: one for one in json_output("orbit_credential", "list")}


def test_issues_into_a_file_for_its_owner_alone(tenant: Tenant, tmp_path: Path) -> None:
    members = issued(tenant, tmp_path / "c")
    assert stat.S_IMODE((tmp_path / "c").stat().st_mode) == 0o600
    assert set(members["actions"]) == DEFAULT_ACTIONS
    principal = authenticate(members["token"])
    assert (principal.credential_id, principal.namespace_id) == (members["credential_id"], tenant.namespace_id)
    assert principal.actions == DEFAULT_ACTIONS
    assert principal.queue_scope is None and principal.expires_at is None
    assert members["queues"] == {"main": tenant.queue_id}
    assert members["policy"] == "AGED"


def test_issues_what_was_asked_for(tenant: Tenant, tmp_path: Path) -> None:
    tenant.queue("other")
    members = issued(
        tenant, tmp_path / "c", "--queue-scope", "main", "--actions", "tasks:read,tasks:submit", "--expires-in", "90"
    )
    principal = authenticate(members["token"])
    assert principal.actions == {"tasks:read", "tasks:submit"}
    assert principal.queue_scope == {tenant.queue_id}
    credential = Credential.objects.get(credential_id=members["credential_id"])
    assert credential.expires_at is not None
    assert (credential.expires_at - credential.created_at).total_seconds() == 90
    assert members["queues"] == {"main": tenant.queue_id}


@in_turn(
    ("option", "values"),
    [("--queue-scope", ("no such queue", "Main")), ("--actions", ("tasks:eat", "")), ("--expires-in", ("0", "-5"))],
)
def test_refuses_what_cannot_be_and_leaves_no_file(tenant: Tenant, tmp_path: Path, option: str, values: Any) -> None:
    for value in values:
        refusal("issue", *where(tenant), option, value, "--output", tmp_path / "c")
    assert not (tmp_path / "c").exists()
    assert Credential.objects.count() == 1


@pytest.mark.parametrize("verb", ["issue", "rotate"])
def test_refuses_to_overwrite_a_file(tenant: Tenant, tmp_path: Path, verb: str) -> None:
    (tmp_path / "c").write_text("mine")
    arguments = where(tenant) if verb == "issue" else (tenant.credential_id, "--overlap", "5")
    assert "not overwritten" in refusal(verb, *arguments, "--output", tmp_path / "c")
    assert (tmp_path / "c").read_text() == "mine"
    assert authenticate(tenant.token).expires_at is None


def test_lists_without_tokens(tenant: Tenant, tmp_path: Path) -> None:
    members = issued(tenant, tmp_path / "c", "--queue-scope", "main", "--actions", "tasks:read", "--expires-in", "60")
    make_tenant(application="another")

    mine = listed()[members["credential_id"]]

    assert mine["token_prefix"] == members["token"][:12]
    assert (mine["application"], mine["status"], mine["queues"]) == ("shop", "active", ["main"])
    assert mine["actions"] == ["tasks:read"] and mine["last_used_at"] is None
    assert members["token"] not in run("list") + run("list", "--json")
    assert members["credential_id"] in run("list", "--application", "shop")
    assert members["credential_id"] not in run("list", "--application", "another")
    assert members["credential_id"] not in run("list", *where(tenant)[:2], "--namespace", "elsewhere")


def test_revoke_ends_a_credential_and_can_be_repeated(tenant: Tenant) -> None:
    assert "is revoked" in run("revoke", tenant.credential_id, "--reason", "it was in a log")
    with pytest.raises(Unauthenticated):
        authenticate(tenant.token)
    assert listed()[tenant.credential_id]["status"] == "revoked"
    assert "was already revoked" in run("revoke", tenant.credential_id)
    entry = AuditEntry.objects.get(action="credential.revoke")
    assert (entry.object_id, entry.reason, entry.actor) == (tenant.credential_id, "it was in a log", "orbit_credential")


def test_rotate_gives_the_same_rights_and_ends_the_old_one_after_the_overlap(tenant: Tenant, tmp_path: Path) -> None:
    old = issued(tenant, tmp_path / "old", "--queue-scope", "main", "--actions", "tasks:read")

    said = run("rotate", old["credential_id"], "--overlap", "3600", "--output", tmp_path / "new")

    new = json.loads((tmp_path / "new").read_text())
    assert new["token"] not in said and new["token"] != old["token"]
    first, second = authenticate(old["token"]), authenticate(new["token"])
    assert (second.actions, second.queue_scope) == (first.actions, first.queue_scope)
    for name in ("queues", "policy", "namespace_id", "actions"):
        assert new[name] == old[name]
    assert listed()[old["credential_id"]]["rotated_to"] == new["credential_id"]
    Credential.objects.filter(credential_id=old["credential_id"]).update(created_at=0, expires_at=1)
    with pytest.raises(Unauthenticated):
        authenticate(old["token"])
    assert listed()[old["credential_id"]]["status"] == "expired"


def test_rotate_keeps_the_end_unless_another_is_said(tenant: Tenant, tmp_path: Path) -> None:
    old = issued(tenant, tmp_path / "old", "--expires-in", "90")

    def ends_at(name: str, *more: str) -> Any:
        run("rotate", old["credential_id"], "--overlap", "30", "--output", tmp_path / name, *more)
        return listed()[json.loads((tmp_path / name).read_text())["credential_id"]]["expires_at"]

    before = listed()[old["credential_id"]]["expires_at"]
    assert ends_at("kept") == before
    assert ends_at("longer", "--expires-in", "900") > before
    assert ends_at("never", "--never-expires") is None
    with pytest.raises(CommandError, match="not allowed with"):
        ends_at("both", "--never-expires", "--expires-in", "9")


def test_rotate_of_what_is_gone_is_an_error_and_leaves_no_file(tenant: Tenant, tmp_path: Path) -> None:
    run("revoke", tenant.credential_id)
    for identity in (tenant.credential_id, "0" * 32):
        assert "no such credential" in refusal("rotate", identity, "--overlap", "5", "--output", tmp_path / "new")
    assert not (tmp_path / "new").exists()


def test_worker_access_adds_the_actions_of_a_worker(tenant: Tenant, tmp_path: Path) -> None:
    members = issued(tenant, tmp_path / "c", "--actions", "tasks:read,workers:connect", "--worker-access")

    assert sorted(members["actions"]) == ["tasks:read", "workers:connect", "workers:consume"]
