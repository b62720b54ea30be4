"""`GET /v1/unknown-tasks` and `POST /v1/tasks:reconcile`."""

from typing import Any

import pytest

from tasks_app.api.views import unknown_views
from tasks_app.contract.rulings import Report
from tasks_app.domain import unknown
from tasks_app.domain.core.reconciliation import Decision, reconcile
from tasks_app.models import AuditEntry
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World
from tests.tasks_app.api.callers import ABSENT, Answer, Caller
from tests.tasks_app.factories import Tenant


def lost(tenant: Tenant, count: int) -> list[str]:
    return [World(tenant).unknown().task_id for _ in range(count)]


def seen(*task_ids: str) -> list[dict[str, str]]:
    return [{"task_id": task_id, "revision": str(f.row(task_id).revision)} for task_id in task_ids]


def resolve(caller: Caller, tasks: Any, decision: str = "RETRY", reason: str = "checked") -> Answer:
    return caller.post("/v1/tasks:reconcile", {"tasks": tasks, "decision": decision, "reason": reason})


def skipped(answer: Answer) -> dict[str, str]:
    return {item["task_id"]: item["code"] for item in answer.expect(200).data["skipped"]}


@pytest.fixture(autouse=True)
def enough_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unknown_views, "WORK_SECONDS", 600)


def test_the_list_pages_through_one_incident(tenant: Tenant, caller: Caller):
    task_ids = lost(tenant, 3)
    f.finish(f.running(tenant), Report.UNKNOWN)
    items = caller.get("/v1/unknown-tasks").expect(200).data["items"]
    assert [item["cause"] for item in items] == [*["WORKER_LOST"] * 3, "REPORTED"]

    path = f"/v1/unknown-tasks?limit=2&incident_id={items[0]['incident_id']}"
    first = caller.get(path).data
    second = caller.get(f"{path}&cursor={first['next_cursor']}").data

    assert [item["task_id"] for item in first["items"] + second["items"]] == task_ids
    assert second["next_cursor"] is None
    assert caller.get("/v1/unknown-tasks?handler=other").data["items"] == []


@pytest.mark.parametrize(("decision", "state"), [("SUCCEEDED", "SUCCEEDED"), ("FAILED", "FAILED"), ("RETRY", "READY")])
def test_a_repeated_request_audits_each_task_once(tenant: Tenant, caller: Caller, decision: str, state: str):
    task_ids = lost(tenant, 2)
    tasks = seen(*task_ids)
    for _ in range(2):
        assert resolve(caller, tasks, decision).data == {"resolved": task_ids, "skipped": [], "remaining": []}
    assert {f.state(task_id) for task_id in task_ids} == {state}
    audited = AuditEntry.objects.filter(action__startswith="task.reconcile_", reason="checked")
    assert sorted(entry.object_id for entry in audited) == task_ids


def test_a_task_that_became_unknown_again_is_skipped(tenant: Tenant, caller: Caller):
    changed, other = lost(tenant, 2)
    tasks = seen(changed, other)
    f.reconcile(tenant, changed, Decision.RETRY)
    f.lose(f.run_one(tenant))
    assert skipped(resolve(caller, tasks)) == {changed: "REVISION_CONFLICT"}
    assert (f.state(changed), f.state(other)) == ("UNKNOWN", "READY")


def test_a_decision_just_before_the_lock_wins(tenant: Tenant, caller: Caller, monkeypatch):
    (task_id,) = lost(tenant, 1)

    def overtaken(*arguments: Any, **options: Any) -> None:
        f.reconcile(tenant, task_id, Decision.SUCCEEDED)
        reconcile(*arguments, **options)

    monkeypatch.setattr(unknown, "reconcile", overtaken)
    assert skipped(resolve(caller, seen(task_id))) == {task_id: "REVISION_CONFLICT"}
    assert f.state(task_id) == "SUCCEEDED"


def test_an_open_step_can_be_retried_but_its_task_cannot_succeed(tenant: Tenant, caller: Caller):
    task_id = World(tenant).half_done().task_id
    assert skipped(resolve(caller, seen(task_id), "SUCCEEDED")) == {task_id: "FAILED_PRECONDITION"}
    assert resolve(caller, seen(task_id)).data["resolved"] == [task_id]
    assert [step["name"] for step in caller.get(f"/v1/tasks/{task_id}/steps").data["items"]] == ["price"]


def test_a_canceled_task_is_not_restarted(tenant: Tenant, caller: Caller):
    offer = f.running(tenant)
    f.cancel(tenant, offer)
    f.lose(offer)
    assert skipped(resolve(caller, seen(f.id_of(offer)))) == {}
    assert f.state(offer) == "CANCELED"


def test_a_late_report_of_success_is_not_overruled(tenant: Tenant, caller: Caller):
    offer = f.running(tenant)
    f.lose(offer)
    tasks = seen(f.id_of(offer))
    f.finish(offer)
    assert skipped(resolve(caller, tasks)) == {f.id_of(offer): "FAILED_PRECONDITION"}
    assert resolve(caller, tasks, "SUCCEEDED").data["resolved"] == [f.id_of(offer)]


def test_a_late_report_just_before_the_lock_is_not_overruled(tenant: Tenant, caller: Caller, monkeypatch):
    f.lose(offer := f.running(tenant))

    def overtaken(*arguments: Any, **options: Any) -> None:
        f.finish(offer)
        reconcile(*arguments, **options)

    monkeypatch.setattr(unknown, "reconcile", overtaken)
    assert skipped(resolve(caller, seen(f.id_of(offer)))) == {f.id_of(offer): "FAILED_PRECONDITION"}
    assert f.state(offer) == "UNKNOWN"


def test_other_tenants_and_queues_are_out_of_reach(tenant: Tenant, foreign_caller: Caller):
    (task_id,) = lost(tenant, 1)
    scoped = Caller.of(tenant, queue_ids=[tenant.queue()])
    for stranger, code in ((foreign_caller, "NOT_FOUND"), (scoped, "PERMISSION_DENIED")):
        assert stranger.get("/v1/unknown-tasks").data["items"] == []
        assert skipped(resolve(stranger, seen(task_id))) == {task_id: code}
    assert f.state(task_id) == "UNKNOWN"


def test_a_request_that_runs_out_of_time_lists_the_rest(tenant: Tenant, caller: Caller, monkeypatch):
    monkeypatch.setattr(unknown_views, "WORK_SECONDS", 0)
    first, second = lost(tenant, 2)
    assert resolve(caller, seen(first, second)).data == {"resolved": [first], "skipped": [], "remaining": [second]}


def test_an_invalid_request_resolves_nothing(tenant: Tenant, caller: Caller):
    tasks = seen(*lost(tenant, 1))
    answers = {
        "tasks": resolve(caller, []),
        "tasks[1].task_id": resolve(caller, tasks * 2),
        "tasks[1].revision": resolve(caller, [*tasks, {"task_id": ABSENT, "revision": "x"}]),
        "decision": resolve(caller, tasks, "CONTINUE"),
        "reason": resolve(caller, tasks, reason=""),
    }
    assert [answer.expect(400).fields for answer in answers.values()] == [[field] for field in answers]
    assert f.state(tasks[0]["task_id"]) == "UNKNOWN"
