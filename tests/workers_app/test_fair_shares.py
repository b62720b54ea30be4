"""Two applications on one node: what one of them locks, floods or fills does not slow the other down."""

import time
from collections.abc import Iterator

import pytest

from tasks_app.databases.transactions import BATCH_WAIT_SECONDS
from tests.support.fixtures import RunningOrbit, Site
from tests.workers_app.nodes import ANSWERED_BY, Node, Worker, item, serving, task_id

pytestmark = pytest.mark.server_only("row locks: SQLite has one writer at a time")

THREADS = 4  # for control work, by default
DONE = {"start": "STARTED", "renew": "RENEWED", "finish": "COMMITTED", "release": "RELEASED"}


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    """The blocked workers renew nothing, however long their neighbour takes."""
    with serving(orbit_site, ORBIT_RESERVATION_MS="400000", ORBIT_LEASE_MS="600000") as running:
        yield running


def work(worker: Worker) -> None:
    """Takes three tasks from their offers to their ends."""
    for _ in range(3):
        offer = worker.run()
        assert (worker.status("renew", offer), worker.status("finish", offer)) == ("RENEWED", "COMMITTED")


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("locked", "verb"), [*(("task", verb) for verb in DONE), ("queue", "finish"), ("queue", "release")]
)
def test_lock_on_the_rows_of_one_application_does_not_delay_another(node: Node, foreign: Node, locked: str, verb: str):
    """Once such units held every control thread, and the other application's messages waited for them."""
    neighbour, stuck = foreign.worker(), {}
    for _ in range(2 * THREADS):
        one = node.worker(capacity=1)
        stuck[one] = one.run() if verb in ("renew", "finish") else one.claim()
    with node.locking(locked, [node.queue_id] if locked == "queue" else list(map(task_id, stuck.values()))):
        for one, offer in stuck.items():
            one.send(verb, seq=77, items=[item(verb, offer)])
            time.sleep(2 * BATCH_WAIT_SECONDS)  # so that each starts its own transaction
        work(neighbour)
    assert {one.expect(ANSWERED_BY[verb], timeout=60)["items"][0]["status"] for one in stuck} == {DONE[verb]}


def test_locks_on_what_would_yield_do_not_hold_the_claims_of_another_application(strict: Node, foreign: Node) -> None:
    """Each full STRICT session has a check of its own, in a thread of the claims."""
    neighbour = foreign.worker()
    offers = [strict.worker(capacity=1).claim(priority=0) for _ in range(2 * THREADS)]
    with strict.locking("task", list(map(task_id, offers))):
        strict.submit(priority=9)
        work(neighbour)
