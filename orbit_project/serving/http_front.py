"""Routes a complete HTTP request: answered by the node itself, or by Django in a thread, perhaps after a long poll."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from orbit_project.serving import refusals, server_limits, telemetry
from orbit_project.serving.callers import Callers
from orbit_project.serving.http_exchange import Answer
from orbit_project.serving.long_polls import ENVIRON_ENABLED, ENVIRON_WAIT, WAIT_HEADER, LongPolls, Wait, parse_wait
from orbit_project.serving.pooled_wsgi import PooledWsgi
from orbit_project.serving.throttle import Kind, Throttle
from tasks_app import limits
from tasks_app.threads import PoolSaturated

if TYPE_CHECKING:
    from orbit_project.serving.http_channel import OrbitRequest

LIVE_PATHS = (b"/healthz", b"/livez")
READY_PATH = b"/readyz"
METRICS_PATH = b"/metrics"
RERUN_AGAIN_SECONDS = 0.05
API_PREFIX, ADMIN_PREFIXES = b"/v1/", (b"/admin", b"/static/")


class HttpFront:
    """The front of one node. `roles` decides which paths it serves; `is_draining()` says whether it goes down."""

    def __init__(
        self,
        *,
        api: PooledWsgi,
        pages: PooledWsgi,
        callers: Callers,
        throttle: Throttle,
        long_polls: LongPolls,
        roles: Collection[str],
        websocket_paths: Collection[str],
        is_draining: Callable[[], bool],
        reruns_max: int,
    ) -> None:
        self._api = api
        self._pages = pages
        self._callers = callers
        self._throttle = throttle
        self._long_polls = long_polls
        self._roles = frozenset(roles)
        self._websocket_paths = frozenset(path.encode() for path in websocket_paths)
        self._is_draining = is_draining
        self._reruns_max = reruns_max
        self._reruns_waiting: defaultdict[str, deque[Callable[[], bool]]] = defaultdict(deque)
        self._reruns_running: Counter[str] = Counter()
        self._refusals_waiting: dict[str, dict[Callable[[], None], asyncio.TimerHandle]] = {}

    def __call__(self, exchange: OrbitRequest) -> None:
        try:
            self._route(exchange)
        except PoolSaturated:
            self._refuse_in_a_while(exchange, exchange.head.caller.address)

    def _route(self, exchange: OrbitRequest) -> None:
        path = exchange.head.path
        if (exchange.head.header("upgrade") or "").strip().lower() == "websocket":
            self._callers.tell(exchange.head, partial(self._upgrade, exchange))
        elif path in LIVE_PATHS and exchange.head.method in ("GET", "HEAD"):
            # Never through the pool: a node whose database hangs is slow, not dead.
            exchange.respond(_json_answer(200, {"status": "ok"}))
        elif self._is_draining() and path != METRICS_PATH:
            if path == READY_PATH:
                exchange.respond(_json_answer(503, {"status": "unavailable", "reasons": ["draining"]}))
            else:
                exchange.respond_refusal(refusals.draining())
        elif path in self._websocket_paths:
            exchange.respond_refusal(refusals.upgrade_required())
        elif not self._serves(path):
            exchange.respond_refusal(refusals.not_found())
        elif path.startswith(API_PREFIX):
            self._callers.tell(exchange.head, partial(self._run, exchange, time.monotonic()))
        else:
            # Threads of their own: no flood of the API hides the site, or the node's readiness.
            key = path.decode() if path in (READY_PATH, METRICS_PATH) else exchange.head.caller.address
            self._start(exchange, self._pages, key, time.monotonic())

    def _serves(self, path: bytes) -> bool:
        if path.startswith(API_PREFIX):
            return "api" in self._roles
        if path == b"/":  # leads to the operators' site
            return "admin" in self._roles
        if path.startswith(ADMIN_PREFIXES):
            return "admin" in self._roles or ("api" in self._roles and path.startswith(b"/static/"))
        return True

    def _run(self, exchange: OrbitRequest, arrived_at: float, key: str) -> None:
        """The first run of a request of the API."""
        self._admit(exchange, key, Kind.REQUEST, partial(self._start, exchange, self._api, key, arrived_at))

    def _upgrade(self, exchange: OrbitRequest, key: str) -> None:
        self._admit(exchange, key, Kind.HANDSHAKE, partial(exchange.server.upgrade, exchange))

    def _admit(self, exchange: OrbitRequest, key: str, kind: Kind, work: Callable[[], None]) -> None:
        """Does `work` when the throttle allows it, unless the client has left by then."""
        if exchange.gone:
            return
        exchange.belongs_to(key)
        is_tenant = key != exchange.head.caller.address

        def admitted() -> None:
            try:
                work()
            except PoolSaturated:
                self._refuse_in_a_while(exchange, key)
            except Exception as error:  # called from a timer, where nobody else would answer the client
                telemetry.front_failed(error)
                exchange.respond_refusal(refusals.internal())

        try:
            take_back = self._throttle.admit(key, kind, admitted, is_tenant=is_tenant, body_bytes=len(exchange.body))
        except PoolSaturated:
            self._refuse_in_a_while(exchange, key)
        else:
            if take_back is not None:
                exchange.on_gone(take_back)

    def _start(self, exchange: OrbitRequest, wsgi: PooledWsgi, key: str, arrived_at: float) -> None:
        wsgi.start(
            exchange,
            key=key,
            extra={ENVIRON_ENABLED: True},
            then=lambda outcome: self._answered(exchange, outcome, key, arrived_at, is_rerun=False),
        )

    def _answered(
        self, exchange: OrbitRequest, outcome: Answer | BaseException, key: str, arrived_at: float, *, is_rerun: bool
    ) -> None:
        if isinstance(outcome, BaseException):
            telemetry.front_failed(outcome)
            exchange.respond_refusal(refusals.internal())
            return
        text = outcome.header(WAIT_HEADER)
        if text is None:
            if outcome.status == HTTPStatus.TOO_MANY_REQUESTS and key == exchange.head.caller.address:
                self._answer_in_a_while(partial(exchange.respond, outcome), key)
            else:
                exchange.respond(outcome)
            return
        try:
            wait = parse_wait(text)
        except (ValueError, KeyError, TypeError) as error:
            telemetry.front_failed(error)
            exchange.respond_refusal(refusals.internal())
            return

        def wake(final: bool) -> None:
            self._admit(exchange, key, Kind.LONG_POLL, partial(rerun, final))

        def rerun(final: bool) -> None:
            self._reruns_waiting[key].append(partial(self._rerun, exchange, key, arrived_at, wait, final))
            self._pump_reruns(key)

        take_back = self._long_polls.park(wait, caller=key, arrived_at=arrived_at, is_rerun=is_rerun, wake=wake)
        if take_back is None:
            exchange.respond(outcome.without_header(WAIT_HEADER))
        else:
            exchange.on_gone(take_back)

    # Who floods the node is not answered at once: he would only ask again, and refusing him would take the event loop
    # from everybody else. The more of his refusals wait, the longer they do.

    def _refuse_in_a_while(self, exchange: OrbitRequest, key: str) -> None:
        exchange.drop_body()
        self._answer_in_a_while(partial(exchange.respond_refusal, refusals.saturated()), key)

    def _answer_in_a_while(self, answer: Callable[[], None], key: str) -> None:
        if self._is_draining():
            answer()
            return
        waiting = self._refusals_waiting.setdefault(key, {})
        seconds = max(limits.REFUSAL_SECONDS, (len(waiting) + 1) / server_limits.REFUSALS_PER_SECOND)
        waiting[answer] = asyncio.get_running_loop().call_later(
            min(seconds, server_limits.REFUSAL_SECONDS_MAX), self._answer_now, answer, key
        )

    def _answer_now(self, answer: Callable[[], None], key: str) -> None:
        self._refusals_waiting[key].pop(answer).cancel()
        if not self._refusals_waiting[key]:
            del self._refusals_waiting[key]
        answer()

    def drain(self) -> None:
        """Sends the refusals that wait: they must not keep the node from leaving."""
        for key, waiting in list(self._refusals_waiting.items()):
            for answer in list(waiting):
                self._answer_now(answer, key)

    # A change can wake a thousand waiters at once. Those of one key take their turns here, a few at a time, so that
    # they neither fill its share of the pool's queue nor are refused by it.

    def _pump_reruns(self, key: str) -> None:
        while self._reruns_waiting[key] and self._reruns_running[key] < self._reruns_max:
            if not self._reruns_waiting[key].popleft()():
                return
        if not self._reruns_waiting[key]:
            del self._reruns_waiting[key]

    def _rerun(self, exchange: OrbitRequest, key: str, arrived_at: float, wait: Wait, final: bool) -> bool:
        """Run a request again; False if the pool had no room, and it waits for its turn once more."""
        if exchange.gone:
            return True
        is_over = False

        def then(outcome: Answer | BaseException) -> None:
            over()
            self._answered(exchange, outcome, key, arrived_at, is_rerun=True)

        def over() -> None:
            nonlocal is_over
            if not is_over:  # told twice when the client leaves after the run began
                is_over = True
                self._reruns_running -= Counter([key])  # forgets a key that has none left
                self._pump_reruns(key)

        try:
            extra = {ENVIRON_ENABLED: True, ENVIRON_WAIT: {**wait.document, "final": final}}
            self._api.start(exchange, key=key, extra=extra, then=then)
        except PoolSaturated:
            self._reruns_waiting[key].append(partial(self._rerun, exchange, key, arrived_at, wait, final))
            asyncio.get_running_loop().call_later(RERUN_AGAIN_SECONDS, self._pump_reruns, key)
            return False
        self._reruns_running[key] += 1
        exchange.on_gone(over)
        return True


def _json_answer(status: int, document: Mapping[str, Any]) -> Answer:
    reason = refusals.HTTPStatus(status).phrase
    headers = [("Content-Type", "application/json"), ("Cache-Control", "no-store")]
    return Answer(status, reason, headers, json.dumps(document).encode())
