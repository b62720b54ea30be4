"""Offer, start, renew, finish, release: every answer of the table."""

import json
import re
import time
from collections.abc import Callable

import pytest

from tests.support.api import task_request
from tests.support.in_turn import in_turn
from tests.support.waiting import eventually
from tests.support.worker_sockets import held
from tests.workers_app.nodes import ANSWERED_BY, ERROR, SAFE, Frame, Node, Worker, item, task_id
from workers_app.connections.attempt_messages import EARLY_RENEWALS_MAX

pytestmark = pytest.mark.each_engine

# -- offer


@pytest.mark.smoke
def test_offer_reports_everything_that_the_worker_needs(node: Node, worker: Worker) -> None:
    given = {"priority": 3, "payload": {"n": 1}, "attempt_timeout_ms": 60_000}
    task = node.api.task(node.submit(**given, expires_in_ms=600_000))
    offer = worker.expect("offer")
    assert set(offer) == {"type", "attempt_id", "fencing_token", "reserved_until", "task"}
    assert offer["fencing_token"] == "1"
    stored = {name: task[name] for name in ("task_id", "available_at", "deadline_at")}
    assert re.fullmatch(r"[0-9a-f]{32}:\d+", offer["task"].pop("origin"))
    assert offer["task"] == task_request(node.queue_id, **given, **stored, attempt=1)


def test_payload_arrives_digit_for_digit(node: Node, worker: Worker) -> None:
    raw = '{"a": 1.10, "b": 9007199254740993, "c": 1e400, "d": 0.1000000000000000055, "e": "\\u4f60\\ud83d\\ude00"}'
    content = json.dumps(task_request(node.queue_id, payload="X")).replace('"X"', raw).encode()
    node.api.post("/v1/tasks", content=content, key="digits-" + node.queue_id).expect(201)
    assert raw in worker.connection.recv(timeout=15)


def test_task_of_another_handler_or_version_is_not_offered(node: Node, worker: Worker) -> None:
    *_, mine = node.submit(handler_version="v2"), node.submit(handler="Echo"), node.submit()
    assert task_id(worker.expect("offer")) == mine


@pytest.mark.parametrize("declared", [True, False])
def test_resource_keys_are_offered_to_those_who_can_hold_them(node: Node, declared: bool) -> None:
    worker = node.worker(capacity=1, resource_keys=declared)
    node.submit(resource_key="printer")
    assert worker.claim()["task"].get("resource_key") == ("printer" if declared else None)


def test_no_more_is_offered_than_there_is_capacity(node: Node, worker: Worker) -> None:
    node.submit_many(6)
    offers = worker.offers(4)
    assert worker.receive_for(1.2) == []
    worker.complete(offers[0])
    assert worker.expect("offer")


# -- start


@in_turn("wrong", [{"fencing_token": "2"}, {"fencing_token": "x"}, {"attempt_id": "0" * 32}])
def test_start_with_another_token_or_attempt_is_lease_lost(worker: Worker, wrong: Frame) -> None:
    named = worker.claim() | wrong
    assert worker.start(named) == [{"attempt_id": named["attempt_id"], "status": "REFUSED", "code": "LEASE_LOST"}]


def test_start_of_a_canceled_task_is_refused_and_the_reservation_revoked(node: Node, worker: Worker) -> None:
    offer = worker.claim()
    node.cancel(offer)
    assert worker.expect("revoke") == {"type": "revoke", "attempt_id": offer["attempt_id"], "reason": "CANCELED"}
    assert worker.status("start", offer) == "REFUSED"


def test_reservations_of_a_queue_that_is_paused_are_revoked(node: Node, worker: Worker) -> None:
    offer = worker.claim()
    node.api.post(f"/v1/queues/{node.queue_id}:pause", {}).expect(200)
    revoke = worker.expect("revoke")
    assert (revoke["attempt_id"], revoke["reason"]) == (offer["attempt_id"], "QUEUE_PAUSED")
    node.api.post(f"/v1/queues/{node.queue_id}:resume", {}).expect(200)
    assert task_id(worker.expect("offer")) == task_id(offer)


# -- renew


def test_renewal_carries_progress(node: Node, worker: Worker) -> None:
    offer, progress = worker.run(), {"percent": 40, "message": "half"}
    assert worker.status("renew", offer, progress=progress) == "RENEWED"
    (answer,) = worker.request("renew", items=[item("renew", offer, progress={"percent": 101})])["items"]
    assert (answer["status"], answer["message"]) == ("RENEWED", "progress.percent: must be 0 to 100")
    event = node.listed(offer, "events")[-1]
    assert (event["type"], event["data"]) == ("PROGRESS", progress)


def test_who_renews_without_a_pause_waits_for_the_answer(node: Node, worker: Worker) -> None:
    offer = worker.run()
    for _ in range(EARLY_RENEWALS_MAX):
        assert worker.status("renew", offer) == "RENEWED"
    worker.send("renew", seq=99, items=[item("renew", offer, progress={"percent": 7})])
    eventually(lambda: node.listed(offer, "events")[-1]["type"] == "PROGRESS")  # or the finish may overtake it
    assert worker.status("finish", offer) == "COMMITTED"
    assert worker.inbox == [], "the renewal was asked for first, and is not answered yet"


def test_messages_under_a_wrong_token_too_early_or_too_late_change_nothing(node: Node, worker: Worker) -> None:
    offer = worker.claim()
    wrong = [*((verb, {"fencing_token": "99"}) for verb in ANSWERED_BY), ("renew", {"fencing_token": "x"})]
    for verb, more in [*wrong, ("renew", {}), ("finish", {})]:
        worker.status(verb, offer, **more)
    assert worker.status("start", offer) == "STARTED"
    for verb, more in [*wrong, ("release", {})]:
        worker.status(verb, offer, **more)
    assert worker.status("renew", offer) == "RENEWED"
    assert worker.status("finish", offer) == "COMMITTED"
    assert node.task(offer)["attempts"] == 1


# -- finish


def test_finish_is_committed_with_state_and_revision(node: Node, worker: Worker) -> None:
    offer = worker.run()
    answer, task = worker.finish(offer, result={"n": 1}), node.task(offer)
    ended = {"state": "SUCCEEDED", "revision": task["revision"]}
    assert answer == {"attempt_id": offer["attempt_id"], "status": "COMMITTED", **ended}
    assert task["result"] == {"n": 1}


def test_repeated_finish_with_the_same_content_is_already(worker: Worker) -> None:
    offer = worker.run()
    first = worker.finish(offer, result=[1])
    assert worker.finish(offer, result=[1]) == {**first, "status": "ALREADY"}
    assert worker.status("finish", offer, result=[2]) == "LOST"


def test_failed_with_retry_comes_again_as_the_next_attempt(worker: Worker) -> None:
    offer = worker.run(retry=SAFE)
    assert worker.finish(offer, "FAILED", error=ERROR)["status"] == "COMMITTED"
    again = worker.expect("offer")
    assert (task_id(again), again["task"]["attempt"]) == (task_id(offer), 2)
    assert int(again["fencing_token"]) > int(offer["fencing_token"])
    worker.start(again)
    assert worker.finish(offer, "FAILED", error={"code": "Y", "message": "late"})["status"] == "LOST"


@in_turn(("outcome", "fields"), [("FAILED", {"error": ERROR | {"details": "d" * 65 * 1024}}), ("CANCELED", {})])
def test_combination_or_size_that_is_not_allowed_is_invalid_and_the_attempt_continues(
    worker: Worker, outcome: str, fields: Frame
) -> None:
    offer = worker.run()
    answer = worker.finish(offer, outcome, **fields)
    assert answer["status"] == "INVALID" and answer["code"] and answer["message"]
    assert worker.status("renew", offer) == "RENEWED"
    assert worker.status("finish", offer) == "COMMITTED"


def test_one_bad_item_never_spoils_the_others(worker: Worker) -> None:
    good, bad, another = (item("finish", worker.run()) for _ in range(3))
    items = [good, bad | {"outcome": "FAILED"}, good | {"attempt_id": "0" * 32}, good | {"attempt_id": "what"}, another]
    answers = worker.request("finish", items=items)["items"]
    assert [answer["status"] for answer in answers] == ["COMMITTED", "INVALID", "LOST", "LOST", "COMMITTED"]
    assert [answer["attempt_id"] for answer in answers] == [one["attempt_id"] for one in items]


def test_64_items_are_one_message_and_65_are_a_protocol_error(node: Node) -> None:
    worker = node.worker(capacity=100)
    node.submit_many(64)
    offers = worker.offers(64)
    assert {answer["status"] for answer in worker.start(*offers)} == {"STARTED"}
    finished = worker.request("finish", items=[item("finish", offer) for offer in offers])
    assert {answer["status"] for answer in finished["items"]} == {"COMMITTED"}
    worker.send("renew", seq=99, items=[held(offer) for offer in [*offers, offers[0]]])
    assert worker.closed() == 4400


def test_the_end_of_what_is_not_held_leaves_no_slot(node: Node) -> None:
    """Else tasks would be claimed that nobody has room for, and be given back under another token."""
    worker = node.worker(capacity=1)
    running = worker.run()
    node.submit()
    time.sleep(0.05)  # no longer one of those that end together a moment after they were offered
    worker.request("finish", items=[item("finish", running, attempt_id=digit * 32) for digit in "def"])
    time.sleep(0.2)
    worker.finish(running)
    assert worker.expect("offer")["fencing_token"] == "1"


# -- release


def test_released_reservation_is_offered_again(worker: Worker) -> None:
    offer = worker.claim()
    assert worker.release(offer) == [{"attempt_id": offer["attempt_id"], "status": "RELEASED"}]
    assert worker.release(offer) == [{"attempt_id": offer["attempt_id"], "status": "LOST"}]
    assert task_id(worker.expect("offer")) == task_id(offer)


# -- across connections


def test_attempt_of_another_namespace_is_lost(worker: Worker, foreign: Node) -> None:
    offer, foreigner = worker.run(), foreign.worker()
    assert (foreigner.status("renew", offer), foreigner.status("finish", offer)) == ("LOST", "LOST")
    assert foreigner.start(offer)[0]["code"] == "LEASE_LOST"


def test_reservation_of_a_lost_connection_returns_at_once_and_what_runs_stays(start_node: Callable[..., Node]) -> None:
    node = start_node("--drain-timeout", "1", ORBIT_RESERVATION_MS="120000", ORBIT_LEASE_MS="180000")
    worker = node.worker()
    running, reserved = worker.run(), worker.claim()
    other = node.worker()
    worker.close()
    assert task_id(other.expect("offer")) == task_id(reserved)  # well before it would have run out
    assert other.receive_for(0.5) == []
    assert other.status("finish", running) == "COMMITTED"
