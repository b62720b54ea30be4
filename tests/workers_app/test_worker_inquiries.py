"""Inquiries and late results over the wire, as an external worker meets them."""

from typing import Any

import pytest

from tests.workers_app.nodes import ERROR, Frame, Node, Worker, task_id
from tests.workers_app.protocol.frames import fits_schema


def say_hello(node: Node, *, inquiries: bool = True, **declared: Any) -> Worker:
    worker, handlers = node.socket(), [{"handler": "echo", "handler_version": "v1", **declared}]
    hello = {"protocol": 1, "worker_name": "w", "capacity": 2, "queues": [node.queue_id], "steps": True}
    worker.send("hello", **hello, handlers=handlers, inquiries=inquiries)
    return worker


def inquire(worker: Worker) -> Frame:
    assert fits_schema(worker.expect("inquiries_due"), "server_message")
    reply = worker.request("inquire")
    assert fits_schema(reply, "server_message")
    return dict(reply["inquiry"])


def answer(worker: Worker, inquiry: Frame, finding: str, **more: Any) -> Frame:
    reply = worker.request(
        "answer", task_id=task_id(inquiry), inquiry_id=inquiry["inquiry_id"], finding=finding, **more
    )
    assert fits_schema(reply, "server_message")
    return reply


@pytest.mark.parametrize(("declared", "kind"), [({"reconcile_after_ms": 0}, "TASK"), ({"atomic": True}, "ATOMIC")])
def test_a_worker_is_asked_and_its_answer_decides(node: Node, declared: Frame, kind: str) -> None:
    worker = say_hello(node, **declared)
    assert worker.expect("welcome")["inquiries"] is True
    offer = worker.run()
    assert worker.finish(offer, "UNKNOWN", error=ERROR)["state"] == "UNKNOWN"
    inquiry = inquire(worker)
    assert (inquiry["kind"], inquiry["task"], inquiry["attempt_id"]) == (kind, offer["task"], offer["attempt_id"])
    assert answer(node.worker(), inquiry, "DONE")["status"] == "LOST"
    assert answer(worker, inquiry, "FAILED")["message"] == "error: is required with finding FAILED"
    assert answer(worker, inquiry, "DONE", result="x" * 300_000)["code"] == "PAYLOAD_TOO_LARGE"
    assert answer(worker, inquiry, "DONE", result=7)["state"] == "SUCCEEDED"
    assert node.task(offer)["result"] == 7
    assert "inquiry" not in worker.request("inquire")


def test_an_inquiry_about_a_step_returns_its_call(node: Node) -> None:
    worker = node.worker(steps=True, inquiries=True)
    offer, reconcile = worker.run(), {"after_ms": 0, "call": ["find", 7]}
    for event, wrong in (("DONE", {}), ("BEGUN", {"after_ms": -1}), ("BEGUN", {"call": "x" * 70_000})):
        assert worker.status("step", offer, name="charge", event=event, reconcile=reconcile | wrong) == "INVALID"
    assert worker.status("step", offer, name="charge", event="BEGUN", reconcile=reconcile) == "RECORDED"
    worker.finish(offer, "FAILED", error=ERROR)
    inquiry = inquire(worker)
    assert (inquiry["kind"], inquiry["step"], inquiry["call"]) == ("STEP", "charge", ["find", 7])
    assert answer(worker, inquiry, "DONE", result=1)["state"] == "READY"
    assert worker.start(worker.expect("offer"))[0]["steps"] == [{"name": "charge", "state": "DONE", "result": 1}]


@pytest.mark.parametrize(
    ("hello", "field"),
    [
        ({"atomic": True, "reconcile_after_ms": 1}, "handlers[0].reconcile_after_ms"),
        ({"reconcile_after_ms": -1}, "handlers[0].reconcile_after_ms"),
        ({"atomic": True, "inquiries": False}, "inquiries"),
    ],
)
def test_an_invalid_declaration_names_its_field(node: Node, hello: Frame, field: str) -> None:
    assert say_hello(node, **hello).assert_closed(4400, "INVALID_ARGUMENT")["message"].startswith(field)


def test_a_late_success_counts_only_if_the_worker_asked_for_that(node: Node, worker: Worker) -> None:
    offer = worker.run()
    worker.finish(offer, "UNKNOWN", error=ERROR)
    assert worker.finish(offer, result=7)["status"] == "LOST"
    late = node.worker(late_results=True)
    assert late.finish(offer, "FAILED", error=ERROR)["status"] == "LOST"
    assert [late.finish(offer, result=7)["status"] for _ in range(2)] == ["COMMITTED", "ALREADY"]
    assert node.task(offer)["result"] == 7


def test_a_late_step_continues_in_a_new_attempt(node: Node) -> None:
    worker = node.worker(steps=True, late_results=True)
    offer = worker.run()
    worker.status("step", offer, name="charge", event="BEGUN")
    worker.finish(offer, "UNKNOWN", error=ERROR)
    assert worker.status("step", offer, name="charge", event="DONE", result=1) == "LOST"
    assert worker.start(worker.expect("offer"))[0]["steps"] == [{"name": "charge", "state": "DONE", "result": 1}]


def test_a_requested_retry_needs_no_inquiry_but_an_unknown_outcome_does(node: Node) -> None:
    worker = say_hello(node, reconcile_after_ms=0)
    worker.expect("welcome")
    first = worker.run(retry={"mode": "ON_REQUEST", "initial_backoff_ms": 0})
    assert worker.finish(first, "FAILED", error=ERROR, retry_requested=True)["state"] == "READY"
    assert "inquiry" not in worker.request("inquire")
    second = worker.expect("offer")
    assert worker.status("start", second) == "STARTED"
    assert worker.finish(second, "UNKNOWN", error=ERROR)["state"] == "UNKNOWN"
    assert answer(worker, inquire(worker), "DONE")["state"] == "SUCCEEDED"
    assert node.task(second)["retry"]["mode"] == "ON_REQUEST"
