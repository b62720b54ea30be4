"""`orbit_namespace set-policy`: tasks stay, and follow the new policy."""

import json
from dataclasses import replace

import pytest

from orbit_sdk.contrib.django.defining.submissions import orbit_priority
from orbit_sdk.states import Policy
from tasks_app.domain.controls.replays import replay
from tasks_app.domain.tenants.credentials import authenticate
from tasks_app.domain.upkeep import policy_change
from tasks_app.domain.upkeep.rechecks import recheck_resource_keys
from tasks_app.errors import IdempotencyConflict
from tasks_app.management.secret_files import refresh_policy
from tasks_app.models import AuditEntry, Namespace
from tasks_app.models.nodes import Node
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.books import assert_balanced
from tests.tasks_app.management.commands import failure, output

pytestmark = pytest.mark.each_engine


def words(tenant, policy):
    namespace = Namespace.objects.get(pk=tenant.namespace_id)
    return "orbit_namespace", "set-policy", namespace.application.name, namespace.name, policy


def changed(tenant, policy):
    output(*words(tenant, policy))
    recheck_resource_keys()
    principal = authenticate(tenant.token)
    return replace(tenant, principal=principal, policy=principal.policy)


@pytest.mark.parametrize("keys", [{}, {"fairness_key": "a"}, {"resource_key": "r", "fairness_key": "a"}])
@pytest.mark.parametrize(("before", "after"), [("AGED", "STRICT"), ("STRICT", "AGED")])
def test_waiting_tasks_follow_the_new_policy(database, monkeypatch, keys, before, after):
    monkeypatch.setattr(policy_change, "ROWS_PER_STATEMENT", 1)
    tenant = f.make_tenant(policy=before)
    old = f.submit(tenant, priority=1, **keys)
    f.execute("UPDATE orbit_task SET available_at = available_at - 300000000")
    urgent = f.submit(tenant, priority=9, **keys)

    tenant = changed(tenant, after)

    assert_balanced()
    for expected in (urgent, old) if after == "STRICT" else (old, urgent):
        assert f.id_of(offer := f.run_one(tenant)) == expected
        f.finish(offer)
    assert AuditEntry.objects.get(action="namespace.set").actor == "orbit_namespace"


def test_negative_priorities_become_zero_also_in_a_replay(database):
    tenant = f.make_tenant(policy="STRICT", default_priority=-3)
    states = (f.TaskState.CANCELED, f.TaskState.RUNNING, f.TaskState.SCHEDULED)
    canceled, *unfinished = [f.in_state(tenant, state) for state in states]
    foreign = f.submit(f.make_tenant(policy="STRICT"), priority=-3)

    tenant = changed(tenant, "aged")

    again = replay(tenant.principal, canceled, key="k").task_id
    assert [f.row(task).priority for task in (*unfinished, again, foreign)] == [0, 0, 0, -3]


def test_earlier_submissions_can_be_repeated(tenant):
    first = f.submit(tenant, key="aged")
    tenant = changed(tenant, "STRICT")
    assert f.submit(tenant, key="aged") == first

    second, negative = f.submit(tenant, key="strict"), f.submit(tenant, key="negative", priority=-1)
    f.submit(tenant, key="zero", priority=0)
    with pytest.raises(IdempotencyConflict):
        f.submit(tenant, key="zero")

    tenant = changed(tenant, "AGED")
    assert (f.submit(tenant, key="strict"), f.submit(tenant, key="negative", priority=-1)) == (second, negative)


@pytest.mark.parametrize(("before", "after"), [(Policy.AGED, Policy.STRICT), (Policy.STRICT, Policy.AGED)])
def test_a_workflow_finds_the_django_tasks_that_it_has_published(database, before, after):
    tenant = f.make_tenant(policy=before.value)
    parent = f.running(tenant)

    def publish(priority, level, args=()):
        payload = json.dumps({"args": args, "kwargs": {}, "priority": priority})
        try:
            return f.submit_child(tenant, parent, key=f"child{priority}", payload=payload, priority=level)
        except IdempotencyConflict as conflict:  # The SDK reads it likewise.
            (details,) = conflict.details
            return details["task_id"] if details.get("same_call") else None

    children = {one: publish(one, orbit_priority(one, before)) for one in (-100, -10, -1, 1, 2, 100)}
    tenant = changed(tenant, after.value)

    assert {one: publish(one, orbit_priority(one, after)) for one in children} == children
    assert publish(1, orbit_priority(1, after), args=[7]) is None


@pytest.mark.parametrize("replacement", [None, 0])
def test_a_workflow_can_give_up_a_negative_priority_that_aged_refuses(strict_tenant, replacement):
    parent = f.running(strict_tenant)
    child = f.submit_child(strict_tenant, parent, key="low", priority=-1)
    with pytest.raises(IdempotencyConflict):
        f.submit_child(strict_tenant, parent, key="low", priority=replacement)

    assert f.submit_child(changed(strict_tenant, "AGED"), parent, key="low", priority=replacement) == child


def test_settings_that_need_strict_are_named(strict_tenant):
    strict_tenant.queue("heavy", weight=3)
    Caller.of(strict_tenant).planned("nightly", task={"priority": -1})

    message = failure(*words(strict_tenant, "AGED"))

    assert "the queue heavy has a weight" in message and "the schedule nightly has a negative priority" in message


def test_a_server_that_starts_meanwhile_undoes_the_change(tenant, monkeypatch):
    task = f.submit(tenant, priority=5)

    def start_server(tx, namespace_id):
        Node.objects.create(pk="web-1", incarnation="a" * 32, state="SERVING", started_at=0, heartbeat_at=tx.now_us)

    monkeypatch.setattr(policy_change.resource_keys, "mark_waiting_keys", start_server)

    assert "servers are running: web-1" in failure(*words(tenant, "STRICT"))
    assert (Namespace.objects.get().policy, f.row(task).tier) == ("AGED", 0)


def test_the_development_servers_credentials_file_follows(database, tmp_path):
    path = tmp_path / "credentials.json"
    output("orbit_bootstrap", "--application=a", "--namespace=n", "--environment=development", f"--output={path}")
    before = json.loads(path.read_text())
    output("orbit_namespace", "set-policy", "a", "n", "STRICT")

    refresh_policy(path)

    assert (json.loads(path.read_text()), path.stat().st_mode & 0o777) == ({**before, "policy": "STRICT"}, 0o600)
