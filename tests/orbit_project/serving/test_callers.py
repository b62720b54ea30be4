"""Nobody's requests keep another caller waiting: shares of the threads by application, else by address."""

from __future__ import annotations

import asyncio
import json
import secrets
import select
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace

import pytest

from orbit_project.serving.callers import Callers
from tasks_app.domain.tenants.credentials import application_of
from tasks_app.threads import BoundedPool, PoolSaturated
from tests.orbit_project.serving.conftest import RawConnection, TinyNode
from tests.orbit_project.serving.test_http_doors import assert_envelope
from tests.support.api import Api, task_request
from tests.support.databases import connect
from tests.support.fixtures import RunningOrbit
from tests.support.waiting import eventually
from tests.tasks_app.factories import Tenant, revoke

FLOOD = 300  # more than a node with the default settings lets wait


def hold(node: TinyNode, token: str | None) -> RawConnection:
    """A request that keeps its thread, or its place in the queue."""
    connection = node.connect()
    credential = "" if token is None else f"Authorization: Bearer {token}\r\n"
    connection.send(f"GET /v1/hold HTTP/1.1\r\nHost: tiny\r\n{credential}\r\n".encode())
    return connection


def readable(connections: list[RawConnection]) -> list[RawConnection]:
    ready = select.select([connection.socket for connection in connections], [], [], 0)[0]
    return [connection for connection in connections if connection.socket in ready]


@pytest.mark.parametrize(
    "flood",
    [lambda: "tenant-a", lambda: secrets.token_hex(16), lambda: None],
    ids=["of a tenant", "of invented tokens", "without any"],
)
def test_who_holds_all_it_can_get_leaves_threads_and_places_for_others(
    start_node: Callable[..., TinyNode], flood: Callable[[], str | None]
) -> None:
    node = start_node(threads=4, API_WAITING_PER_THREAD=4)
    known = {"Authorization": "Bearer tenant-b"}
    assert node.get("/v1/echo", **known).status == 200
    held = [hold(node, flood()) for _ in range(40)]
    try:
        # Three quarters of 4 threads and 16 places; which requests get them is a matter of luck.
        answered = eventually(lambda: (found := readable(held)) and len(found) >= 25 and found)
        for connection in answered:
            reply = connection.read_reply()
            assert_envelope(reply, 503, "UNAVAILABLE")
            assert reply.header("Retry-After") == "1"
        for _ in range(10):
            assert node.get("/v1/echo", **known).status == 200
            assert node.get("/admin/").status == 200
    finally:
        node.get("/release")
        for connection in held:
            connection.close()


def test_who_floods_waits_for_his_refusal(start_node: Callable[..., TinyNode]) -> None:
    """Refused at once, a caller that asks again and again would keep the node busy with refusing him."""
    node = start_node(threads=1, API_WAITING_PER_THREAD=1, REFUSAL_SECONDS=5)
    held = [hold(node, "tenant-a") for _ in range(6)]
    try:
        refused = held[-1]
        assert node.get("/admin/").status == 200, "this was asked later"
        assert not select.select([refused.socket], [], [], 0)[0]
        assert refused.read_reply().status == 503
    finally:
        node.get("/release")
        for connection in held:
            connection.close()


def test_the_more_refusals_of_a_caller_wait_the_longer_they_do(start_node: Callable[..., TinyNode]) -> None:
    node = start_node(threads=1, API_WAITING_PER_THREAD=1, REFUSAL_SECONDS=0, REFUSALS_PER_SECOND=1)
    held = [hold(node, "tenant-a") for _ in range(12)]
    try:
        select.select([connection.socket for connection in held], [], [], 20)
        assert not select.select([held[-1].socket], [], [], 0)[0]
    finally:
        node.get("/release")
        for connection in held:
            connection.close()


def test_a_refusal_that_waits_does_not_hold_up_a_drain(start_node: Callable[..., TinyNode]) -> None:
    node = start_node(threads=1, API_WAITING_PER_THREAD=1, REFUSAL_SECONDS=30)
    assert node.get("/v1/echo", Authorization="Bearer tenant-a").status == 200
    held = [hold(node, "tenant-a") for _ in range(6)]
    assert node.get("/admin/").status == 200, "this was asked later"
    node.terminate()
    assert "busy" in eventually(lambda: readable(held))[0].read_reply().json["error"]["message"]
    for connection in held:
        connection.close()


@contextmanager
def flood_of_submits(server: RunningOrbit, token: str, queue_id: str) -> Iterator[list[RawConnection]]:
    """`FLOOD` submits at once, each on a connection of its own, whose answers nobody has read yet."""
    body = json.dumps(task_request(queue_id)).encode()
    with ExitStack() as stack:
        opened = []
        for _ in range(FLOOD):
            connection = RawConnection("127.0.0.1", server.server.port)
            stack.callback(connection.close)
            opened.append(connection)
        for connection in opened:
            head = (
                f"POST /v1/tasks HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {token}\r\n"
                f"Idempotency-Key: {secrets.token_hex(8)}\r\nContent-Type: application/json\r\n"
                f"Content-Length: {len(body)}\r\n\r\n"
            )
            connection.send(head.encode() + body)
        yield opened


def test_submits_are_accepted_while_another_tenant_floods(
    orbit_server: RunningOrbit, api: Api, foreign_api: Api
) -> None:
    """Both call from one address, and the second one for the first time."""
    queue_id, other_id = str(api.make_queue()["queue_id"]), str(foreign_api.make_queue()["queue_id"])
    with flood_of_submits(orbit_server, orbit_server.aged.token, queue_id) as flood:
        assert [foreign_api.submit(other_id).status for _ in range(12)] == [201] * 12
        assert api.get("/admin/login/").status == 200
        answers = [connection.read_reply() for connection in flood]
    assert {answer.status for answer in answers} <= {201, 503}
    assert all(answer.header("Retry-After") for answer in answers if answer.status == 503)


@pytest.mark.mariadb_only("a row is locked for itself; SQLite has one lock for everybody")
def test_a_lock_on_rows_of_one_tenant_stops_nobody_else(orbit_server: RunningOrbit, api: Api, foreign_api: Api) -> None:
    queue_id, other_id = str(api.make_queue()["queue_id"]), str(foreign_api.make_queue()["queue_id"])
    locker = connect(orbit_server.site.database_url)
    try:
        locker.begin()
        locker.cursor().execute("SELECT 1 FROM orbit_queue WHERE queue_id = %s FOR UPDATE", [queue_id])
        with flood_of_submits(orbit_server, orbit_server.aged.token, queue_id) as flood:
            # The first answer is a refusal: all that one tenant may hold is held.
            answered, _, _ = select.select([connection.socket for connection in flood], [], [], 30)
            first = next(connection for connection in flood if connection.socket in answered)
            assert first.read_reply().status == 503
            assert [foreign_api.submit(other_id).status for _ in range(12)] == [201] * 12
            assert orbit_server.server.readiness() == 200
    finally:
        locker.close()


def test_what_is_sent_with_a_revoked_token_soon_counts_against_its_address(tenant: Tenant, monkeypatch) -> None:
    """Else whoever stole a token could have its application throttled for ever."""
    monkeypatch.setattr("orbit_project.serving.server_limits.CALLER_KNOWN_SECONDS", 0)
    pool = BoundedPool("p", threads=2, waiting_max=4)
    callers = Callers(pool, application_of)
    head = SimpleNamespace(caller=SimpleNamespace(address="address"), header=lambda name: f"Bearer {tenant.token}")

    async def caller() -> str:
        told = asyncio.get_running_loop().create_future()
        try:
            callers.identify(head, told.set_result)
        except PoolSaturated:  # as for any stranger
            return "address"
        return await told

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
