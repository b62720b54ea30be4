"""A database that goes away under connected workers: UNAVAILABLE, the worker repeats.

The node reaches it through a proxy that can refuse, cut, and lose the answer of a COMMIT.
"""

from collections.abc import Iterator

import pytest
from websockets.exceptions import InvalidStatus

from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.fixtures import RunningOrbit, Site
from tests.support.proxies import proxy_to
from tests.support.server import ServerProcess
from tests.support.waiting import eventually
from tests.workers_app.nodes import WITHOUT_MAINTENANCE, Node, Worker, item, task_id

pytestmark = pytest.mark.server_only("an embedded database has no connection that could be lost")


@pytest.fixture(scope="module")
def proxy() -> Iterator[DatabaseProxy]:
    with proxy_to() as made:
        yield made


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site, proxy: DatabaseProxy) -> Iterator[RunningOrbit]:
    # No maintenance here: every commit that is lost is one of a worker's.
    with ServerProcess(proxy.instead_of(orbit_site.database_url), arguments=WITHOUT_MAINTENANCE) as server:
        yield RunningOrbit(orbit_site, server)


@pytest.fixture(autouse=True)
def _database_returns(node: Node, proxy: DatabaseProxy) -> Iterator[None]:
    yield
    proxy.policy = None
    come_back(node, proxy)


def go_away(proxy: DatabaseProxy) -> None:
    proxy.refuse()
    proxy.cut()


def come_back(node: Node, proxy: DatabaseProxy) -> None:
    proxy.refuse(False)
    eventually(lambda: node.server.readiness() == 200)


@pytest.mark.parametrize(
    ("verb", "status"), [("start", "STARTED"), ("renew", "RENEWED"), ("finish", "COMMITTED"), ("release", "LOST")]
)
def test_message_during_an_outage_is_answered_unavailable_and_the_repeat_works(
    worker: Worker, proxy: DatabaseProxy, verb: str, status: str
) -> None:
    offer = worker.run()
    go_away(proxy)
    assert worker.request(verb, items=[item(verb, offer)])["code"] == "UNAVAILABLE"
    proxy.refuse(False)
    assert eventually(lambda: worker.status(verb, offer)) == status


def test_heartbeats_need_no_database(worker: Worker, proxy: DatabaseProxy) -> None:
    worker.run()
    go_away(proxy)
    assert worker.request("heartbeat")["type"] == "heartbeat_ack"


def test_offers_continue_after_an_outage(node: Node, worker: Worker, proxy: DatabaseProxy) -> None:
    offer = worker.run()
    go_away(proxy)
    assert worker.status("renew", offer, attempt_id="0" * 32) is None
    come_back(node, proxy)
    assert node.submit() == task_id(worker.expect("offer"))


def test_handshake_during_an_outage_is_503(node: Node, proxy: DatabaseProxy) -> None:
    go_away(proxy)
    with pytest.raises(InvalidStatus, match="503"):
        node.socket()


@pytest.mark.parametrize("when", [When.BEFORE, When.AFTER])
def test_lost_answer_to_the_commit_of_a_finish_is_resolved_to_the_truth(
    node: Node, worker: Worker, proxy: DatabaseProxy, when: When
) -> None:
    """Whether it took effect or not, the task ends once and the worker is told so, at the latest on its repeat."""
    offer, before = worker.run(), len(proxy.lost)
    proxy.lose(Loss(when))
    assert eventually(lambda: worker.status("finish", offer, result=1)) in ("COMMITTED", "ALREADY")
    assert len(proxy.lost) == before + 1
    assert node.task(offer)["state"] == "SUCCEEDED"


@pytest.mark.parametrize("when", [When.BEFORE, When.AFTER])
def test_lost_answer_to_the_commit_of_a_start_makes_no_second_attempt(
    node: Node, worker: Worker, proxy: DatabaseProxy, when: When
) -> None:
    offer = worker.claim()
    proxy.lose(Loss(when))
    assert eventually(lambda: worker.status("start", offer)) == "STARTED"
    assert node.task(offer)["attempts"] == 1


def test_first_handshake_after_every_idle_connection_was_lost_succeeds(
    node: Node, worker: Worker, proxy: DatabaseProxy
):
    """The first query after idle must not fail although the database is there."""
    for _ in range(3):
        proxy.cut()
        assert node.worker().welcome["type"] == "welcome"
