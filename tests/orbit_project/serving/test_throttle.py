"""A caller that overloads a node waits, and nobody else does: the rules first, then on the sockets of a real node."""

import asyncio
import math
import re
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from websockets.sync.client import connect

from orbit_project.serving import server_limits
from orbit_project.serving.admission import CHECK_SECONDS, RETENTION_CHECKS, Kind, Throttle
from tasks_app.runtime.overload import Load, Use
from tasks_app.runtime.threads import PoolSaturated
from tests.orbit_project.serving.conftest import StartNode, head

LATE = CHECK_SECONDS + 0.02


@pytest.fixture
def throttle() -> Throttle:
    return Throttle(Load())


def run_late(throttle: Throttle, *, use: Use = Use.REQUESTS, **seconds_used: float) -> None:
    """Those callers have used so much, and the loop is late again and again. `address` is no tenant."""
    for caller, seconds in seconds_used.items():
        throttle.admit(caller, Kind.REQUEST, lambda: None, is_tenant=caller != "address")
        throttle.load.processor_times.append((caller, use, seconds))
    for _ in range(2):
        throttle.adjust_share(LATE)


def flood(throttle: Throttle, work: Callable[[], object], count: int, size: int = 0) -> list[Callable[[], object]]:
    """What takes back those of the requests that have to wait."""
    asked = (throttle.admit("busy", Kind.REQUEST, partial(work), is_tenant=True, body_bytes=size) for _ in range(count))
    return [take_back for take_back in asked if take_back is not None]


@pytest.mark.parametrize(
    ("others", "requests", "share"),
    [
        ({}, 100, math.inf),
        ({"address": 0}, 100, math.inf),
        ({"as busy": 1}, 100, math.inf),
        ({"quiet": 0}, 100, 0.25),
        ({f"quiet {n}": 0 for n in range(99)}, 100, 0.05),
        ({f"quiet {n}": 0 for n in range(99)}, 32, 0.5),
    ],
)
async def test_the_share_falls_if_a_quiet_tenant_gains_by_it_and_below_half_in_a_flood(
    throttle: Throttle, others: dict[str, Any], requests: int, share: float
) -> None:
    run_late(throttle, busy=1, **others)
    flood(throttle, lambda: None, requests)
    run_late(throttle)
    assert (throttle.share, throttle.load.is_heavy) == (share, share < 0.5)


def test_the_share_falls_below_half_while_the_loop_is_very_late(throttle: Throttle) -> None:
    """The flood may still be in the sockets. That looks come seldom must not make a quiet tenant seem busy."""
    run_late(throttle, busy=1, quiet=0)
    for _ in range(100):
        throttle.load.processor_times.extend([("busy", Use.REQUESTS, 0.9), ("quiet", Use.REQUESTS, 0.05)])
        throttle.adjust_share(1.0)
    assert throttle.share == 0.25


def test_one_long_delay_lowers_the_share_as_much_as_several_short_ones(throttle: Throttle) -> None:
    run_late(throttle, busy=1, **{f"quiet {n}": 0 for n in range(9)})
    throttle.adjust_share(0.3)
    assert (throttle.share, throttle.load.throttled, throttle.load.flooding) == (0.05, {"busy"}, set())


async def test_a_caller_floods_from_a_refusal_in_overload_until_a_while_after_its_last(throttle: Throttle) -> None:
    run_late(throttle, busy=2, quiet=0)
    for flooding in (set(), {"busy"}):  # the first refusal comes before the overload is heavy
        with pytest.raises(PoolSaturated):
            flood(throttle, lambda: None, 2 * server_limits.THROTTLED_MAX)
        run_late(throttle)
        assert throttle.load.flooding == flooding
    for _ in range(RETENTION_CHECKS // 2):
        run_late(throttle, quiet=0)
    assert (throttle.load.throttled, throttle.load.flooding) == ({"busy"}, set())


def test_a_flood_that_was_admitted_and_waits_for_threads_is_one_too(throttle: Throttle) -> None:
    run_late(throttle, busy=1, quiet=0)
    throttle.adjust_share(LATE, queued=100)
    assert throttle.share == 0.25


@pytest.mark.parametrize(("callers", "late_every"), [(("busy", "quiet"), 20), (("busy",), 1)])
def test_the_limit_ends_when_the_loop_is_seldom_late_or_the_quiet_tenant_has_left(
    throttle: Throttle, callers: tuple[str, ...], late_every: int
) -> None:
    run_late(throttle, busy=2, quiet=0)
    for look in range(2 * RETENTION_CHECKS):
        for caller in callers if look % 100 == 0 else ():
            throttle.admit_claim(caller, lambda: None)
        throttle.adjust_share(CHECK_SECONDS if look % late_every else LATE)
    assert throttle.share == math.inf


@pytest.mark.smoke
@pytest.mark.parametrize(("count", "size"), [(2 * server_limits.THROTTLED_MAX, 0), (50, 512 * 1024)])
async def test_a_flood_waits_up_to_a_bound_and_a_quiet_tenant_does_not(throttle: Throttle, count: int, size: int):
    run_late(throttle, busy=2, quiet=0.005)
    with pytest.raises(PoolSaturated):
        flood(throttle, lambda: None, count, size)
    done: list[Kind] = []
    for kind in Kind:
        throttle.admit("quiet", kind, partial(done.append, kind), is_tenant=True)
    assert done == list(Kind)


async def test_what_running_work_costs_delays_claims_and_no_requests(throttle: Throttle) -> None:
    """Handlers submit their children by requests."""
    throttle.admit_claim("busy", lambda: None)
    run_late(throttle, use=Use.RUNNING_TASKS, busy=5, quiet=0)
    claims: list[int] = []
    for number in range(3):
        throttle.admit_claim("busy", partial(claims.append, number))
    assert claims == [0]
    throttle.adjust_share(0.3)
    assert throttle.load.is_heavy and not throttle.load.throttled
    assert flood(throttle, lambda: None, 20) == []


async def test_a_flood_of_requests_does_not_lock_out_the_workers_of_its_own_tenant(throttle: Throttle) -> None:
    run_late(throttle, busy=0.1, quiet=0)
    done: list[str] = []
    flood(throttle, partial(done.append, "request"), 100)
    done.clear()
    connected = asyncio.Event()
    throttle.admit("busy", Kind.HANDSHAKE, partial(done.append, "handshake"), is_tenant=True)
    throttle.admit("busy", Kind.HANDSHAKE, connected.set, is_tenant=True)
    await connected.wait()
    assert done[:2] == ["request", "handshake"]


async def test_work_that_was_taken_back_is_never_done(throttle: Throttle) -> None:
    run_late(throttle, busy=0.1, quiet=0)
    done: list[str] = []
    for take_back in flood(throttle, partial(done.append, "request"), 100):
        take_back()
    done.clear()
    last = asyncio.Event()
    flood(throttle, last.set, 1)
    await last.wait()
    assert done == []


@pytest.mark.parametrize(("late_seconds", "rests"), [(math.inf, True), (-1, False)])
async def test_checks_wait_for_new_work_unless_the_loop_is_late(throttle: Throttle, monkeypatch, late_seconds, rests):
    for name, value in {"CHECK_SECONDS": 1e-9, "REST_SECONDS_MAX": 3600, "LATE_SECONDS": late_seconds}.items():
        monkeypatch.setattr(f"{Throttle.__module__}.{name}", value)
    pool = Mock(**{"stats.return_value.waiting": 0})  # Each check reads it once.
    running = asyncio.create_task(throttle.run(pool))
    checks = []
    for _ in range(2):
        for _ in range(20):
            await asyncio.sleep(0.001)
        checks.append(pool.stats.call_count)
        throttle.admit_claim("quiet", lambda: None)
    running.cancel()
    assert checks == [1, 2] if rests else checks[0] > 2


def test_every_tenant_is_served_during_a_flood_that_delays_the_event_loop(start_node: StartNode) -> None:
    """Also the flooding tenant's own worker, at once, and all of its requests when the node drains."""
    node = start_node(LATE_SECONDS=-1)  # always late, however fast the machine is
    busy = {"Authorization": "Bearer tenant-busy"}
    with connect(f"{node.ws_url}/v1/socket", additional_headers=busy, proxy=None) as socket:
        for number in range(9):
            node.get("/v1/echo", token=f"tenant-{number}")
        for _ in range(4):
            node.get("/v1/compute", token="tenant-busy")
        calls = node.state("calls")
        waiting = [node.connect(head("GET /v1/echo", token="tenant-busy")) for _ in range(90)]
        for _ in waiting:
            socket.send("step")
            assert socket.recv(20) == "step"
    assert node.get("/v1/echo", token="tenant-0").status == 200
    assert node.state("calls") - calls < len(waiting), "they came before, and still wait"
    assert set(re.findall(r"throttling a caller .*caller=(\S+)", node.log)) == {"tenant-busy"}
    node.terminate()
    assert {connection.read_reply().status for connection in waiting} == {200}
