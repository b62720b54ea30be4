"""Fairness keys on real nodes. The second node has a scan cycle of a minute, so a scan cannot explain its offers."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Any

import pytest

from tests.support.databases import connect
from tests.support.fixtures import RunningOrbit, Site
from tests.support.waiting import eventually
from tests.support.worker_sockets import held
from tests.workers_app.nodes import SAFE, WITHOUT_MAINTENANCE, Frame, Node, serving, task_id
from workers_app.connections.slow_keys import SLOW_US

SLOW = {"ORBIT_SCAN_CYCLE_MS": "60000", "ORBIT_RESERVATION_MS": "120000", "ORBIT_LEASE_MS": "180000"}


@pytest.fixture(scope="module")
def second_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    with serving(orbit_site, *WITHOUT_MAINTENANCE, "--drain-timeout", "1", **SLOW) as running:
        yield running


@pytest.fixture
def there(node: Node, second_server: RunningOrbit) -> Iterator[Node]:
    with Node(second_server, queue_id=node.queue_id) as made:
        yield made


def set_key(node: Node, key: str, **settings: Any) -> None:
    node.api.post(f"/v1/queues/{node.queue_id}/keys", {"key": key, **settings}).expect(200)


def keys_of(node: Node, offers: Sequence[Frame]) -> Counter[str | None]:
    return Counter(node.task(offer).get("fairness_key") for offer in offers)


def running(node: Node) -> dict[str, int]:
    items = node.api.get(f"/v1/queues/{node.queue_id}/keys").expect(200).data["items"]
    return {item["key"]: item["running"] for item in items}


def test_a_newcomer_gets_the_next_slot_ahead_of_a_flood(node: Node) -> None:
    node.submit_many(32, fairness_key="flood", retry=SAFE)
    worker = node.worker(capacity=2, start_on_offer=True)
    first, _ = worker.offers(2)
    newcomer = node.submit(fairness_key="small", retry=SAFE)
    worker.finish(first)
    assert task_id(worker.expect("offer")) == newcomer


def test_a_flood_of_slow_tasks_leaves_the_reserve_to_a_newcomer_and_still_gets_free_slots(there: Node) -> None:
    there.submit_many(32, fairness_key="flood")
    worker = there.worker(capacity=2)
    first, second = worker.offers(2)
    worker.start(first)
    time.sleep(2 * SLOW_US / 1e6)  # the duration of the task
    worker.finish(first)
    worker.expect("offer")

    worker.request("resize", capacity=6, reserve=4)
    newcomer = there.submit(fairness_key="small")
    reserved = worker.expect("offer")
    assert task_id(reserved) == newcomer

    worker.start(reserved)
    worker.finish(reserved)
    worker.request("release", items=[held(second)])
    assert keys_of(there, worker.offers(1)) == {"flood": 1}
    assert running(there) == {"flood": 2}


def test_a_slow_key_is_not_starved_while_another_queue_keeps_the_reserve_full(node: Node) -> None:
    other_queue = node.queue()
    node.submit_many(8, fairness_key="flood")
    worker = node.worker(node.queue_id, other_queue, capacity=2)
    first, second = worker.offers(2)
    worker.start(first)
    worker.start(second)
    time.sleep(2 * SLOW_US / 1e6)  # the duration of the task
    worker.finish(first)
    worker.start(worker.expect("offer"))
    worker.request("resize", capacity=4, reserve=2)  # Both slots stay taken, so every offer is for the reserve.

    def flood_is_offered() -> bool:
        offer = worker.claim(queue_id=other_queue)
        worker.complete(offer)
        return keys_of(node, [offer]) == {"flood": 1}

    eventually(flood_is_offered, timeout=20)


def test_in_a_strict_namespace_the_urgent_tasks_of_a_slow_key_fill_a_reserve(strict: Node) -> None:
    strict.submit_many(8, fairness_key="flood", priority=9)
    worker = strict.worker(capacity=1)
    (first,) = worker.offers(1)
    worker.start(first)
    time.sleep(2 * SLOW_US / 1e6)  # the duration of the task
    worker.finish(first)
    worker.expect("offer")

    worker.request("resize", capacity=4, reserve=3)

    assert keys_of(strict, worker.offers(3)) == {"flood": 3}


def test_a_limit_counts_the_tasks_of_both_nodes_and_a_finish_passes_its_permit_across(node: Node, there: Node) -> None:
    set_key(node, "a", max_running=3)
    node.submit_many(8, fairness_key="a", retry=SAFE)
    near = node.worker(capacity=2, start_on_offer=True)
    near_offers = near.offers(2)

    other = node.submit(fairness_key="other", retry=SAFE)
    far = there.worker(capacity=8, start_on_offer=True)
    assert other in map(task_id, far.offers(2))
    assert running(node) == {"a": 3, "other": 1}

    near.close()
    assert node.worker(handlers=[("other", "v1")]).status("finish", near_offers[0]) == "COMMITTED"
    assert keys_of(node, far.offers(1)) == {"a": 1}
    assert running(node) == {"a": 3, "other": 1}


@pytest.mark.server_only("SQLite has one writer")
def test_a_node_serves_keys_while_their_queue_is_locked_and_writes_their_turns_afterwards(there: Node) -> None:
    def has_rows(table: str, condition: str = "TRUE") -> bool:
        with closing(connect(there.running.site.database_url)) as connection:
            cursor = connection.cursor()
            cursor.execute(f"SELECT 1 FROM {table} WHERE queue_id = %s AND {condition}", [there.queue_id])
            return bool(cursor.fetchall())

    there.submit_many(4, fairness_key="a")
    eventually(lambda: has_rows("orbit_count_part"))
    there.submit_many(4, fairness_key="b")

    with there.locking("queue", [there.queue_id]):
        worker, offers = there.worker(capacity=1), []
        for _ in range(4):
            offers.append(worker.expect("offer"))
            worker.complete(offers[-1])

    assert keys_of(there, offers) == {"a": 2, "b": 2}
    eventually(lambda: has_rows("orbit_queue", "key_clock > 0"))


def test_resuming_a_key_wakes_an_idle_worker(there: Node) -> None:
    set_key(there, "a", paused=True)
    waiting, other = there.submit(fairness_key="a"), there.submit(fairness_key="other")
    worker = there.worker()
    assert task_id(worker.expect("offer")) == other
    set_key(there, "a")
    assert task_id(worker.expect("offer")) == waiting


def test_a_refilled_start_rate_wakes_an_idle_worker(there: Node) -> None:
    set_key(there, "a", start_rate={"starts": 1, "per_ms": 200})
    waiting = there.submit_many(3, fairness_key="a", retry=SAFE)
    assert [task_id(offer) for offer in there.worker(start_on_offer=True).offers(3)] == waiting


def test_a_strict_session_shares_slots_between_queues_and_then_between_their_keys(strict: Node) -> None:
    plain = strict.queue()
    strict.submit_many(8, plain, priority=0)
    for key in ("flood", "small"):
        strict.submit_many(8, fairness_key=key, priority=0)
    strict.submit(fairness_key="low", priority=-1)
    strict.submit(fairness_key="urgent", priority=5)
    first, *others = strict.worker(strict.queue_id, plain, capacity=9).offers(9)
    assert strict.task(first)["fairness_key"] == "urgent"
    assert keys_of(strict, others) == {None: 4, "flood": 2, "small": 2}


def test_a_reservation_yields_to_the_urgent_task_of_a_paused_key_only_after_it_is_resumed(strict: Node) -> None:
    set_key(strict, "paused", paused=True)
    worker = strict.worker(capacity=2)
    kept, _ = worker.claim(priority=0), worker.claim(priority=0)
    held_back = strict.submit(fairness_key="paused", priority=9)
    urgent = strict.submit(fairness_key="other", priority=5)
    assert task_id(offer := worker.expect("offer")) == urgent
    assert worker.status("start", offer) == "STARTED"
    assert strict.task(kept)["state"] == "RESERVED" and "yields" not in strict.task(kept)

    set_key(strict, "paused")
    assert task_id(worker.expect("offer")) == held_back
    assert strict.task(kept)["yields"] == 1


def test_the_slots_and_limits_of_keys_survive_the_death_of_the_node(
    start_orbit_server: Callable[..., RunningOrbit],
) -> None:
    with Node(start_orbit_server(**SLOW)) as old:
        set_key(old, "paused", paused=True)
        set_key(old, "rated", start_rate={"starts": 1, "per_ms": 3_600_000})
        for key in ("paused", "rated", "flood"):
            old.submit_many(4, fairness_key=key, retry=SAFE)
        assert keys_of(old, old.worker(capacity=3, start_on_offer=True).offers(3)) == {"rated": 1, "flood": 2}
        old.submit_many(4, fairness_key="small", retry=SAFE)
        old.server.kill()
    with Node(start_orbit_server(**SLOW), queue_id=old.queue_id) as new:
        assert keys_of(new, new.worker(capacity=4).offers(4)) == {"small": 3, "flood": 1}
