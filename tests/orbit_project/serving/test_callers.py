"""Nobody's requests keep another caller waiting: shares of the threads by application, else by address."""

import asyncio
import json
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace

import pytest

from orbit_project.serving.admission import Callers
from tasks_app.domain.tenants.credentials import owner_of
from tasks_app.runtime.threads import BoundedPool, PoolSaturated
from tests.orbit_project.serving.conftest import RawConnection, StartNode, answered, head
from tests.support.api import Api, task_request
from tests.support.databases import connect
from tests.support.fixtures import RunningOrbit
from tests.support.waiting import eventually
from tests.tasks_app.factories import Tenant, revoke

FLOOD = 300  # more than a node with the default settings lets wait


@pytest.mark.parametrize(
    "flood",
    [lambda: "tenant-a", lambda: secrets.token_hex(16), lambda: None],
    ids=["of a tenant", "of invented tokens", "without any"],
)
def test_who_holds_all_it_can_get_leaves_threads_and_places_for_others(
    start_node: StartNode, flood: Callable[[], str | None]
) -> None:
    node = start_node(threads=4, API_WAITING_PER_THREAD=4)
    assert node.get("/v1/echo", token="tenant-b").status == 200
    held = [node.hold(flood()) for _ in range(40)]
    # Three quarters of 4 threads and 16 places; which requests get them is a matter of luck.
    eventually(lambda: len(answered(held)) >= 25)
    for connection in answered(held):
        connection.read_reply().assert_refusal(503, "UNAVAILABLE")
    for _ in range(10):
        assert node.get("/v1/echo", token="tenant-b").status == 200
        assert node.get("/admin/").status == 200


def test_who_floods_waits_for_the_refusal_but_not_through_a_drain(start_node: StartNode) -> None:
    """Refused at once, a caller that asks again and again would keep the node busy with refusing it."""
    node = start_node(threads=1, API_WAITING_PER_THREAD=1, REFUSAL_SECONDS=30)
    assert node.get("/v1/echo", token="tenant-a").status == 200
    held = [node.hold("tenant-a") for _ in range(6)]
    assert node.get("/admin/").status == 200, "this was asked later"
    assert not answered(held, 1)
    node.terminate()
    assert "busy" in answered(held, 15)[0].read_reply().json["error"]["message"]


def test_the_more_refusals_of_a_caller_wait_the_longer_they_do(start_node: StartNode) -> None:
    node = start_node(threads=1, API_WAITING_PER_THREAD=1, REFUSAL_SECONDS=0, REFUSALS_PER_SECOND=1)
    held = [node.hold("tenant-a") for _ in range(12)]
    assert answered(held, 20)[0].read_reply().status == 503
    assert not answered(held[-1:])


@contextmanager
def flood_of_submits(server: RunningOrbit, queue_id: str) -> Iterator[list[RawConnection]]:
    """`FLOOD` submits at once, each on a connection of its own, whose answers nobody has read yet."""
    body = json.dumps(task_request(queue_id)).encode()
    headers = ("Content-Type: application/json", f"Content-Length: {len(body)}")
    with ExitStack() as stack:
        opened = [stack.enter_context(closing(RawConnection(server.server.port))) for _ in range(FLOOD)]
        for connection in opened:
            key = f"Idempotency-Key: {secrets.token_hex(8)}"
            connection.send(head("POST /v1/tasks", key, *headers, token=server.aged.token) + body)
        yield opened


def test_submits_are_accepted_while_another_tenant_floods(
    orbit_server: RunningOrbit, api: Api, foreign_api: Api
) -> None:
    """Both call from one address, and the second one for the first time."""
    queue_id, other_id = str(api.make_queue()["queue_id"]), str(foreign_api.make_queue()["queue_id"])
    with flood_of_submits(orbit_server, queue_id) as flood:
        assert [foreign_api.submit(other_id).status for _ in range(12)] == [201] * 12
        assert api.get("/admin/login/").status == 200
        answers = [connection.read_reply() for connection in flood]
    assert {answer.status for answer in answers} <= {201, 503}
    assert all(answer.header("Retry-After") for answer in answers if answer.status == 503)


@pytest.mark.server_only("a row is locked for itself; SQLite has one lock for everybody")
def test_a_lock_on_rows_of_one_tenant_stops_nobody_else(orbit_server: RunningOrbit, api: Api, foreign_api: Api) -> None:
    queue_id, other_id = str(api.make_queue()["queue_id"]), str(foreign_api.make_queue()["queue_id"])
    with closing(connect(orbit_server.site.database_url)) as locker:
        locker.cursor().execute("BEGIN")
        locker.cursor().execute("SELECT 1 FROM orbit_queue WHERE queue_id = %s FOR UPDATE", [queue_id])
        with flood_of_submits(orbit_server, queue_id) as flood:
            # The first answer is a refusal: all that one tenant may hold is held.
            assert answered(flood, 30)[0].read_reply().status == 503
            assert [foreign_api.submit(other_id).status for _ in range(12)] == [201] * 12
            assert orbit_server.server.readiness() == 200


def test_what_is_sent_with_a_revoked_token_soon_counts_against_its_address(tenant: Tenant, monkeypatch) -> None:
    """Else whoever stole a token could have its application throttled for ever."""
    monkeypatch.setattr("orbit_project.serving.server_limits.CALLER_CACHE_SECONDS", 0)
    pool = BoundedPool("p", threads=2, waiting_max=4)
    callers = Callers(pool, owner_of)
    request = SimpleNamespace(caller=SimpleNamespace(address="address"), header=lambda name: f"Bearer {tenant.token}")

    async def caller() -> str:
        told = asyncio.get_running_loop().create_future()
        try:
            callers.identify(request, told.set_result)
        except PoolSaturated:  # as for any stranger
            return "address"
        owner = await told
        return owner.application_id if owner else "address"

    with asyncio.Runner() as loop:
        assert loop.run(caller()) == tenant.application_id
        revoke(tenant)
        ended = threading.Event()
        with suppress(PoolSaturated):  # the thief keeps the share of its address full
            while True:
                pool.submit(lambda: ended.wait(20), key="address")
        eventually(lambda: loop.run(caller()) == "address", 10)
        ended.set()
    pool.close(wait_seconds=10)
