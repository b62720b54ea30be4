"""The fairness key of a task over HTTP: submits, plans, replays, lists and bulk cancellation."""

from typing import Any
from urllib.parse import quote

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.plans import firing
from tasks_app.domain.queries import task_lists
from tasks_app.models import Plan
from tasks_app.states import TaskState
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import Tenant

INVALID_KEYS = ["", "x" * 129, " x", "a\nb", "a\0b"]


def key_of(caller: Caller, task_id: str) -> str | None:
    return caller.get(f"/v1/tasks/{task_id}").expect(200).data["task"].get("fairness_key")


def listed(caller: Caller, query: str) -> list[str]:
    return [task["task_id"] for page in caller.pages(f"/v1/tasks?{query}") for task in page["items"]]


@pytest.mark.smoke
def test_a_task_shows_its_key_only_if_it_has_one(caller: Caller):
    keyed, plain = caller.submitted(fairness_key="客户 42"), caller.submitted()
    assert keyed["fairness_key"] == key_of(caller, keyed["task_id"]) == "客户 42"
    assert not {"fairness_key", "superseded_by"} & plain.keys()
    assert [task.get("fairness_key") for task in caller.items("/v1/tasks")] == [None, "客户 42"]


@in_turn("key", [*INVALID_KEYS, None, 42])
def test_an_invalid_key_is_400_and_nothing_is_written(key: Any, caller: Caller):
    plan = {"name": "nightly", "definition": caller.plan_definition(task={"fairness_key": key})}
    with f.nothing_changes():
        assert caller.submit(fairness_key=key).expect(400).fields == ["fairness_key"]
        assert caller.post("/v1/plans", plan).expect(400).fields == ["definition.task.fairness_key"]
        assert caller.post("/v1/tasks:cancel", {"fairness_key": key, "all": True}).expect(400).fields == [
            "fairness_key"
        ]


@in_turn("key", INVALID_KEYS)
def test_a_list_refuses_a_key_that_no_task_can_have(key: str, caller: Caller):
    assert caller.get(f"/v1/tasks?fairness_key={quote(key)}").expect(400).fields == ["fairness_key"]


def test_an_idempotency_key_conflicts_if_the_fairness_key_differs(caller: Caller):
    caller.submit(key="k", fairness_key="a").expect(201)
    caller.submit(key="k", fairness_key="a").expect(200)
    caller.submit(key="k", fairness_key="b").expect(409, "IDEMPOTENCY_CONFLICT")
    caller.submit(key="k").expect(409, "IDEMPOTENCY_CONFLICT")


def test_each_item_of_a_batch_has_its_own_key(caller: Caller):
    items = [{"idempotency_key": f"k{key}", "task": caller.task_body(fairness_key=key)} for key in ("a", "", "b")]
    first, invalid, last = caller.post("/v1/tasks:batch", {"items": items}).expect(200).data["items"]
    assert [key_of(caller, item["receipt"]["task_id"]) for item in (first, last)] == ["a", "b"]
    assert invalid["error"]["details"][0]["field"] == "items[1].task.fairness_key"


def test_a_plan_gives_its_tasks_the_key_of_its_active_definition(caller: Caller):
    sync = {"source": "shop", "worker_id": "a" * 32}
    for key in ("a", "b"):
        plans = [{"name": "nightly", "definition": caller.plan_definition(task={"fairness_key": key})}]
        caller.post("/v1/plans:sync", {**sync, "plans": plans}).expect(200)
        (plan,) = caller.items("/v1/plans")
        task = caller.post(f"/v1/plans/{plan['plan_id']}:trigger", key=key).expect(201).data["task"]
        assert plan["definition"]["task"]["fairness_key"] == task["fairness_key"] == key


def test_a_plan_that_comes_due_gives_its_task_the_key(caller: Caller):
    plan = caller.planned(misfire="FIRE_ONCE", task={"fairness_key": "a"})
    activated_at = f.now() - 3601 * f.SECOND
    Plan.objects.filter(pk=plan["plan_id"]).update(
        activated_at=activated_at, next_fire_at=activated_at + 3600 * f.SECOND
    )
    firing.fire_plan(plan["plan_id"])
    assert [task["plan_id"] for task in caller.items("/v1/tasks?fairness_key=a")] == [plan["plan_id"]]


def test_a_retry_keeps_the_key(caller: Caller, tenant: Tenant):
    offer = f.running(tenant, fairness_key="a", retry=RetryPolicy.safe())
    f.finish(offer, Report.FAILED)
    assert listed(caller, "fairness_key=a&state=SCHEDULED") == [f.id_of(offer)]


def test_single_and_bulk_replays_keep_the_key(caller: Caller, tenant: Tenant):
    first, _second = (f.id_of(f.in_state(tenant, TaskState.FAILED, fairness_key=key)) for key in "ab")
    assert caller.post(f"/v1/tasks/{first}:replay", key="k").expect(201).data["task"]["fairness_key"] == "a"
    selection = {"queue_id": tenant.queue_id, "limit": 10}
    (item,) = caller.post("/v1/tasks:replay", selection, key="k").expect(200).data["items"]
    assert key_of(caller, item["receipt"]["task_id"]) == "b"


def test_a_superseded_task_names_its_successor_and_a_bulk_replay_skips_it(caller: Caller, tenant: Tenant):
    replaced, canceled = (f.id_of(f.in_state(tenant, TaskState.CANCELED)) for _ in range(2))
    f.set_columns(replaced, superseded_by=canceled)
    assert caller.get(f"/v1/tasks/{replaced}").expect(200).data["task"]["superseded_by"] == canceled
    selection = {"queue_id": tenant.queue_id, "limit": 10, "states": ["CANCELED"]}
    items = caller.post("/v1/tasks:replay", selection, key="k").expect(200).data["items"]
    assert [item["source_task_id"] for item in items] == [canceled]


@pytest.mark.parametrize("stretch_rows", [2, 5000])
def test_a_list_has_the_tasks_of_exactly_that_key_in_all_queues_of_the_scope(
    stretch_rows: int, caller: Caller, tenant: Tenant, foreign_caller: Caller, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(task_lists, "LIST_SCAN_ROWS", stretch_rows)
    other_queue = f.make_queue(tenant)
    ended = f.id_of(f.in_state(tenant, TaskState.SUCCEEDED, fairness_key="a"))
    ready = f.submit(tenant, fairness_key="a", resource_key="r")
    elsewhere = f.submit(tenant, fairness_key="a", queue_id=other_queue)
    f.submit_together(tenant, {}, *({"fairness_key": key, "resource_key": "r"} for key in ("A", "á", "ab")))
    foreign_caller.submitted(fairness_key="a")

    assert listed(caller, "fairness_key=a&limit=2") == [elsewhere, ready, ended]
    assert listed(caller, f"fairness_key=a&queue_id={tenant.queue_id}") == [ready, ended]
    assert listed(caller, "fairness_key=a&state=SUCCEEDED") == [ended]
    assert listed(caller, "fairness_key=a&resource_key=r") == [ready]
    assert listed(caller, "fairness_key=%25") == []
    assert listed(Caller.of(tenant, queue_ids=[other_queue]), "fairness_key=a") == [elsewhere]


def test_a_cursor_is_valid_only_for_its_key(caller: Caller, tenant: Tenant):
    f.submit_many(tenant, 2, fairness_key="a")
    cursor = caller.get("/v1/tasks?fairness_key=a&limit=1").expect(200).data["next_cursor"]
    for query in ("fairness_key=b&", ""):
        assert caller.get(f"/v1/tasks?{query}cursor={cursor}").expect(400).fields == ["cursor"]


def test_canceling_by_key_spares_all_other_tasks(caller: Caller, tenant: Tenant):
    wanted = [f.submit(tenant, fairness_key="a"), f.submit(tenant, fairness_key="a", delay_ms=60_000)]
    f.submit_together(tenant, {}, {"fairness_key": "A"})
    assert caller.post("/v1/tasks:cancel", {"fairness_key": "a"}).expect(200).data["canceled"] == 2
    assert listed(caller, "state=CANCELED") == wanted[::-1]
