"""Nodes that fall silent while they hold locks: a power cut, a paused machine, a firewall that drops one flow.

The database hears neither FIN nor RST. It keeps the session with its locks until it has waited too long for the next
statement; then others go on, and whoever comes back is told the truth.
"""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import engine
from tests.support.api import Api
from tests.support.database_proxy import DatabaseProxy, How, Loss, When
from tests.support.fixtures import Site, make_site
from tests.support.proxies import proxy_to
from tests.support.server import ServerProcess, manage
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket
from tests.system.faults.auditor import Database

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.processes,
    pytest.mark.server_only("an embedded database has no session that could outlive its client"),
]
SILENCE_SECONDS_MAX = 60.0  # from the last sign of a node until nobody waits for it any more
START_SECONDS_MAX = 60.0
CROWD = 16  # callers at once: more than a node has threads for requests
BATCH, BATCHES = 32, 7  # more than one sweep takes


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    if engine.chosen_engine() == engine.SQLITE:
        pytest.skip("only asked for by tests that are left out on SQLite")
    with make_site() as made:
        yield made
        manage(made.database_url, "orbit_check")


@pytest.fixture(scope="module")
def healthy(site: Site) -> Iterator[ServerProcess]:
    """A node without maintenance: a test says itself who sweeps."""
    with ServerProcess(site.database_url, arguments=("--roles", "api,workers")) as server:
        yield server


@pytest.fixture(scope="module")
def proxy(site: Site) -> Iterator[DatabaseProxy]:
    with proxy_to(site.database_url) as made:
        yield made


@pytest.fixture(scope="module")
def distant(site: Site, proxy: DatabaseProxy) -> Iterator[ServerProcess]:
    """A node whose way to the database can fall silent."""
    # A reservation must outlast the silence. One that expired first would need a sweep, which this node does not run.
    url = proxy.instead_of(site.database_url)
    with ServerProcess(url, arguments=("--roles", "api,workers"), ORBIT_RESERVATION_MS="25000") as server:
        yield server


@pytest.fixture
def callers() -> Iterator[ThreadPoolExecutor]:
    """Threads for requests whose answers take long."""
    with ThreadPoolExecutor(2 * CROWD) as threads:
        yield threads


@pytest.fixture
def tenant(site: Site, healthy: ServerProcess) -> Iterator[Api]:
    with Api(healthy.url, site.aged.token) as api:
        yield api


@pytest.fixture
def neighbour(site: Site, healthy: ServerProcess) -> Iterator[Api]:
    """Another application."""
    with Api(healthy.url, site.foreign.token) as api:
        yield api


def queue_of(api: Api) -> str:
    """Only a queue with a limit makes nodes wait for each other's locks."""
    return str(api.make_queue(max_unfinished=10_000)["queue_id"])


def task_of(api: Api, queue_id: str, key: str) -> str:
    """The task that was accepted under a key."""
    answer = api.submit(queue_id, key=key)
    assert answer.status in (200, 201), answer.body
    return str(answer.data["receipt"]["task_id"])


def maintenance(site: Site, **settings: str) -> ServerProcess:
    return ServerProcess(site.database_url, arguments=("--roles", "maintenance"), **settings)


def is_stopped(server: ServerProcess) -> bool:
    assert server.process is not None
    return Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def test_a_commit_lost_in_silence_blocks_its_tenant_for_seconds_and_its_caller_gets_the_real_outcome(
    site: Site, proxy: DatabaseProxy, distant: ServerProcess, tenant: Api, neighbour: Api, callers: ThreadPoolExecutor
) -> None:
    queue_id = queue_of(tenant)
    lost = {}
    with Api(distant.url, site.aged.token) as api:
        for when in (When.AFTER, When.BEFORE):  # in this order: the second leaves its locks behind
            proxy.lose(Loss(when, How.SILENCE), saying=b"INSERT INTO orbit_task")
            lost[when.name] = callers.submit(task_of, api, queue_id, when.name)
            eventually(lambda: len(proxy.lost) == len(lost))
        neighbour.submit(queue_of(neighbour)).expect(201)
        eventually(lambda: tenant.submit(queue_id).status == 201, SILENCE_SECONDS_MAX)
        eventually(lambda: all(caller.done() for caller in lost.values()), SILENCE_SECONDS_MAX)
    for key, caller in lost.items():
        assert caller.result() == task_of(tenant, queue_id, key)


def test_a_claim_whose_commit_is_never_answered_delays_its_application_for_seconds(
    site: Site, proxy: DatabaseProxy, distant: ServerProcess, tenant: Api
) -> None:
    queue_id = queue_of(tenant)
    with WorkerSocket(distant.websocket_url, site.aged.token) as worker:
        worker.hello([queue_id], capacity=4)
        before = len(proxy.lost)
        proxy.lose(Loss(When.AFTER, How.SILENCE), saying=b"'RESERVED'")
        with Api(distant.url, site.aged.token) as api:
            first = task_of(api, queue_id, "first")
            eventually(lambda: len(proxy.lost) > before)
            second = task_of(api, queue_id, "second")
        offers = worker.offers(2, timeout=SILENCE_SECONDS_MAX)
        assert {offer["task"]["task_id"] for offer in offers} == {first, second}
        worker.release(*offers)


def test_a_node_that_stops_during_an_accept_blocks_no_other_and_does_no_harm_when_it_continues(
    site: Site, healthy: ServerProcess, tenant: Api, neighbour: Api, callers: ThreadPoolExecutor
) -> None:
    mine, theirs = queue_of(tenant), queue_of(neighbour)
    with (
        maintenance(site),
        ServerProcess(
            site.database_url, arguments=("--roles", "api"), ORBIT_TEST_FAULT_POINT="accept.before_commit:stop:1"
        ) as paused,
        Api(paused.url, site.aged.token) as api,
        WorkerSocket(healthy.websocket_url, site.foreign.token) as worker,
    ):
        worker.hello([theirs], capacity=4)
        caught = callers.submit(task_of, api, mine, "caught")
        eventually(lambda: is_stopped(paused))
        crowd = [callers.submit(task_of, tenant, mine, f"crowd-{number}") for number in range(CROWD)]
        neighbour.submit(theirs, delay_ms=1000).expect(201)
        offer = worker.expect("offer", timeout=SILENCE_SECONDS_MAX)
        assert worker.start(offer)[0]["status"] == "STARTED"
        assert worker.finish(offer)["status"] == "COMMITTED"
        eventually(lambda: all(caller.done() for caller in crowd), SILENCE_SECONDS_MAX)
        assert len({caller.result() for caller in crowd}) == CROWD
        paused.signal(signal.SIGCONT)
        assert caught.result() == task_of(tenant, mine, "caught")


def test_what_is_due_comes_due_although_a_node_stopped_while_it_committed_a_sweep(site: Site, tenant: Api) -> None:
    queue_id = queue_of(tenant)
    due = {"queue_id": queue_id, "handler": "echo", "handler_version": "v1", "payload_version": "v1", "payload": {}}
    for batch in range(BATCHES):
        items = [{"idempotency_key": f"{batch}-{n}", "task": {**due, "delay_ms": 1}} for n in range(BATCH)]
        tenant.post("/v1/tasks:batch", {"items": items}).expect(200)
    database = Database(site.database_url)
    waiting = f"SELECT task_id FROM orbit_task WHERE queue_id = '{queue_id}' AND state = 'SCHEDULED'"
    paused = maintenance(site, ORBIT_TEST_FAULT_POINT="sweep.before_commit:stop:1")
    paused.start(wait=False)  # it may stop before it says that it is ready
    try:
        eventually(lambda: is_stopped(paused), START_SECONDS_MAX)
        assert len(database.rows(waiting)) == BATCH * BATCHES
        with maintenance(site):
            eventually(lambda: not database.rows(waiting), SILENCE_SECONDS_MAX)
            paused.signal(signal.SIGCONT)
            eventually(lambda: paused.readiness() == 200, START_SECONDS_MAX)
    finally:
        paused.stop()
        database.close()
