"""Runs one Orbit node: the server and its parts by role, from start to orderly shutdown.

Order of a drain, on SIGTERM or SIGINT:
1. `/readyz` and every new request answer 503; requests that wait (long polls) are answered now.
2. The parts are notified: workers get `drain`, no claim begins any more.
3. Requests in flight and running attempts may end, for at most the drain time-out.
4. The parts stop: sockets close with 1012, what the time-out cut short is counted in one log line.
5. Requests that are still being sent get 503 and are cut; the process exits with 0.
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
from orbit_project.serving.admission.callers import Callers
from orbit_project.serving.admission.throttle import Throttle
from orbit_project.serving.front.long_polls import Key, LongPolls, Wait
from orbit_project.serving.front.router import HttpFront
from orbit_project.serving.processes.handover import Receiver
from orbit_project.serving.server_limits import API_WAITING_PER_THREAD, PAGE_THREADS
from orbit_project.serving.sockets.daphne_server import AsgiApplication, OrbitServer
from orbit_project.serving.sockets.event_loop import SOCKETS
from orbit_project.serving.stop_signals import on_stop_signal
from tasks_app.runtime.overload import Load, Use
from tasks_app.runtime.threads import BoundedPool
from workers_app.hint_relay import HintRelay
from workers_app.telemetry import measure_pools, register_pool

FLUSH_SECONDS = 0.5  # for the last close frames and refusals to leave
POOL_CLOSE_SECONDS = 1.0
DRAIN_LOOK_SECONDS = 0.05
SWITCH_SECONDS = 0.0005
COLLECTOR_THRESHOLDS = (10_000, 10, 100)


class Part(Protocol):
    """Something that a role brings to the node. Everything is called in the event loop."""

    name: str

    async def start(self) -> None:
        """Begin to work. What is raised here ends the node with an error."""

    def begin_drain(self) -> None:
        """Begin nothing new."""

    @property
    def is_drained(self) -> bool:
        """Nothing is left that is worth waiting for."""

    @property
    def attempts_running(self) -> int:
        """Attempts that run under a lease and hold the drain up."""

    async def stop(self) -> None:
        """Leave, within a moment."""


@dataclass(eq=False)
class Node:
    """A node of Orbit. `websocket_paths` has the paths of WebSockets, each with the size of its longest message."""

    configuration: Configuration
    roles: Sequence[str]
    parts: Sequence[Part]
    websocket_application: AsgiApplication
    websocket_paths: Mapping[bytes, int]
    changed: Callable[[Sequence[Wait]], set[Key]]
    application_of: Callable[[str], str | None]
    relay: HintRelay
    throttle: Throttle

    def __post_init__(self) -> None:
        load = self.throttle.load
        SOCKETS.load = load
        self._api_pool = _pool("orbit-api", self.configuration.api_pool, billed_as=Use.REQUESTS, load=load)
        self._pages_pool = _pool("orbit-pages", PAGE_THREADS, billed_as=None, load=load)
        self._long_polls = LongPolls(self._api_pool, self.changed)
        self._front = HttpFront(
            api_pool=self._api_pool,
            pages_pool=self._pages_pool,
            callers=Callers(self._api_pool, self.application_of),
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
        self._server.each_tick.append(measure_pools)
        self._stop_wanted = asyncio.Event()
        self._must_hurry = False

    def run(self, source: socket.socket | Receiver, *, drain_seconds: float, on_ready: Callable[[], None]) -> None:
        """Serve until SIGTERM or SIGINT, then drain. What a part raises while it starts is raised here.

        Connections come from `source`: a socket that is bound and does not listen yet, or a supervisor.
        """
        self._server.serve(self._main(source, drain_seconds, on_ready))

    async def _main(self, source: socket.socket | Receiver, drain_seconds: float, on_ready: Callable[[], None]) -> None:
        on_stop_signal(asyncio.get_running_loop(), self._signalled)
        self.relay.start()
        throttling = asyncio.create_task(self.throttle.run(self._api_pool))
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
            await self._stop_wanted.wait()
            throttling.cancel()  # what waits there would hold up the drain
            await self._drain(drain_seconds)
        finally:
            throttling.cancel()
            await self._stop(started)

    def _signalled(self) -> None:
        self._must_hurry = self._stop_wanted.is_set()
        self._stop_wanted.set()

    async def _drain(self, seconds: float) -> None:
        telemetry.drain_begins(seconds=seconds)
        self._server.is_draining = True
        self._front.drain()
        self._long_polls.drain()
        for part in self.parts:
            part.begin_drain()
        await self._until(lambda: not self._server.exchanges and all(part.is_drained for part in self.parts), seconds)
        telemetry.drain_ended(
            attempts_running=sum(part.attempts_running for part in self.parts),
            requests_open=len(self._server.exchanges),
        )

    async def _stop(self, parts: Sequence[Part]) -> None:
        self.relay.stop()
        for part in reversed(parts):
            try:
                await part.stop()
            except Exception as error:  # the others must still be stopped
                telemetry.role_failed(part.name, error)
        self._server.refuse_the_unfinished()
        await self._until(lambda: not self._server.connection_count, FLUSH_SECONDS)
        for pool in (self._api_pool, self._pages_pool):
            pool.close(wait_seconds=POOL_CLOSE_SECONDS)

    async def _until(self, holds: Callable[[], bool], seconds: float) -> None:
        """Wait until something holds, `seconds` are over or a second signal came. It polls: what is waited for ends in
        many places, once in the life of a node."""
        end = time.monotonic() + seconds
        while not holds() and time.monotonic() < end and not self._must_hurry:  # noqa: ASYNC110
            await asyncio.sleep(DRAIN_LOOK_SECONDS)


def _pool(name: str, threads: int, *, billed_as: Use | None, load: Load) -> BoundedPool:
    pool = BoundedPool(
        name, threads=threads, waiting_max=threads * API_WAITING_PER_THREAD, billed_as=billed_as, load=load
    )
    register_pool(pool)
    return pool


def _keep_the_loop_responsive() -> None:
    """The event loop serves all tenants, and Python runs one thread at a time. Call this when everything is loaded."""
    # The loop gives up the interpreter with every read and write, and would wait 5 ms each time to get it back.
    sys.setswitchinterval(SWITCH_SECONDS)
    # Nothing else runs during a garbage collection: it skips what is loaded by now, and seldom walks all connections.
    gc.collect()
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
