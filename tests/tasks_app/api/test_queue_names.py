"""A queue's name serves wherever its id does."""

from typing import Any

import pytest

from orbit_sdk import InvalidArgument
from orbit_sdk.testing import InMemoryOrbit
from tasks_app.models import Queue
from tests.support.in_turn import in_turn
from tests.tasks_app.api.callers import Caller


@pytest.fixture
def mail(caller: Caller) -> str:
    return caller.post("/v1/queues", {"name": "mail é"}).expect(201).data["queue"]["queue_id"]


def named(caller: Caller, queue: str = "mail é") -> dict[str, Any]:
    body = caller.task_body() | {"queue": queue}
    del body["queue_id"]
    return body


def fields(error: dict[str, Any]) -> list[str]:
    return [detail["field"] for detail in error["details"]]


@pytest.mark.smoke
@pytest.mark.each_engine
def test_a_submission_by_name_is_the_same_request_as_by_id(caller: Caller, mail: str):
    receipt = caller.post("/v1/tasks", named(caller), key="k").expect(201).data["receipt"]
    assert receipt["queue_id"] == mail
    for body in (named(caller), named(caller, mail), caller.task_body(queue_id=mail)):
        assert caller.post("/v1/tasks", body, key="k").expect(200).data["receipt"]["task_id"] == receipt["task_id"]
    assert fields(caller.post("/v1/tasks", named(caller, "MAIL é"), key="other").expect(404).json["error"]) == ["queue"]


def test_a_repeat_gets_its_receipt_after_the_queue_was_deleted(caller: Caller, mail: str):
    task = caller.post("/v1/tasks", named(caller), key="k").expect(201).data["task"]
    caller.post(f"/v1/tasks/{task['task_id']}:cancel", {"revision": "1"}).expect(200)
    caller.call("DELETE", "/v1/queues/mail%20%C3%A9").expect(200)
    assert caller.post("/v1/tasks", named(caller), key="k").expect(200).data["receipt"]["deduplicated"]
    assert fields(caller.post("/v1/tasks", named(caller), key="new").expect(404).json["error"]) == ["queue"]
    assert caller.items("/v1/queues?name=mail%20%C3%A9") == []


def test_in_a_batch_a_name_concerns_only_its_item(caller: Caller, mail: str):
    caller.post("/v1/queues", {"name": "secret"}).expect(201)
    limited = Caller.of(caller.tenant, queue_ids=[mail])
    tasks = [named(caller, queue) for queue in ("absent", "secret", " ", "mail é")]
    items = [{"idempotency_key": f"k-{index}", "task": task} for index, task in enumerate(tasks)]
    results = limited.post("/v1/tasks:batch", {"items": items}).expect(200).data["items"]
    codes = [result.get("error", {}).get("code") for result in results]
    assert codes == ["NOT_FOUND", "PERMISSION_DENIED", "INVALID_ARGUMENT", None]
    assert limited.items("/v1/queues?name=secret") == []
    limited.get("/v1/queues/secret").expect(403)


@in_turn(("members", "field"), [({"queue_id": "mail é"}, "queue_id"), ({"queue": "mail é"}, "queue")])
def test_a_malformed_id_or_both_members_refuse_the_whole_batch(caller: Caller, members: dict[str, str], field: str):
    items = [{"idempotency_key": "k", "task": caller.task_body() | members}]
    assert fields(caller.post("/v1/tasks:batch", {"items": items}).expect(400).json["error"]) == [
        f"items[0].task.{field}"
    ]


def test_the_queue_of_another_tenant_is_not_found_by_name(mail: str, foreign_caller: Caller):
    foreign_caller.post("/v1/tasks", named(foreign_caller), key="k").expect(404)
    foreign_caller.get("/v1/queues/mail%20%C3%A9").expect(404)


def test_a_new_queue_cannot_have_a_name_that_counts_as_an_id(caller: Caller):
    error = caller.post("/v1/queues", {"name": "0a" * 16}).expect(400).json["error"]
    with pytest.raises(InvalidArgument) as simulated:
        InMemoryOrbit().create_queue("0a" * 16)

    assert fields(error) == ["name"]
    assert "counts as an ID" in error["message"] and error["message"] in str(simulated.value)
    for name in ("0a" * 16 + "0", "0A" * 16):
        caller.post("/v1/queues", {"name": name}).expect(201)
        caller.get(f"/v1/queues/{name}").expect(200)


def test_a_queue_that_already_has_such_a_name_keeps_working(caller: Caller, mail: str):
    name = "0a" * 16
    Queue.objects.filter(pk=mail).update(name=name)

    assert caller.post("/v1/queues", {"name": name}).expect(409).json["error"]["details"][0]["queue_id"] == mail
    assert [queue["queue_id"] for queue in caller.items(f"/v1/queues?name={name}")] == [mail]
    caller.call("PATCH", f"/v1/queues/{mail}", {"revision": "1", "max_running": 1}).expect(200)
    caller.submitted(queue_id=mail)


def test_paths_and_the_list_of_queues_take_a_name(caller: Caller, mail: str):
    assert [queue["queue_id"] for queue in caller.items("/v1/queues?name=mail%20%C3%A9")] == [mail]
    paused = caller.post("/v1/queues/mail%20%C3%A9:pause").expect(200).data["queue"]
    assert (paused["queue_id"], paused["paused"]) == (mail, True)
    caller.get("/v1/queues/mail%20%C3%A9/stats").expect(200)
    caller.call("PATCH", "/v1/queues/mail%20%C3%A9", {"revision": "1", "max_running": 1}).expect(409)
    for path in ("/v1/queues/absent", "/v1/queues/absent/stats", "/v1/queues/absent/keys"):
        caller.get(path).expect(404)


def test_filters_take_a_name_and_an_unknown_one_matches_nothing(caller: Caller, mail: str):
    caller.submitted(delay_ms=60_000)
    task = caller.submitted(queue_id=mail, delay_ms=60_000)
    assert [one["task_id"] for one in caller.items("/v1/tasks?queue=mail%20%C3%A9")] == [task["task_id"]]
    caller.get("/v1/tasks?queue=absent").expect(404)
    caller.get(f"/v1/tasks?queue=absent&queue_id={mail}").expect(400)
    caller.get("/v1/unknown-tasks?queue=absent").expect(404)
    assert caller.items("/v1/unknown-tasks?queue=mail%20%C3%A9") == []
    for action, more in (("cancel", {}), ("run-now", {}), ("replay", {"limit": 1})):
        caller.post(f"/v1/tasks:{action}", {"queue": "absent", **more}, key="k").expect(404)
    assert caller.post("/v1/tasks:run-now", {"queue": "mail é", "delayed": True}).expect(200).data["made_due"] == 1
    assert caller.post("/v1/tasks:cancel", {"queue": "mail é"}).expect(200).data["canceled"] == 1
    for queue in ({"queue": "mail é"}, {"queue_id": mail}):
        replayed = caller.post("/v1/tasks:replay", {**queue, "states": ["CANCELED"], "limit": 5}, key="k").expect(200)
        assert [item["source_task_id"] for item in replayed.data["items"]] == [task["task_id"]]


def test_a_plan_stores_the_id_of_the_named_queue(caller: Caller, mail: str):
    def create(queue: str):
        return caller.post(
            "/v1/plans", {"name": "p", "definition": caller.plan_definition() | {"task": named(caller, queue)}}
        )

    assert fields(create("absent").expect(404).json["error"]) == ["definition.task.queue"]
    plan = create("mail é").expect(201).data["plan"]
    assert plan["definition"]["task"] == caller.task_body(queue_id=mail)
    assert caller.post(f"/v1/plans/{plan['plan_id']}:trigger", key="k").expect(201).data["task"]["queue_id"] == mail
