"""A caller that overloads a node waits, and nobody else does: the rules first, then on the sockets of a real node."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from functools import partial

import pytest
from websockets.sync.client import connect

from orbit_project.serving import server_limits
from orbit_project.serving.throttle import REMEMBERED_LOOKS, Kind, Throttle
from tasks_app.periodic import others_wait
from tasks_app.threads import PoolSaturated, processor_times
from tests.orbit_project.serving.conftest import TinyNode
from tests.support.waiting import eventually


@pytest.fixture
def throttle() -> Iterator[Throttle]:
    yield Throttle()
    others_wait.clear()


def overload(throttle: Throttle, **seconds_used: float) -> None:
    """Those callers have used so much, and the loop is late again and again. `address` is no tenant."""
    for caller, seconds in seconds_used.items():
        throttle.admit(caller, Kind.REQUEST, lambda: None, is_tenant=caller != "address")
        processor_times.append((caller, seconds))
    for _ in range(6):
        throttle.look(is_late=True)


def flood(throttle: Throttle, work: Callable[[], object], count: int) -> list[Callable[[], object]]:
    """What takes back those of the requests that have to wait."""
    asked = (throttle.admit("busy", Kind.REQUEST, partial(work), is_tenant=True) for _ in range(count))
    return [take_back for take_back in asked if take_back is not None]


@pytest.mark.parametrize(
    ("seconds_used", "share"),
    [
        ({"busy": 2}, math.inf),
        ({"busy": 2, "address": 0}, math.inf),
        ({"busy": 1, "as busy": 1}, math.inf),
        ({"busy": 2, "quiet": 0}, 0.25),
        ({"address": 2, "quiet": 0}, 0.5),
        ({"busy": 2} | {f"quiet {n}": 0 for n in range(99)}, 0.05),
    ],
)
def test_the_share_falls_to_an_equal_part_if_a_quiet_tenant_gains_by_it(
    throttle: Throttle, seconds_used: dict[str, float], share: float
) -> None:
    overload(throttle, **seconds_used)
    assert throttle.share == share
    assert others_wait.is_set() is (share < 0.5)


@pytest.mark.parametrize(("callers", "is_late"), [(("busy", "quiet"), False), (("busy",), True)])
def test_the_limit_ends_when_the_loop_is_on_time_or_the_quiet_tenant_has_left(
    throttle: Throttle, callers: tuple[str, ...], is_late: bool
) -> None:
    overload(throttle, busy=2, quiet=0)
    for look in range(2 * REMEMBERED_LOOKS):
        for caller in callers if look % 100 == 0 else ():
            throttle.admit_claim(caller, lambda: None)
        throttle.look(is_late=is_late)
    assert (throttle.share, others_wait.is_set()) == (math.inf, False)


async def test_a_flood_waits_up_to_a_bound_and_a_quiet_tenant_does_not(throttle: Throttle) -> None:
    overload(throttle, busy=2, quiet=0.005)
    with pytest.raises(PoolSaturated):
        flood(throttle, lambda: None, 2 * server_limits.THROTTLED_MAX)
    done: list[Kind] = []
    for kind in Kind:
        throttle.admit("quiet", kind, partial(done.append, kind), is_tenant=True)
    assert done == list(Kind)


async def test_a_flood_of_requests_does_not_lock_out_the_workers_of_its_own_tenant(throttle: Throttle) -> None:
    overload(throttle, busy=2, quiet=0)
    done: list[str] = []
    flood(throttle, partial(done.append, "request"), 100)
    done.clear()
    connected = asyncio.Event()
    throttle.admit("busy", Kind.HANDSHAKE, partial(done.append, "handshake"), is_tenant=True)
    throttle.admit_claim("busy", connected.set)
    await connected.wait()
    assert done[:2] == ["request", "handshake"]


async def test_work_that_was_taken_back_is_never_done(throttle: Throttle) -> None:
    overload(throttle, busy=2, quiet=0)
    done: list[str] = []
    for take_back in flood(throttle, partial(done.append, "request"), 100):
        take_back()
    done.clear()
    last = asyncio.Event()
    flood(throttle, last.set, 1)
    await last.wait()
    assert done == []


def test_beside_a_flood_that_makes_the_loop_late_everybody_is_served(start_node: Callable[..., TinyNode]) -> None:
    """Also the flooding tenant's own socket, and all of its requests when the node drains."""
    node = start_node()
    busy = {"Authorization": "Bearer tenant-busy"}
    for number in range(9):
        node.get("/v1/echo", Authorization=f"Bearer tenant-{number}")
    for _ in range(8):
        node.get("/v1/compute", **busy)
    calls = node.state()["calls"]
    waiting = [node.connect() for _ in range(80)]
    for connection in waiting:
        connection.send(b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nAuthorization: Bearer tenant-busy\r\n\r\n")
    with connect(f"{node.ws_url}/v1/socket", additional_headers=busy, proxy=None) as socket:
        socket.send("renew")
        assert socket.recv(20) == "renew"
    assert node.get("/v1/echo", Authorization="Bearer tenant-0").status == 200
    assert node.state()["calls"] - calls < len(waiting), "they came before, and still wait"
    told = eventually(lambda: [line for line in node.lines if "slowed down" in line])
    assert len(told) == 1 and "tenant-busy" in told[0]
    node.terminate()
    for connection in waiting:
        assert connection.read_reply().status == 200
        connection.close()
