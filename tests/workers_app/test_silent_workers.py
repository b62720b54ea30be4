"""A worker that has lost a lease, and has sent nothing since, gets only the tasks that others leave waiting."""

import pytest

from tasks_app.domain.core.claims.values import Candidate, in_order
from tests.support.deadlines import age_leases
from tests.workers_app.nodes import WITHOUT_MAINTENANCE, Node, serving, task_id
from tests.workers_app.scheduling import claimant
from workers_app.claiming.scheduler import ClaimScheduler
from workers_app.claiming.spreading import SilentWorkerFilter

SLOW = {"ORBIT_SCAN_CYCLE_MS": "60000", "ORBIT_RESERVATION_MS": "120000", "ORBIT_LEASE_MS": "180000"}


@pytest.mark.each_engine
def test_workers_that_answer_get_the_tasks_on_any_node(fresh_site):
    with (
        serving(fresh_site, **SLOW) as first,
        serving(fresh_site, *WITHOUT_MAINTENANCE, **SLOW) as second,
        Node(first) as here,
        Node(second, queue_id=here.queue_id) as there,
    ):
        silent = here.worker(capacity=1)  # A claim for another slot could still be running when the lease ends.
        lost = silent.claim()
        age_leases(fresh_site.database_url, here.queue_id, 120)
        assert silent.expect("revoke")["reason"] == "LEASE_LOST"

        waiting = {task_id(lost), here.submit()}  # The silent worker is alone on the node that accepts this task.
        remote = there.worker(capacity=2)
        assert {task_id(remote.expect("offer")) for _ in waiting} == waiting

        local = here.worker(capacity=4)
        for _ in range(4):
            assert here.submit() == task_id(local.expect("offer"))

        last = here.submit()
        silent.request("heartbeat")
        assert task_id(silent.expect("offer")) == last


def chosen(leftovers, now, task_ids, queue_id="q"):
    candidates = [Candidate(0, place, 0, name, queue_id) for place, name in enumerate(task_ids)]
    return "".join(one.task_id for one in leftovers.restrict(in_order, (queue_id,), now)(candidates, 2, {}, 2))


@pytest.mark.smoke
def test_a_claim_takes_tasks_in_the_usual_order_once_one_has_waited_for_a_cycle():
    leftovers = SilentWorkerFilter(cycle_seconds=1)
    assert chosen(leftovers, 0, "a") == ""
    assert chosen(leftovers, 1, "b") == ""
    assert chosen(leftovers, 1.5, "b") == ""
    assert chosen(leftovers, 2, "x", queue_id="other") == ""
    assert chosen(leftovers, 2, "cb") == "cb"
    assert chosen(leftovers, 9, "cb") == "", "tasks that were lost again go to the other workers first"


def test_a_silent_worker_polls_once_per_cycle_and_ignores_new_work():
    scheduler, worker = ClaimScheduler(), claimant("a", "q")
    scheduler.register("silent", worker)
    scheduler.request("silent", 1, 0)
    (running,) = scheduler.take_turns(0)
    scheduler.set_silent("silent", is_silent=True)
    scheduler.claim_committed(running, 0, 0)
    for now in range(3):
        (poll,) = scheduler.take_turns(now)
        scheduler.claim_committed(poll, 0, now)
        scheduler.announce_work(queue_id="q")
        assert scheduler.take_turn_for_new_task("q", min(worker.handler_refs), now) is None
        assert scheduler.take_turns(now) == []
