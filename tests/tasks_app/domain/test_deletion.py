"""Deleting plans and queues: what prevents it, what stays, and what happens to concurrent work."""

from importlib import import_module
from typing import Any

import pytest
from django.apps import apps
from django.db import connection

from tasks_app import limits
from tasks_app.domain import deletion
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.core.submission import inserts
from tasks_app.domain.plans import firing, plans, syncing
from tasks_app.domain.reports import attention
from tasks_app.domain.tenants import credentials, queues
from tasks_app.domain.upkeep import observation
from tasks_app.errors import FailedPrecondition, NotFound, QueueFull
from tasks_app.models import CredentialQueue, FairnessKey, Namespace, Plan, PlanSetWorker, Queue, Task
from tasks_app.states import Action, TaskState
from tests.support.domain.plans import come_due, definition, make, tasks_of
from tests.support.workers.sessions import open_session
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.concurrency import await_lock_wait, beside
from tests.tasks_app.factories import Tenant
from workers_app.sessions import close_session


def delete_queue(tenant: Tenant) -> Queue:
    return deletion.delete_queue(tenant.principal, tenant.queue_id, actor=SYSTEM)


def delete_plan(tenant: Tenant, plan: Plan) -> None:
    deletion.delete_plan(tenant.principal, plan.pk, actor=SYSTEM)


def sync(tenant: Tenant, *names: str) -> syncing.Synced:
    declared = [(name, definition(tenant)) for name in names]
    return syncing.sync(tenant.principal, "shop", "a" * 32, declared, aliases={}, actor=SYSTEM)


def before(monkeypatch: pytest.MonkeyPatch, module: Any, name: str, action: Any) -> None:
    """Runs the action before the next call of a function."""
    original = getattr(module, name)

    def hooked(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.setattr(module, name, original)
        action()
        return original(*args, **kwargs)

    monkeypatch.setattr(module, name, hooked)


@pytest.mark.smoke
def test_a_deleted_plan_keeps_its_history_and_frees_its_name(tenant: Tenant):
    caller, plan = Caller(tenant.token, tenant), make(tenant)
    path = f"/v1/plans/{plan.pk}"
    caller.post(f"{path}:trigger", key="first").expect(201)
    come_due(plan)

    deleted = caller.call("DELETE", path).expect(200).data["plan"]

    assert deleted["deleted_at"] and deleted["name"] == "nightly" and caller.plan(plan.pk) == deleted
    assert firing.fire_due() == 0
    caller.post(f"{path}:resume").expect(404)
    caller.post(f"{path}:trigger", key="second").expect(404)
    caller.post(f"{path}:trigger", key="first").expect(200)
    assert len(caller.items(f"{path}/firings")) == len(tasks_of(plan)) == 1
    successor = make(tenant)
    assert caller.call("DELETE", path).expect(200).data["plan"] == deleted
    assert [one["plan_id"] for one in caller.items("/v1/plans")] == [successor.pk]
    (entry,) = f.rows_of("orbit_audit_entry", "action = 'plan.delete'")
    assert "nightly" in entry.data


def test_deleted_plans_and_queues_do_not_count_against_limits(tenant: Tenant, monkeypatch):
    for name in ("PAUSED_PLANS_MAX", "PAUSED_PLANS_PER_PLAN", "NAMESPACE_QUEUES_MAX"):
        monkeypatch.setattr(limits, name, 1)
    Namespace.objects.update(max_plans=1)
    for _ in range(2):
        delete_plan(tenant, make(tenant))
    name = delete_queue(tenant).name

    queues.create(tenant.principal, queues.QueueSettings("another"), actor=SYSTEM)

    with f.refused(FailedPrecondition, "the limit is 1"):
        queues.create(tenant.principal, queues.QueueSettings(name), actor=SYSTEM)


def test_a_declared_plan_is_deleted_only_after_its_removal_or_its_programs_end(tenant: Tenant):
    sync(tenant, "kept", "dropped")
    sync(tenant, "kept")
    dropped, kept = Plan.objects.order_by("name")
    delete_plan(tenant, dropped)
    with f.refused(FailedPrecondition, "running worker"):
        delete_plan(tenant, kept)
    PlanSetWorker.objects.update(expires_at=1)

    delete_plan(tenant, kept)

    assert sync(tenant, "kept") == syncing.Synced(in_effect=True, created=["kept"])


@pytest.mark.parametrize("state", [TaskState.READY, TaskState.RUNNING, TaskState.UNKNOWN])
def test_an_unfinished_task_keeps_its_queue(tenant: Tenant, state: TaskState):
    f.in_state(tenant, state)
    with f.refused(FailedPrecondition, "unfinished tasks"):
        delete_queue(tenant)


def test_a_dead_letter_keeps_its_queue_until_it_is_dismissed(tenant: Tenant):
    task = f.row(f.in_state(tenant, TaskState.FAILED))
    with f.refused(FailedPrecondition, "dead letters"):
        delete_queue(tenant)
    replays.dismiss(tenant.principal, task.task_id, revision=task.revision, reason="old", actor=SYSTEM)
    assert delete_queue(tenant).deleted_at


def test_a_refusal_states_everything_that_keeps_the_queue(tenant: Tenant):
    f.in_state(tenant, TaskState.FAILED)
    f.submit(tenant)
    for name in "abc":
        make(tenant, name)
    open_session(tenant)

    with f.refused(FailedPrecondition, r"the plan .*other plans .*\(2\).*unfinished.*dead letters.*worker") as refusal:
        delete_queue(tenant)

    assert len(refusal.value.details) == 4


def test_no_plan_can_submit_to_a_deleted_queue(tenant: Tenant):
    plan = make(tenant)
    plans.pause(tenant.principal, plan.pk, note=None, actor=SYSTEM)
    with f.refused(FailedPrecondition, "the plan nightly"):
        delete_queue(tenant)
    plans.add_version(tenant.principal, plan.pk, definition(tenant, task={"queue_id": tenant.queue()}), actor=SYSTEM)
    plans.activate(tenant.principal, plan.pk, version=2, revision=3, actor=SYSTEM)

    delete_queue(tenant)

    with f.refused(NotFound, "was deleted"):
        plans.activate(tenant.principal, plan.pk, version=1, revision=4, actor=SYSTEM)
    for create in (make, sync):
        with f.refused(NotFound, "was deleted"):
            create(tenant, "new")


def test_a_connected_worker_keeps_its_queue_and_a_disconnected_one_can_return(tenant: Tenant):
    session_id = open_session(tenant).session_id
    with f.refused(FailedPrecondition, "connected worker"):
        delete_queue(tenant)
    close_session(session_id, "c" * 32)
    delete_queue(tenant)
    assert open_session(tenant, session_id=session_id).resumed


def test_a_deleted_queue_is_not_reported_and_returns_without_its_settings(tenant: Tenant):
    f.change_queue(tenant, max_running=0)
    f.set_key(tenant, "customer", paused=True)
    f.pause(tenant)

    name = delete_queue(tenant).name

    assert attention.full_queues().count == attention.paused_queues().count == FairnessKey.objects.count() == 0
    assert observation._chosen_queues() == ([], set())
    queues.create(tenant.principal, queues.QueueSettings(name), actor=SYSTEM)
    assert [f.submit(tenant, fairness_key="customer")] == f.claim_ids(tenant)


def test_a_scope_does_not_widen_when_its_only_queue_is_deleted(tenant: Tenant):
    scoped = Caller.of(tenant, queue_ids=[tenant.queue_id])

    scoped.call("DELETE", f"/v1/queues/{tenant.queue_id}").expect(200)

    scoped.call("DELETE", f"/v1/queues/{tenant.queue()}").expect(403)
    assert credentials.scope_of(CredentialQueue.objects.get().credential_id)[1] == {}


def test_a_scope_covers_a_queue_that_only_an_unrestricted_credential_can_create_again(tenant: Tenant):
    scoped = Caller.of(tenant, queue_ids=[tenant.queue_id])
    name = delete_queue(tenant).name
    scoped.post("/v1/queues", {"name": name}).expect(403)

    queues.create(tenant.principal, queues.QueueSettings(name), actor=SYSTEM)

    assert [queue["name"] for queue in scoped.items("/v1/queues")] == [name]


def test_a_refusal_does_not_name_a_plan_that_the_credential_cannot_read(tenant: Tenant):
    make(tenant, "invoices-of-alice")
    caller = Caller.of(tenant, actions=[Action.QUEUES_MANAGE])
    assert "alice" not in str(caller.call("DELETE", f"/v1/queues/{tenant.queue_id}").expect(409).json)


def test_reversing_the_migration_leaves_open_queues_and_stopped_plans_with_valid_names(tenant: Tenant):
    for name in ("n" * 128, "n" * 128, "once"):
        delete_plan(tenant, make(tenant, name))
    sync(tenant, "declared")
    PlanSetWorker.objects.update(expires_at=1)
    delete_plan(tenant, Plan.objects.get(name="declared"))
    delete_queue(tenant)

    import_module("tasks_app.migrations.0036_deleted_queues_and_plans").undelete(apps, connection.schema_editor())

    older, newer, once = Plan.objects.filter(paused=True).order_by("created_at")
    assert (older.name, newer.name, once.name) == (f"{'n' * 95}-{older.pk}", "n" * 128, "once")
    assert sync(tenant, "declared").updated and Plan.objects.get(name="declared").next_fire_at
    assert [f.submit(tenant)] == f.claim_ids(tenant)


@pytest.mark.server_only("SQLite has one writer at a time")
class TestRaces:
    @pytest.mark.parametrize("is_replay", [False, True])
    def test_a_submission_that_has_read_the_queue_adds_no_task(self, tenant: Tenant, monkeypatch, is_replay: bool):
        source = f.id_of(f.in_state(tenant, TaskState.CANCELED))
        before(monkeypatch, inserts, "write_tasks", lambda: beside(lambda: delete_queue(tenant)).result())
        with pytest.raises(QueueFull):
            replays.replay(tenant.principal, source, key="k") if is_replay else f.submit(tenant)
        assert Task.objects.get().replayed_as is None

    def test_a_firing_that_has_read_the_plan_adds_no_task(self, tenant: Tenant, monkeypatch):
        come_due(plan := make(tenant))
        before(monkeypatch, firing, "_record_fired", lambda: beside(lambda: delete_plan(tenant, plan)).result())
        firing.fire_due()
        assert Plan.objects.get().deleted_at and not tasks_of(plan) and not plan.firings.exists()

    def test_a_deletion_waits_for_a_plan_that_is_being_created(self, tenant: Tenant, monkeypatch):
        deletions = []

        def start_deleting() -> None:
            deletions.append(beside(lambda: delete_queue(tenant)))
            await_lock_wait()

        before(monkeypatch, plans, "insert", start_deleting)
        make(tenant)
        assert isinstance(deletions[0].outcome(), FailedPrecondition)
