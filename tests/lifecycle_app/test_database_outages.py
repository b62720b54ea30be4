"""The database goes away at the worst moments of an intent: nothing is asked twice or acknowledged early.

The Orbit node reaches it through a proxy that can refuse, cut, and lose the answer of a COMMIT.
"""

import contextlib
import itertools
import time
from collections.abc import Iterator

import pytest

from tests.lifecycle_app.peers import Peer
from tests.lifecycle_app.world import World
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.in_turn import in_turn
from tests.support.proxies import proxy_to
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.tasks_app.concurrency import beside

pytestmark = [
    pytest.mark.slow,
    pytest.mark.server_only("an embedded database has no connection that could be lost"),
]


@pytest.fixture
def proxy() -> Iterator[DatabaseProxy]:
    with proxy_to() as made:
        yield made


@pytest.fixture
def orbit(world: World, proxy: DatabaseProxy) -> ServerProcess:
    """A node behind the proxy; what tests look at goes to the database itself."""
    world.database_url = proxy.instead_of(world.database_url)
    return world.start(ORBIT_NODE_ID="the-node")


def go_away(proxy: DatabaseProxy) -> None:
    proxy.refuse()
    proxy.cut()


def come_back(proxy: DatabaseProxy, orbit: ServerProcess) -> None:
    proxy.refuse(False)
    eventually(lambda: orbit.readiness() == 200)


def test_an_outage_during_the_call_is_unknown_to_the_caller_and_then_in_the_database(
    world: World, proxy: DatabaseProxy, orbit: ServerProcess
):
    world.upstream.will("submit", 1, "slow:1500")
    caller = beside(lambda: world.created(1, 202))
    eventually(lambda: world.upstream.effects(1))
    go_away(proxy)
    answer = caller.result()
    assert answer["state"] == "UNKNOWN"
    assert world.outside.states() == {1: "SUBMITTING"}  # nobody could write more down
    come_back(proxy, orbit)
    eventually(lambda: world.outside.states() == {1: "UNKNOWN"})
    assert world.outside.shown() == {1: "SUBMIT_UNKNOWN"}
    assert world.operation(1)["operation_id"] == answer["operation_id"]
    world.create(1).expect(409, "ALREADY_EXISTS")
    assert world.upstream.submits(1) == 1
    world.assert_sound()


def test_a_create_during_an_outage_is_503_and_asks_nobody(world: World, proxy: DatabaseProxy, orbit: ServerProcess):
    go_away(proxy)
    world.create(1).expect(503)
    come_back(proxy, orbit)
    assert world.upstream.asked() == []
    world.created(1)
    world.assert_sound()


def test_a_report_during_an_outage_is_not_acknowledged_until_it_is_sent_again(
    world: World, proxy: DatabaseProxy, orbit: ServerProcess
):
    node = world.storage_node()
    world.created(1)
    node.command(1)
    go_away(proxy)
    node.report({"gid": 1, "status": 4, "progress": 100}, report_id="r-1")
    # Behind it on the same connection; once this has been refused too, both have been tried.
    node.report({"gid": 99, "status": 1}, report_id="r-2")
    eventually(lambda: orbit.log_tail(400).count("a report could not be applied") >= 2)
    assert node.acknowledged() == set()
    come_back(proxy, orbit)
    connect_until_acknowledged(node, {"r-1", "r-2"})
    assert world.outside.shown() == {1: "COMPLETE"}
    world.assert_sound()


def connect_until_acknowledged(node: Peer, report_ids: set[str]) -> None:
    """What a node does: as long as a report is not acknowledged it connects again and sends it again. Just after an
    outage one more connection may end, where a thread still held a connection to the database that was cut.
    """
    deadline = time.monotonic() + 60
    while not report_ids <= node.acknowledged():
        assert time.monotonic() < deadline, f"acknowledged: {node.acknowledged()}"
        node.disconnect()
        node.join()
        with contextlib.suppress(AssertionError):  # the next round connects again
            eventually(lambda: report_ids <= node.acknowledged(), 5)


def test_what_was_created_in_an_outage_of_the_gateway_is_delivered_after_it(
    world: World, proxy: DatabaseProxy, orbit: ServerProcess
):
    node = world.storage_node()
    world.database_url = world.outside.url
    world.start(roles="api", ORBIT_NODE_ID="api")
    go_away(proxy)
    made = world.created(1)
    come_back(proxy, orbit)
    assert node.command(1) == made["operation_id"]
    world.assert_sound()


@in_turn(("when", "skip"), itertools.product(When, range(3)))
def test_the_lost_answer_of_any_commit_of_a_create_leaves_no_doubt(
    world: World, proxy: DatabaseProxy, orbit: ServerProcess, skip: int, when: When
):
    """Other loops commit too, so it is one of a few commits around the create that loses its answer."""
    world.forget()
    proxy.lose(Loss(when), skip=skip, times=2)
    answer = world.create(1)
    proxy.policy = None
    assert answer.status in (201, 202, 503), answer.body
    if answer.status == 201:
        assert world.outside.states() == {1: "SUBMITTED"}
    eventually(lambda: set(world.outside.states().values()) <= {"SUBMITTED", "UNKNOWN"})
    assert world.upstream.submits(1) <= 1
    world.assert_sound()
