"""Cutting in line on a real node: who gives way, who does not, and whose turn it is then."""

from collections import Counter
from collections.abc import Callable

import pytest

from tests.support.fixtures import RunningOrbit
from tests.workers_app.nodes import WITHOUT_MAINTENANCE, Node, task_id

TWO_SCANS = 2.0  # seconds


def test_g1_after_a_thousand_p0_the_next_free_slot_runs_the_p9(strict: Node) -> None:
    strict.submit_many(1000, priority=0)
    worker = strict.worker(capacity=1)
    worker.start(first := worker.expect("offer"))
    urgent = strict.submit(priority=9)
    worker.finish(first)
    assert task_id(worker.expect("offer")) == urgent


def test_g1_applies_across_queues(strict: Node) -> None:
    strict.submit_many(50, priority=0)
    urgent = strict.submit(other := strict.queue(), priority=5)
    assert task_id(strict.worker(strict.queue_id, other, capacity=1).expect("offer")) == urgent


def test_g2_eight_unstarted_p0_give_exactly_one_place_to_a_p9(strict: Node) -> None:
    strict.submit_many(8, priority=0)
    worker = strict.worker(capacity=8)
    offers = {offer["attempt_id"]: offer for offer in worker.offers(8)}
    urgent = strict.submit(priority=9)
    revoked, offer = worker.expect("revoke"), worker.expect("offer")
    assert (revoked["reason"], task_id(offer)) == ("YIELDED", urgent)
    assert [message for message in worker.receive_for(TWO_SCANS / 2) if message["type"] == "revoke"] == []
    yielded = offers.pop(revoked["attempt_id"])
    assert worker.start(yielded)[0]["code"] == "LEASE_LOST"
    # The place in line is kept and no attempt was counted: it runs as soon as there is room.
    for one in [offer, *offers.values()]:
        worker.complete(one)
    again = worker.expect("offer")
    assert (task_id(again), again["task"]["attempt"]) == (task_id(yielded), 1)
    assert worker.complete(again)["state"] == "SUCCEEDED"
    task = strict.task(yielded)
    assert (task["attempts"], task["yields"]) == (1, 1)


def test_g3_a_running_p0_is_never_touched(strict: Node) -> None:
    worker = strict.worker(capacity=1)
    running, urgent = worker.run(priority=0), strict.submit(priority=9)
    assert worker.receive_for(TWO_SCANS) == []
    assert worker.status("finish", running) == "COMMITTED"
    assert task_id(worker.expect("offer")) == urgent


def test_a_task_that_yielded_max_yields_times_keeps_its_next_reservation_and_is_no_dead_letter(
    start_orbit_server: Callable[..., RunningOrbit],
) -> None:
    """Without maintenance, which would come too late: the node itself puts what yielded back into the line."""
    running = start_orbit_server(arguments=WITHOUT_MAINTENANCE, ORBIT_MAX_YIELDS="2", ORBIT_SCAN_CYCLE_MS="500")
    with Node(running, running.strict) as node:
        worker, low = node.worker(capacity=1), node.submit(priority=0)
        for _ in range(2):
            assert task_id(worker.expect("offer")) == low
            node.submit(priority=9)
            assert worker.expect("revoke")["reason"] == "YIELDED"
            worker.complete(worker.expect("offer"))
        kept = worker.expect("offer")
        assert task_id(kept) == low
        node.submit(priority=9)
        assert worker.receive_for(1.0) == []  # two scans
        assert worker.complete(kept)["state"] == "SUCCEEDED"
        task = node.task(kept)
        assert (task["yields"], task["attempts"], task.get("losses", 0)) == (2, 1, 0)
        assert [event["type"] for event in node.listed(kept, "events")].count("YIELDED") == 2
        assert node.api.get("/v1/tasks?dead=true").expect(200).data["items"] == []


@pytest.mark.parametrize(("weights", "share"), [((3, 1), 60), ((1, 1), 40)])
def test_queues_of_one_tier_share_by_weight(strict: Node, weights: tuple[int, int], share: int) -> None:
    queues = [strict.queue(weight=weight) for weight in weights]
    for queue_id in queues:
        strict.submit_many(100, queue_id, priority=0)
    worker, served = strict.worker(*queues), Counter[str]()
    for _ in range(80):
        worker.complete(offer := worker.expect("offer"))
        served[offer["task"]["queue_id"]] += 1
    assert abs(served[queues[0]] - share) <= 4, served


def test_normal_reserved_slots_stay_idle_when_only_urgent_work_exists(strict: Node) -> None:
    strict.submit_many(5, priority=5)
    worker = strict.worker(capacity=4, normal_reserved_slots=1)
    worker.offers(3)
    assert worker.receive_for(TWO_SCANS) == []
    assert worker.claim(priority=0)["task"]["priority"] == 0


def test_urgent_tasks_without_a_slot_do_not_hide_a_normal_one_that_may_go_first(strict: Node) -> None:
    worker = strict.worker(capacity=2, normal_reserved_slots=1)
    worker.run(priority=5)
    low = worker.claim(priority=-5)
    strict.submit_many(2, priority=9)
    normal = strict.submit(priority=0)
    assert worker.expect("revoke")["attempt_id"] == low["attempt_id"]
    assert task_id(worker.expect("offer")) == normal
