"""`/v1/workers`: who is connected, and draining one."""

import json
from typing import Any

import pytest

from tasks_app.models import AuditEntry
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import ABSENT, Caller
from tests.tasks_app.factories import Tenant
from tests.workers_app.connected import connected_session
from workers_app.models import WorkerSession


@pytest.fixture
def caller(tenant: Tenant) -> Caller:
    return Caller(tenant.token, tenant)


def names(caller: Caller, query: str = "") -> list[Any]:
    return [worker["worker_name"] for page in caller.pages(f"/v1/workers?limit=1{query}") for worker in page["items"]]


def test_a_worker_is_listed_with_its_handlers_version_and_load(tenant: Tenant, caller: Caller):
    task = f.running(tenant)
    session = connected_session(tenant, sdk="example/1 app/2024.1", capacity=4)
    f.set_columns(task, session_id=session.pk)
    (worker,) = caller.items("/v1/workers")
    assert worker.pop("connected_at").endswith("Z")
    assert worker == {
        "session_id": session.pk,
        "worker_name": "w",
        "node_id": "node",
        "sdk": "example/1",
        "app_version": "2024.1",
        "queues": ["main"],
        "handlers": [{"handler": "h", "handler_version": "v1"}],
        "capacity": 4,
        "running": 1,
        "draining": False,
    }


def test_only_the_connected_workers_that_match_and_are_in_scope_are_listed(tenant: Tenant, caller: Caller):
    mail = f.make_queue(tenant, "mail")
    connected_session(tenant, worker_name="old", sdk="s app/1")
    connected_session(tenant, worker_name="both", sdk="s app/11", queue_ids=json.dumps([tenant.queue_id, mail]))
    connected_session(tenant, worker_name="gone", connection_id=None, disconnected_at=f.now())
    connected_session(tenant, worker_name="on a dead server", seen_at=f.now() - 60 * f.SECOND)
    connected_session(f.make_tenant(), worker_name="foreign")

    assert names(caller) == ["old", "both"]
    assert names(caller, "&app_version=1") == ["old"]
    assert names(caller, "&queue=mail") == names(caller, f"&queue_id={mail}") == ["both"]
    caller.get("/v1/workers?queue=absent").expect(404, "NOT_FOUND")
    scoped = Caller.of(tenant, queue_ids=[mail])
    assert [worker["queues"] for worker in scoped.items("/v1/workers")] == [["mail"]]
    scoped.get("/v1/workers?queue=main").expect(403, "PERMISSION_DENIED")


def test_a_drain_is_recorded_once(tenant: Tenant, caller: Caller):
    session = connected_session(tenant)
    for _ in range(2):
        assert (
            caller.post(f"/v1/workers/{session.pk}:drain", {"reason": "moving"}).expect(200).data["worker"]["draining"]
        )
    assert WorkerSession.objects.get(pk=session.pk).drain_requested_at is not None
    assert [entry.reason for entry in AuditEntry.objects.filter(action="worker.drain")] == ["moving"]


def test_a_drain_needs_a_connected_worker_of_the_namespace_with_all_its_queues_in_scope(tenant: Tenant, caller: Caller):
    shared = connected_session(tenant, queue_ids=json.dumps([tenant.queue_id, tenant.queue()]))
    gone = connected_session(tenant, connection_id=None, disconnected_at=f.now())
    for session_id in (ABSENT, gone.pk, connected_session(f.make_tenant()).pk):
        caller.post(f"/v1/workers/{session_id}:drain").expect(404, "NOT_FOUND")
    path = f"/v1/workers/{shared.pk}:drain"
    Caller.of(tenant, queue_ids=[tenant.queue_id]).post(path).expect(403, "PERMISSION_DENIED")
    assert caller.post(path, {"reason": ""}).expect(400).error["details"][0]["field"] == "reason"
    assert not WorkerSession.objects.filter(namespace_id=tenant.namespace_id).exclude(drain_requested_at=None)
