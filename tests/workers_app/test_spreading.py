"""Idle workers share a burst, on one server and on two."""

import signal
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from unittest.mock import Mock

import psutil
import pytest

from tasks_app.domain.core.claims.values import Candidate
from tests.support.databases import connect
from tests.support.fixtures import RunningOrbit, Site
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.workers_app.nodes import SAFE, WITHOUT_MAINTENANCE, Node, Worker, serving, task_id
from tests.workers_app.scheduling import claimant
from workers_app.claiming.spreading import (
    BACKLOG_SECONDS,
    SUSPENSION_SECONDS,
    Demand,
    Peers,
    Slots,
    Spreading,
    even_share,
    prefetch_share,
)

Servers = tuple[RunningOrbit, RunningOrbit]


@pytest.fixture(scope="module")
def servers(orbit_site: Site) -> Iterator[Servers]:
    """Their scan cycle is a minute, so it explains no offer."""
    slow = {"ORBIT_SCAN_CYCLE_MS": "60000", "ORBIT_RESERVATION_MS": "120000", "ORBIT_LEASE_MS": "180000"}
    arguments = (*WITHOUT_MAINTENANCE, "--drain-timeout", "1")
    with serving(orbit_site, *arguments, **slow) as first, serving(orbit_site, *arguments, **slow) as second:
        yield first, second


@pytest.fixture
def nodes(servers: Servers, request: pytest.FixtureRequest) -> Iterator[tuple[Node, Node]]:
    first, second = servers
    tenant = getattr(first, getattr(request, "param", "aged"))
    with Node(first, tenant) as here, Node(second, tenant, here.queue_id) as there:
        yield here, there


def idle(workers: list[Worker]) -> list[Worker]:
    assert workers[-1].receive_for(0.25) == []
    return workers


def shares(workers: Sequence[Worker], total: int) -> list[int]:
    """Returns how many offers each worker has, once that many have arrived."""
    counts = [0] * len(workers)

    def have_arrived() -> bool:
        for number, worker in enumerate(workers):
            counts[number] += sum(message["type"] == "offer" for message in worker.receive_for(0.01))
        return sum(counts) == total

    eventually(have_arrived, 30, describe=lambda: counts)
    return counts


def freeze(server: ServerProcess) -> None:
    """Holds SQLite's only write lock meanwhile, because a server that froze with it would block every other one."""
    assert server.process is not None
    process = psutil.Process(server.process.pid)
    with closing(connect(server.database_url)) as database:
        if isinstance(database, sqlite3.Connection):
            database.execute("BEGIN IMMEDIATE")
        server.signal(signal.SIGSTOP)
        eventually(lambda: process.status() == psutil.STATUS_STOPPED)


@pytest.mark.each_engine
class TestServers:
    @pytest.mark.parametrize(
        ("nodes", "places", "capacity", "fields"),
        [
            pytest.param("aged", (0, 0, 0), 10, {}, id="one server"),
            pytest.param("aged", (0, 1, 1), 10, {}, id="two servers", marks=pytest.mark.smoke),
            pytest.param("aged", (0, 0, 1), 8, {}, id="more tasks than one claim reads"),
            pytest.param("aged", (0, 0, 1), 100, {"retry": SAFE}, id="started by the claim"),
            pytest.param("aged", (0, 0, 1), 10, {"fairness_key": "k"}, id="fairness key"),
            pytest.param("strict", (0, 0, 1), 10, {"priority": 1}, id="strict"),
        ],
        indirect=["nodes"],
    )
    def test_idle_workers_share_a_batch(self, nodes, places, capacity, fields) -> None:
        workers = idle([nodes[place].worker(capacity=capacity, start_on_offer=True) for place in places])
        nodes[0].submit_many(9, **fields)
        assert shares(workers, 9) == [3, 3, 3]

    @pytest.mark.parametrize("places", [(0, 0, 0), (0, 1)], ids=["one server", "two servers"])
    def test_idle_workers_share_single_tasks(self, nodes, places) -> None:
        workers = idle([nodes[place].worker(capacity=10) for place in places])
        for _ in range(9):
            nodes[0].submit()
        assert max(shares(workers, 9)) <= 5

    def test_idle_workers_share_the_children_of_a_running_task(self, nodes) -> None:
        first = nodes[0].worker(capacity=10, steps=True)
        parent = first.run(retry=SAFE)
        workers = idle([first, *(node.worker(capacity=10, steps=True) for node in nodes)])
        nodes[0].submit_many(9, parent_task_id=task_id(parent), parent_fencing_token=parent["fencing_token"])
        first.finish(parent, "WAITING", wait={"children": True})
        assert max(shares(workers, 9)) <= 4

    def test_a_worker_prefetches_no_task_for_which_another_server_has_a_slot(self, nodes) -> None:
        busy, other = (node.worker(capacity=capacity) for node, capacity in zip(nodes, (2, 10), strict=True))
        busy.request("resize", capacity=10, reserve=8)
        workers = idle([busy, other])
        nodes[0].submit_many(6)
        assert shares(workers, 6)[0] <= 2

    def test_a_worker_takes_the_tasks_that_it_left_to_a_frozen_server(self, nodes) -> None:
        here, there = nodes
        worker, _ = idle([node.worker(capacity=10) for node in nodes])
        try:
            freeze(there.server)
            here.submit_many(9)
            assert shares([worker], 9) == [9]
        finally:
            there.server.signal(signal.SIGCONT)


IDLE = Slots(owned=0, total=10)


@pytest.mark.parametrize(
    ("own", "waiting", "peers", "expected"),
    [
        (IDLE, 10, [IDLE, IDLE], 4),
        (IDLE, 30, [IDLE, IDLE], 10),
        (IDLE, 9, [Slots(0, 1)], 8),
        (IDLE, 9, [Slots(2, 2)], 9),
        (IDLE, 6, [Slots(4, 10)], 5),
        (Slots(4, 10), 4, [IDLE], 0),
        (Slots(4, 10), 1, [Slots(4, 10)], 1),
    ],
)
def test_shares_even_out_the_held_tasks_within_each_workers_slots(own, waiting, peers, expected) -> None:
    assert even_share(own, Demand(waiting, peers)) == expected


@pytest.mark.parametrize(
    ("waiting", "peers", "expected"),
    [(6, [IDLE], 2), (6, [Slots(9, 10), Slots(14, 10)], 5), (6, [Slots(10, 10)], 6), (20, [IDLE], 20)],
    ids=["idle peer", "one free slot", "busy peer", "backlog"],
)
def test_a_reserve_gets_only_the_tasks_that_no_free_slot_can_take(waiting, peers, expected) -> None:
    assert min(waiting, prefetch_share(Slots(8, 10), Demand(waiting, peers))) == expected


@pytest.fixture
def peers() -> Mock:
    """The database has nine waiting tasks and two idle peers."""
    return Mock(Peers, demand=Mock(return_value=Demand(9, [IDLE, IDLE])))


def share_of(spreading: Spreading, tasks: range, *, now: float, held: int = 0, tier: int = 0, **more: bool) -> int:
    candidates = [Candidate(tier, number, 0, str(number), "q") for number in tasks]
    return spreading.for_claim(("q",), Slots(held, 10), now, **more)(Mock(), candidates, 0)


@pytest.mark.parametrize(
    ("tasks", "held", "ended", "tier"),
    [(1, 3, 0, 0), (1, 9, 0, -1), (1, 6, 1, 0), (10, 0, 10, 0)],
    ids=["lone task", "urgent task", "stream", "backlog"],
)
def test_a_claim_outside_a_burst_takes_everything_without_a_read(peers, tasks, held, ended, tier) -> None:
    spreading = Spreading(claimant(), peers, patience_seconds=1)
    spreading.attempts_ended(ended, now=0)
    assert share_of(spreading, range(tasks), now=0.5, held=held, tier=tier) == tasks
    peers.demand.assert_not_called()


def test_peers_that_take_nothing_are_left_nothing_for_a_while(peers) -> None:
    spreading = Spreading(claimant(), peers, patience_seconds=1)
    spreading.attempts_ended(100, now=-2)
    assert share_of(spreading, range(9), now=0) == 3
    assert share_of(spreading, range(3, 9), now=1, held=3) == 6
    assert share_of(spreading, range(10, 19), now=2) == 9
    assert share_of(spreading, range(20, 29), now=1 + SUSPENSION_SECONDS) == 3


def test_a_prefetching_worker_fills_its_free_slots_without_a_read(peers) -> None:
    assert share_of(Spreading(claimant(), peers, patience_seconds=1), range(9), now=0, prefetches=True) == 9
    peers.demand.assert_not_called()


def test_a_prefetching_worker_counts_a_backlog_only_now_and_then(peers) -> None:
    peers.demand.return_value = Demand(30, [IDLE, IDLE])
    spreading = Spreading(claimant(), peers, patience_seconds=1)
    for now in (0, BACKLOG_SECONDS / 2, BACKLOG_SECONDS):
        assert share_of(spreading, range(20), now=now, held=10, prefetches=True) == 20
    assert peers.demand.call_count == 2
