"""Routes a complete HTTP request to a WebSocket, to Django in a thread pool, or to an error response.

API requests and handshakes first have their caller identified, and pass the throttle. If the view asks to wait, the
request is held as a long poll and then *rerun*. During a drain, the API stays open, because running tasks may need it.

A `key` identifies the caller: its application's ID, or its address if it is anonymous.
"""

import asyncio
import json
from collections.abc import Callable, Collection
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from django.core.wsgi import get_wsgi_application

from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.admission import Callers, Kind, Throttle
from orbit_project.serving.front.long_polls import LongPolls, parse_wait
from orbit_project.serving.front.pooled_wsgi import run_or_stream_wsgi, run_wsgi
from orbit_project.serving.http import refusals
from orbit_project.serving.http.messages import Response
from tasks_app import limits
from tasks_app.api.requests import long_polling
from tasks_app.observability.telemetry import TokenOwner
from tasks_app.runtime.threads import BoundedPool, PoolSaturated

if TYPE_CHECKING:
    from orbit_project.serving.sockets.http_channel import OrbitRequest

LIVE_PATHS = (b"/healthz", b"/livez")
READY_PATH = b"/readyz"
METRICS_PATH = b"/metrics"
API_PREFIX = b"/v1/"
RERUN_SECONDS_MIN = 0.1  # keeps a busy feed from rerunning the same long poll continuously
RERUN_RETRY_SECONDS = 0.05  # after the pool was full


@dataclass(kw_only=True, eq=False)
class HttpFront:
    api_pool: BoundedPool
    pages_pool: BoundedPool
    callers: Callers
    throttle: Throttle
    long_polls: LongPolls
    roles: Collection[str]
    websocket_paths: Collection[bytes]

    def __post_init__(self) -> None:
        self._django = get_wsgi_application()
        self._reruns: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()  # by caller
        self._delayed: dict[str, dict[OrbitRequest, Response]] = {}  # the rejections that are yet to be sent, by caller
        self._is_api_open = True

    def __call__(self, exchange: OrbitRequest) -> None:
        self._guarded(exchange, exchange.head.caller.address, partial(self._route, exchange))

    def _guarded(self, exchange: OrbitRequest, key: str, work: Callable[[], None]) -> None:
        try:
            work()
        except PoolSaturated:
            self._refuse_as_busy(exchange, key)
        except Exception as error:
            exchange.fail(error)

    def _route(self, exchange: OrbitRequest) -> None:
        head, path = exchange.head, exchange.head.path
        if (head.header("upgrade") or "").strip().lower() == "websocket":
            self.callers.identify(head, partial(self._upgrade, exchange))
        elif path in LIVE_PATHS and head.method in ("GET", "HEAD"):
            # Liveness bypasses the pool: a node whose database hangs is slow, not dead.
            exchange.respond(_json_response(200, status="ok"))
        elif exchange.server.is_draining and path == READY_PATH:
            exchange.respond(_json_response(503, status="unavailable", reasons=["draining"]))
        elif exchange.server.is_draining and not self._serves_during_drain(path):
            exchange.refuse(refusals.draining())
        elif path in self.websocket_paths:
            exchange.refuse(refusals.upgrade_required())
        elif not self._serves(path):
            exchange.refuse(refusals.not_found())
        elif path.startswith(API_PREFIX):
            self.callers.identify(head, partial(self._call_api, exchange))
        else:
            # These paths have their own pool, so that an API flood cannot block the admin site or the readiness check.
            # Readiness and metrics each get a key of their own, and so a share that page requests cannot use up.
            key = path.decode() if path in (READY_PATH, METRICS_PATH) else head.caller.address
            self._start(exchange, key, self.pages_pool)

    def _serves(self, path: bytes) -> bool:
        if path.startswith(API_PREFIX):
            return "api" in self.roles
        if path.startswith(b"/static/"):
            return "api" in self.roles or "admin" in self.roles
        if path == b"/" or path.startswith(b"/admin"):
            return "admin" in self.roles
        return True

    def _serves_during_drain(self, path: bytes) -> bool:
        return path == METRICS_PATH or (self._is_api_open and path.startswith(API_PREFIX))

    def _call_api(self, exchange: OrbitRequest, owner: TokenOwner | None) -> None:
        key = exchange.identify(owner)
        self._admit(exchange, key, Kind.REQUEST, partial(self._start, exchange, key, self.api_pool))

    def _upgrade(self, exchange: OrbitRequest, owner: TokenOwner | None) -> None:
        self._admit(exchange, exchange.identify(owner), Kind.HANDSHAKE, partial(exchange.server.upgrade, exchange))

    def _admit(self, exchange: OrbitRequest, key: str, kind: Kind, work: Callable[[], None]) -> None:
        """Runs `work` once the throttle lets the caller proceed, or refuses the request if too many are waiting."""
        if exchange.gone:
            return
        exchange.set_caller(key)
        is_tenant = key != exchange.head.caller.address
        guarded_work = partial(self._guarded, exchange, key, work)
        try:
            cancel = self.throttle.admit(key, kind, guarded_work, is_tenant=is_tenant, body_bytes=len(exchange.body))
        except PoolSaturated:
            self._refuse_as_busy(exchange, key)
        else:
            if cancel is not None:
                exchange.on_gone(cancel)

    def _start(self, exchange: OrbitRequest, key: str, pool: BoundedPool) -> None:
        """Runs Django in the pool. A disconnect cancels a waiting request, but not a running one."""
        loop = asyncio.get_running_loop()

        def in_loop(work: Callable[[], None]) -> None:
            # The loop is closed only at shutdown, when no client is waiting for this response.
            if not loop.is_closed():
                loop.call_soon_threadsafe(work)

        run_django: Callable[[], Response | None]
        if pool is self.pages_pool:
            run_django = partial(run_or_stream_wsgi, self._django, exchange, in_loop=in_loop)
        else:
            run_django = partial(run_wsgi, self._django, exchange)
        future = pool.submit(run_django, key=key)
        exchange.on_gone(future.cancel)

        def done(_: object) -> None:
            if not future.cancelled():
                in_loop(partial(self._on_wsgi_done, exchange, key, future))

        future.add_done_callback(done)

    def _on_wsgi_done(self, exchange: OrbitRequest, key: str, future: Future[Response | None]) -> None:
        if (error := future.exception()) is not None:
            exchange.fail(error)
            return
        response = future.result()
        if response is None:  # It was streamed.
            exchange.end_stream()
            return
        header = response.pop_header(long_polling.HEADER)
        if header is None or exchange.gone:
            self._respond(exchange, key, response)
        else:
            polling = asyncio.create_task(self._long_poll(exchange, key, response, header))
            exchange.on_gone(polling.cancel)

    async def _long_poll(self, exchange: OrbitRequest, key: str, response: Response, header: str | None) -> None:
        seconds_min = 0.0
        try:
            while header is not None:
                # A view asks to wait by adding this header to its response. A *final* rerun may not ask again.
                wait = parse_wait(header)
                is_final = await self.long_polls.hold(
                    wait, caller=key, arrived_at=exchange.arrived_at, seconds_min=seconds_min
                )
                if is_final is None:  # The request could not be held, so the last response is sent.
                    break
                response = await self._rerun(exchange, key, {**wait.document, "final": is_final})
                header = response.pop_header(long_polling.HEADER)
                seconds_min = RERUN_SECONDS_MIN
        except Exception as error:
            exchange.fail(error)
        else:
            self._respond(exchange, key, response)

    async def _rerun(self, exchange: OrbitRequest, key: str, wait: dict[str, Any]) -> Response:
        """Runs the view again after a wait, with a limit on each caller's concurrent reruns."""
        admitted = asyncio.Event()
        self._admit(exchange, key, Kind.LONG_POLL, admitted.set)
        await admitted.wait()
        # A change can wake a thousand long polls, which would overflow their caller's share of the pool's queue.
        reruns_max = max(1, self.api_pool.threads // 2)
        async with self._reruns.setdefault(key, asyncio.Semaphore(reruns_max)):
            while True:
                try:
                    return await self.api_pool.run(partial(run_wsgi, self._django, exchange, wait), key=key)
                except PoolSaturated:
                    await asyncio.sleep(RERUN_RETRY_SECONDS)

    def _respond(self, exchange: OrbitRequest, key: str, response: Response) -> None:
        # A client with too many failed authentications is slowed down like a flooding one.
        is_anonymous = key == exchange.head.caller.address
        if response.status == HTTPStatus.TOO_MANY_REQUESTS and is_anonymous:
            self._respond_later(exchange, key, response)
        else:
            exchange.respond(response)

    def _refuse_as_busy(self, exchange: OrbitRequest, key: str) -> None:
        exchange.drop_body()
        busy = refusals.unavailable("the node is busy; retry the same request", close=False)
        telemetry.count_refusal(busy)  # now, because the client may leave before the delayed response
        self._respond_later(exchange, key, busy)

    def _respond_later(self, exchange: OrbitRequest, key: str, response: Response) -> None:
        """Delays a rejection, because a flooding caller would retry at once and monopolize the loop."""
        if exchange.server.is_draining:
            exchange.respond(response)
            return
        delayed = self._delayed.setdefault(key, {})
        delayed[exchange] = response
        # The delay grows with the number of the caller's rejections that are waiting.
        seconds = max(limits.REFUSAL_SECONDS, len(delayed) / server_limits.REFUSALS_PER_SECOND)
        seconds = min(seconds, server_limits.REFUSAL_SECONDS_MAX)
        asyncio.get_running_loop().call_later(seconds, self._respond_delayed, exchange, key)

    def _respond_delayed(self, exchange: OrbitRequest, key: str) -> None:
        response = self._delayed[key].pop(exchange)
        if not self._delayed[key]:
            del self._delayed[key]
        exchange.respond(response)

    def drain(self) -> None:
        """Sends the delayed rejections now, so that they do not delay the shutdown."""
        for delayed in self._delayed.values():
            for exchange, response in delayed.items():
                exchange.respond(response)

    def close_api(self) -> None:
        self._is_api_open = False
        self.long_polls.drain()


def _json_response(code: int, **document: Any) -> Response:
    headers = [("Content-Type", "application/json"), ("Cache-Control", "no-store")]
    return Response(code, HTTPStatus(code).phrase, headers, json.dumps(document).encode())
