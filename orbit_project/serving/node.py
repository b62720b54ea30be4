"""Runs one Orbit node: the server and the parts of its roles, from startup to graceful shutdown.

On SIGTERM or SIGINT the node drains:
1. `/readyz` and the admin site get 503. The parts are notified: workers receive `drain`, and no new claims start.
2. Running attempts finish. The API is still served, because they may need it.
3. New API requests get 503, long polls are answered, and requests in flight finish. The drain timeout covers 2 and 3.
4. The parts stop. WebSockets close with 1012 (restart), and one log line counts the work that did not finish.
5. Requests that are still being received get 503 and are closed. The process exits with status 0.
A second signal skips to step 4.
"""

import asyncio
import gc
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from orbit_project.config.configuration import Configuration
from orbit_project.serving import telemetry
from orbit_project.serving.admission import Callers, Throttle
from orbit_project.serving.front.long_polls import Key, LongPolls, Wait
from orbit_project.serving.front.router import HttpFront
from orbit_project.serving.processes.supervisor import Receiver
from orbit_project.serving.server_limits import API_WAITING_PER_THREAD, PAGE_THREADS
from orbit_project.serving.sockets.daphne_server import AsgiApplication, OrbitServer
from orbit_project.serving.sockets.event_loop import SOCKETS
from tasks_app.contract.stop_signals import on_stop_signal
from tasks_app.observability.telemetry import TokenOwner
from tasks_app.runtime import watchdog
from tasks_app.runtime.overload import Load, Use
from tasks_app.runtime.threads import BoundedPool
from workers_app.hint_relay import HintRelay
from workers_app.telemetry import measure_pools, register_pool

FLUSH_SECONDS = 0.5  # time to send the last close frames and rejections
POOL_CLOSE_SECONDS = 1.0
DRAIN_POLL_SECONDS = 0.05
SWITCH_SECONDS = 0.0005  # how soon a thread must give up the GIL to one that waits
GC_THRESHOLDS = (10_000, 10, 100)


class Part(Protocol):
    """All methods are called in the event loop."""

    name: str

    async def start(self) -> None:
        """An exception here makes the node exit."""

    def begin_drain(self) -> None:
        """Stops accepting new work."""

    @property
    def is_drained(self) -> bool:
        """Whether all its work has finished."""

    @property
    def attempts_running(self) -> int:
        """The attempts that the drain waits for."""

    async def stop(self) -> None:
        """Stops promptly."""


@dataclass(eq=False)
class Node:
    """`websocket_paths` has each path's maximum message size. `changed` finds the long polls that can be answered,
    `owner_of` finds a token's application, and `relay` brings hints into the event loop.
    """

    configuration: Configuration
    roles: Sequence[str]
    parts: Sequence[Part]
    websocket_application: AsgiApplication
    websocket_paths: Mapping[bytes, int]
    changed: Callable[[Sequence[Wait]], set[Key]]
    owner_of: Callable[[str], TokenOwner | None]
    relay: HintRelay
    throttle: Throttle
    api_pool: BoundedPool | None = None

    def __post_init__(self) -> None:
        load = self.throttle.load
        SOCKETS.load = load
        self._api_pool = self.api_pool or new_api_pool(self.configuration, load)
        # This pool's processor time counts against no caller's share.
        self._pages_pool = _pool("orbit-pages", PAGE_THREADS, billed_as=None, load=load)
        self._long_polls = LongPolls(self._api_pool, self.changed, self.relay.pace)
        self._front = HttpFront(
            api_pool=self._api_pool,
            pages_pool=self._pages_pool,
            callers=Callers(self._api_pool, self.owner_of),
            throttle=self.throttle,
            long_polls=self._long_polls,
            roles=self.roles,
            websocket_paths=self.websocket_paths,
        )
        self._server = OrbitServer(
            self.configuration,
            front=self._front,
            websocket_application=self.websocket_application,
            message_bytes_max=self.websocket_paths,
        )
        self.relay.subscribe(self._long_polls.hint)
        self.relay.polled_ids = self._long_polls.polled_ids
        self._server.each_tick.append(measure_pools)
        self._stop_requested = asyncio.Event()
        self._force_stop = False

    def run(self, source: socket.socket | Receiver, *, drain_seconds: float, on_ready: Callable[[], None]) -> None:
        """`source` is a bound socket, or the channel from a supervisor."""
        watchdog.start()
        self._server.serve(self._main(source, drain_seconds, on_ready))

    async def _main(self, source: socket.socket | Receiver, drain_seconds: float, on_ready: Callable[[], None]) -> None:
        on_stop_signal(asyncio.get_running_loop(), self._signalled)
        self.relay.start()
        throttling = asyncio.create_task(self.throttle.run(self._api_pool), name="throttle")
        throttling.add_done_callback(watchdog.exit_if_failed)
        started: list[Part] = []
        try:
            for part in self.parts:
                await part.start()
                started.append(part)
            _keep_the_loop_responsive()
            if isinstance(source, Receiver):
                self._server.take_from(source, on_gone=self._signalled)
            else:
                self._server.listen(source)
            telemetry.node_ready(self.configuration, self.roles)
            on_ready()
            await self._stop_requested.wait()
            throttling.cancel()  # throttled work would delay the drain
            await self._drain(drain_seconds)
        finally:
            throttling.cancel()
            await self._stop(started)

    def _signalled(self) -> None:
        self._force_stop = self._stop_requested.is_set()
        self._stop_requested.set()

    async def _drain(self, seconds: float) -> None:
        telemetry.drain_begins(seconds=seconds)
        self._server.is_draining = True
        self._front.drain()
        for part in self.parts:
            part.begin_drain()
        end = time.monotonic() + seconds
        await self._until(lambda: all(part.is_drained for part in self.parts), seconds)
        self._front.close_api()
        await self._until(self._is_drained, end - time.monotonic())
        telemetry.drain_ended(
            attempts_running=sum(part.attempts_running for part in self.parts),
            requests_open=len(self._server.exchanges),
        )

    def _is_drained(self) -> bool:
        return not self._server.exchanges and all(part.is_drained for part in self.parts)

    async def _stop(self, parts: Sequence[Part]) -> None:
        self.relay.stop()
        for part in reversed(parts):
            try:
                await part.stop()
            except Exception as error:  # the others must still be stopped
                telemetry.role_failed(part.name, error)
        self._server.close_connections()
        await self._until(lambda: not self._server.connection_count, FLUSH_SECONDS)
        for pool in (self._api_pool, self._pages_pool):
            pool.close(wait_seconds=POOL_CLOSE_SECONDS)

    async def _until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Waits until `condition` holds, `seconds` have passed, or a second signal arrives.

        Polling is enough, because the awaited work finishes in many places, and a node shuts down only once.
        """
        end = time.monotonic() + seconds
        while not condition() and time.monotonic() < end and not self._force_stop:  # noqa: ASYNC110
            await asyncio.sleep(DRAIN_POLL_SECONDS)


def new_api_pool(configuration: Configuration, load: Load) -> BoundedPool:
    return _pool("orbit-api", configuration.api_pool, billed_as=Use.REQUESTS, load=load)


def _pool(name: str, threads: int, *, billed_as: Use | None, load: Load) -> BoundedPool:
    pool = BoundedPool(
        name, threads=threads, waiting_max=threads * API_WAITING_PER_THREAD, billed_as=billed_as, load=load
    )
    register_pool(pool)
    return pool


def _keep_the_loop_responsive() -> None:
    # The loop releases the GIL on every read and write, and by default waits 5 ms each time to reacquire it.
    sys.setswitchinterval(SWITCH_SECONDS)
    # Garbage collection blocks everything. Exclude the objects loaded so far, and make full collections rare.
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
