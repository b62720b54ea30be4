"""Steps, waits and signals over the wire, as an external worker meets them."""

import json
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from tests.support.in_turn import in_turn
from tests.support.worker_sockets import held
from tests.workers_app.nodes import ERROR, SAFE, Frame, Node, Worker, item, task_id


@pytest.fixture
def worker(node: Node) -> Worker:
    return node.worker(steps=True, start_on_offer=True)


def step(worker: Worker, offer: Frame, name: str, event: str, **fields: Any) -> Frame:
    (answer,) = worker.request("step", items=[item("step", offer, name=name, event=event, **fields)])["items"]
    assert answer.pop("attempt_id") == offer["attempt_id"]
    return dict(answer)


def test_the_next_attempt_gets_the_recorded_steps_digit_for_digit(node: Node, worker: Worker) -> None:
    offer = worker.claim(retry=SAFE)
    assert "started" in offer
    assert step(worker, offer, "charge", "BEGUN") == {"status": "RECORDED"}
    assert step(worker, offer, "charge", "BEGUN") == {"status": "ALREADY"}
    done = {"type": "step", "seq": 900, "items": [item("step", offer, name="charge", event="DONE", result="X")]}
    worker.connection.send(json.dumps(done).replace('"X"', "1.10"))
    assert worker.expect("stepped")["items"][0]["status"] == "RECORDED"
    worker.finish(offer, "FAILED", error=ERROR, retry_after_ms=0)
    again = worker.expect("offer")
    assert "started" not in again, "what is recorded comes with the answer to `start`"
    worker.send("start", seq=901, items=[held(again)])
    assert '"steps":[{"state":"DONE","name":"charge","result":1.10}]' in worker.connection.recv(timeout=15)
    worker.finish(again)
    assert [(one["name"], one["state"], one["attempt"]) for one in node.listed(offer, "steps")] == [
        ("charge", "DONE", 1)
    ]


def test_the_answer_to_a_step_tells_of_a_cancel(node: Node, worker: Worker) -> None:
    offer = worker.run()
    node.cancel(offer)
    worker.expect("cancel")

    assert step(worker, offer, "reserve", "DONE") == {"status": "RECORDED", "cancel_requested": True}
    worker.finish(offer, "CANCELED")


def test_a_malformed_step_is_invalid_and_the_attempt_continues(worker: Worker) -> None:
    offer = worker.run(retry=SAFE)
    for name, event, more, code in (
        ("", "DONE", {}, "INVALID_ARGUMENT"),
        ("x" * 129, "DONE", {}, "INVALID_ARGUMENT"),
        ("signal:x", "DONE", {}, "INVALID_ARGUMENT"),
        ("x", "BEGUN", {"result": 1}, "INVALID_ARGUMENT"),
        ("x", "UNDONE", {}, "STEP_CONFLICT"),
        ("x", "DONE", {"result": "x" * (512 * 1024)}, "STEP_LIMIT"),
    ):
        answer = step(worker, offer, name, event, **more)
        assert (answer["status"], answer["code"]) == ("INVALID", code) and answer["message"]
    assert worker.finish(offer)["state"] == "SUCCEEDED"


def test_an_open_step_is_settled_over_the_api_and_the_task_continues(node: Node, worker: Worker) -> None:
    offer = worker.run()
    step(worker, offer, "charge", "BEGUN")
    assert worker.finish(offer)["code"] == "INVALID_ARGUMENT", "report the step first"
    left = worker.finish(offer, "UNKNOWN", error={"code": "TIMEOUT", "message": "no answer"})
    assert (left["status"], left["state"]) == ("COMMITTED", "UNKNOWN")
    decide = {"revision": left["revision"], "reason": "it stands in the provider's books", "decision": "CONTINUE"}
    path = f"/v1/tasks/{task_id(offer)}:reconcile"
    node.api.post(path, decide).expect(400)
    node.api.post(path, {**decide, "step": {"name": "other"}}).expect(409)
    node.api.post(path, {**decide, "step": {"name": "charge", "result": {"id": 7}}}).expect(200)
    (started,) = worker.start(worker.expect("offer"))
    assert started["steps"] == [{"name": "charge", "state": "DONE", "result": {"id": 7}}]
    (shown,) = node.listed(offer, "steps")
    assert shown["decided_by"] and shown["begun_at"] and shown["done_at"]


def test_a_task_waits_and_a_signal_brings_it_back(node: Node, worker: Worker) -> None:
    offer = worker.run(retry=SAFE)
    until = (datetime.now(UTC) + timedelta(days=1)).replace(microsecond=0)
    there = until.astimezone(timezone(timedelta(hours=8))).isoformat()
    waits = worker.finish(offer, "WAITING", wait={"until": there, "signals": ["approved"]})
    assert (waits["status"], waits["state"]) == ("COMMITTED", "SCHEDULED")
    detail = {"until": f"{until:%Y-%m-%dT%H:%M:%SZ}", "signals": ["approved"]}
    assert node.task(offer)["waiting"] == {"reason": "WAITS", "detail": detail}
    path, body = f"/v1/tasks/{task_id(offer)}:signal", {"name": "approved", "payload": {"by": "ann"}}
    node.api.post(path, body).expect(400)
    for _ in range(2):
        assert task_id(node.api.post(path, body, key=f"{node.queue_id}-1").expect(200).data) == task_id(offer)
    node.api.post(path, body, key=f"{node.queue_id}-2").expect(409, "ALREADY_EXISTS")
    again = worker.expect("offer")
    assert again["task"]["attempt"] == 2
    assert worker.start(again)[0]["steps"] == [{"name": "signal:approved", "state": "DONE", "result": {"by": "ann"}}]
    worker.finish(again)
    node.api.post(path, {"name": "late"}, key=f"{node.queue_id}-3").expect(409, "FAILED_PRECONDITION")


def test_a_signal_must_be_well_formed_and_come_before_the_end(node: Node, worker: Worker) -> None:
    offer = worker.run(key="one-key-for-both", retry=SAFE)
    path, largest = f"/v1/tasks/{task_id(offer)}:signal", {"name": "x" * 121, "payload": "x" * (64 * 1024 - 2)}
    node.api.post(path, largest, key="one-key-for-both").expect(200)
    for body in ({"name": "x" * 122}, {"name": ""}, {"name": "a\nb"}, {"payload": 1}):
        node.api.post(path, body, key="other").expect(400)
    node.api.post(path, {"name": "large", "payload": "x" * (64 * 1024 - 1)}, key="other").expect(413)
    worker.finish(offer)
    node.api.post(path, {"name": "late"}, key="late").expect(409)
    again = node.api.post(path, largest, key="one-key-for-both").expect(200)
    assert again.data["task"]["state"] == "SUCCEEDED", "the same key is the same signal, whatever became of the task"


def test_a_worker_without_step_support_gets_no_task_that_has_steps(node: Node) -> None:
    plain = node.worker()
    node.api.post(f"/v1/tasks/{node.submit(retry=SAFE)}:signal", {"name": "noted"}, key=node.queue_id).expect(200)
    offer = plain.expect("offer")
    assert "steps" not in plain.start(offer)[0], "signals alone hinder nobody"
    assert step(plain, offer, "label", "DONE") == {"status": "RECORDED"}
    plain.finish(offer, "FAILED", error=ERROR, retry_after_ms=0)
    waits = node.task(offer)["waiting"]
    assert (waits["reason"], waits["detail"]["steps"]) == ("NO_COMPATIBLE_WORKER", "recorded")
    knowing = node.worker(steps=True)
    (started,) = knowing.start(knowing.expect("offer"))
    assert [one["name"] for one in started["steps"]] == ["signal:noted", "label"]


def test_a_family_is_listed_canceled_and_replayed_over_the_api(node: Node, worker: Worker) -> None:
    parent = worker.run(retry=SAFE)
    api, parent_id = node.api, task_id(parent)
    assert step(worker, parent, "price", "DONE", result=5) == {"status": "RECORDED"}
    of_parent = {"parent_task_id": parent_id, "parent_fencing_token": parent["fencing_token"]}
    child_id = node.submit(delay_ms=60_000, **of_parent)
    listed = api.get(f"/v1/tasks?parent_task_id={parent_id}").expect(200).data["items"]
    assert [one["task_id"] for one in listed] == [child_id]
    worker.finish(done := worker.run(retry=SAFE, **of_parent), result="1.10")
    page = api.get(f"/v1/tasks?parent_task_id={parent_id}&results=true&limit=1").expect(200).data
    assert [(one["task_id"], one["result"]) for one in page["items"]] == [(task_id(done), "1.10")]
    for query in ("results=true", f"parent_task_id={child_id}&limit=1&cursor={page['next_cursor']}"):
        api.get(f"/v1/tasks?{query}").expect(400)
    waits = worker.finish(parent, "WAITING", wait={"children": True})
    assert api.task(parent_id)["waiting"] == {"reason": "WAITS", "detail": {"children_left": 1}}
    cancel = {"revision": waits["revision"], "children": True}
    canceled = api.post(f"/v1/tasks/{parent_id}:cancel", cancel).expect(200).data
    assert (canceled["task"]["state"], canceled["children_canceled"]) == ("CANCELED", 1)
    assert api.task(child_id)["state"] == "CANCELED"
    replayed = api.post(f"/v1/tasks/{parent_id}:replay", {"steps": False}, key=f"{parent_id}-1").expect(201)
    assert api.get(f"/v1/tasks/{replayed.data['receipt']['task_id']}/steps").expect(200).data["items"] == []


def test_the_steps_of_a_task_are_shown_with_all_that_is_known(node: Node, worker: Worker) -> None:
    offer = worker.claim()
    assert "steps" not in worker.start(offer)[0]
    step(worker, offer, "label", "DONE", result=None)
    step(worker, offer, "charge", "BEGUN")
    label, charge = node.listed(offer, "steps")
    assert label.pop("done_at") and charge.pop("begun_at")
    assert label == {"name": "label", "state": "DONE", "result": None, "attempt": 1}
    assert charge == {"name": "charge", "state": "OPEN", "attempt": 1}


@in_turn("wait", [{"signals": []}, {"until": "2099-01-01T00:00:00Z"}])  # refused by the parser, and by the domain
def test_a_malformed_wait_is_invalid(worker: Worker, wait: Frame) -> None:
    offer = worker.run(retry=SAFE)
    answer = worker.finish(offer, "WAITING", wait=wait)
    assert (answer["status"], answer["code"]) == ("INVALID", "INVALID_ARGUMENT")
    assert worker.finish(offer)["state"] == "SUCCEEDED"
