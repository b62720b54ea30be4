"""Work that is started by the transaction that claims it, for workers that run at once whatever they are offered."""

import pytest

from tests.workers_app.nodes import SAFE, Frame, Node


def test_safe_work_arrives_started_and_needs_no_start(node: Node) -> None:
    worker = node.worker(start_on_offer=True)
    offer = worker.claim(retry=SAFE)
    assert (offer["started"], offer["task"]["attempt"]) == ({"lease_until": offer["reserved_until"]}, 1)
    assert (worker.status("renew", offer), worker.status("finish", offer)) == ("RENEWED", "COMMITTED")
    assert [event["type"] for event in node.listed(offer, "events")] == ["ACCEPTED", "STARTED", "SUCCEEDED"]


@pytest.mark.parametrize(
    ("settings", "retry"),
    [({}, {"mode": "NEVER"}), ({"start_rate": {"starts": 9, "per_ms": 1000}}, SAFE)],
    ids=["work that must not run twice", "a queue with a start rate"],
)
def test_what_needs_care_is_offered_and_started_in_two_steps(node: Node, settings: Frame, retry: Frame) -> None:
    worker = node.worker(queue_id := node.queue(**settings), start_on_offer=True)
    offer = worker.claim(queue_id=queue_id, retry=retry)
    assert "started" not in offer
    assert worker.status("start", offer) == "STARTED"


@pytest.mark.parametrize(("reserve", "kept_slots", "is_started"), [(0, 0, True), (2, 0, False), (0, 1, False)])
def test_strict_namespaces_keep_only_what_may_have_to_yield_unstarted(
    strict: Node, reserve: int, kept_slots: int, is_started: bool
) -> None:
    worker = strict.worker(capacity=4, start_on_offer=True, normal_reserved_slots=kept_slots)
    worker.request("resize", capacity=4, reserve=reserve)

    assert ("started" in worker.claim(retry=SAFE)) is is_started


def test_an_attempt_that_was_sent_counts_when_its_worker_dies(node: Node) -> None:
    worker = node.worker(start_on_offer=True)
    offer = worker.claim(retry=SAFE)
    worker.close()
    task = node.task(offer)
    assert (task["state"], task["attempts"]) == ("RUNNING", 1), "its lease decides"
