"""A scripted peer that speaks `orbit.worker.v1`, with the server's own reader and writer of messages.

By itself it offers what stands in `backlog` while there is room, answers every start with STARTED and every finish with
COMMITTED. A test changes that with `script` (what to do with the next message of a kind) or by pushing frames itself.
"""

import asyncio
import itertools
import json
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from websockets.asyncio.server import Request, Response, Server, ServerConnection, serve
from websockets.exceptions import ConnectionClosed
from websockets.protocol import State
from websockets.typing import Subprotocol

from tasks_app.rules.attempt_items import Answer, Result
from tasks_app.states import Policy, TaskState
from tests.support import wire
from tests.support.waiting import eventually

QUEUE, NOW_US = wire.QUEUE, wire.NOW_US
DEADLINE_SECONDS = 60.0


@dataclass
class Held:
    """An attempt as the node knows it."""

    attempt_id: str
    fencing_token: int
    task_id: str
    state: TaskState = TaskState.RESERVED
    report: wire.FinishItem | None = None


# What a script may make of the next message of a kind; without a script it is served.
UNAVAILABLE = "unavailable"  # error with `re`, nothing done
CUT = "cut"  # nothing done, connection gone
CUT_AFTER = "cut after"  # done, but the answer is lost
SWALLOW = "swallow"  # done, but no answer comes


class FakeNode:
    """Its settings (`lease_ms`, `resume`, …) count from the next `hello` on."""

    def __init__(self) -> None:
        self.lease_ms = 30_000
        self.frame_bytes_max = 1024 * 1024
        self.backlog: deque[dict[str, Any]] = deque()
        self.received: list[wire.ClientMessage] = []
        self.hellos: list[wire.Hello] = []
        self.authorizations: list[str] = []
        self.script: dict[str, deque[str]] = defaultdict(deque)
        self.refuse_start: dict[str, Answer] = {}
        self.invalid_finish: dict[str, int] = {}  # attempt id -> how often its finish is INVALID
        self.session_id = ""
        self.held: dict[str, Held] = {}  # by the current session
        self.all: dict[str, Held] = {}
        self.connection: ServerConnection | None = None
        self.connections = 0
        self.handshake_status: deque[int] = deque()  # the next handshakes are refused with these
        self.proxy_responses: deque[tuple[int, str]] = deque()  # likewise, with a status and a body
        self.recorded: list[wire.StepItem] = []
        self.close_at_hello: deque[int] = deque()  # the next hellos are answered with these close codes
        self.hello_errors: deque[str] = deque()  # the next hellos are refused with these messages
        self.resume = True
        self.policy = Policy.AGED  # only for checking hellos
        self.requeues_released = False  # A released task is offered again, under the same attempt id.
        self.log_bytes_max: int | None = 64 * 1024
        self.logs: dict[str, str] = {}
        self.capacity = 0
        self.draining = False
        self.cancel_in_renewal: set[str] = set()
        self.lost: set[str] = set()  # attempts that are LOST in every answer
        self._offered: dict[str, dict[str, Any]] = {}
        self._numbers = itertools.count(1)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._server = self._do(self._listen())
        self.url = f"http://127.0.0.1:{next(iter(self._server.sockets)).getsockname()[1]}"

    # -- For tests

    def submit(self, handler: str = "h", payload: Any = None, **columns: Any) -> str:
        """Put a task into the backlog and offer it if there is room. Returns its attempt id."""
        number = next(self._numbers)
        ids = {"attempt_id": f"{number:032x}", "task_id": f"{number:030x}aa"}
        self.backlog.append({**ids, "handler": handler, "payload": json.dumps(payload), **columns})
        self._do(self._offer())
        return ids["attempt_id"]

    def lose(self, attempt_id: str) -> None:
        """The lease of a running attempt ends."""
        self.lost.add(attempt_id)
        self.held.pop(attempt_id, None)

    def push(self, text: str) -> None:
        """Send a frame on the current connection."""
        assert self.connection is not None
        self._do(self.connection.send(text))

    def cancel(self, attempt_id: str, reason: wire.CancelReason = wire.CancelReason.REQUESTED) -> None:
        self.push(wire.cancel(attempt_id=attempt_id, reason=reason))

    def cut(self) -> None:
        """End the current connection without a close frame."""
        assert self.connection is not None
        self._loop.call_soon_threadsafe(self.connection.transport.abort)

    def close_with(self, code: int) -> None:
        assert self.connection is not None
        self._do(self.connection.close(code))

    def wait(self, condition: Callable[[], Any], what: str = "") -> Any:
        return eventually(condition, describe=lambda: (what, self.received[-5:]))

    def of_kind(self, kind: type) -> list[Any]:
        return [message for message in self.received if isinstance(message, kind)]

    def attempts_in(self, kind: type) -> list[str]:
        """The attempt ids of all items of the messages of one kind, in order. A `next` counts as a start."""
        attempt_ids = []
        for message in self.received:
            if isinstance(message, kind):
                attempt_ids += [item.attempt_id for item in message.items]
            elif kind is wire.Start and isinstance(message, wire.Finish):
                attempt_ids += [item.next.attempt_id for item in message.items if item.next is not None]
        return attempt_ids

    def progress(self) -> list[tuple[int, str | None]]:
        items = [item for message in self.of_kind(wire.Renew) for item in message.items]
        return [(item.percent, item.message) for item in items if item.percent is not None]

    def report_of(self, attempt_id: str) -> wire.FinishItem:
        """The report that was committed, waited for."""
        return self.wait(lambda: self.all.get(attempt_id) and self.all[attempt_id].report, f"report of {attempt_id}")

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._server.close)
        self._do(self._server.wait_closed())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(DEADLINE_SECONDS)

    # -- The node

    def _do(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(DEADLINE_SECONDS)

    async def _listen(self) -> Server:
        protocols = [Subprotocol("orbit.worker.v1")]
        return await serve(self._serve, "127.0.0.1", 0, subprotocols=protocols, process_request=self._handshake)

    def _handshake(self, connection: ServerConnection, request: Request) -> Response | None:
        self.authorizations.append(request.headers.get("Authorization", ""))
        if self.handshake_status:
            envelope = {"request_id": "1" * 32, "error": {"code": "REFUSED", "message": "refused"}}
            return connection.respond(self.handshake_status.popleft(), json.dumps(envelope))
        if self.proxy_responses:
            response = connection.respond(*self.proxy_responses.popleft())
            response.headers["Location"] = f"{self.url}/login"
            return response
        assert request.path == "/v1/workers/connect"
        return None

    async def _serve(self, websocket: ServerConnection) -> None:
        with suppress(ConnectionClosed):
            async for text in websocket:
                assert isinstance(text, str)
                message = wire.parse_client_message(text)
                if isinstance(message, wire.Hello):
                    await self._hello(websocket, message)
                else:
                    await self._serve_message(websocket, message)
                self.received.append(message)

    async def _hello(self, websocket: ServerConnection, hello: wire.Hello) -> None:
        hello.check_policy(self.policy)
        self.hellos.append(hello)
        if self.hello_errors:
            error = {"type": "error", "code": "PROTOCOL_ERROR", "message": self.hello_errors.popleft()}
            await websocket.send(json.dumps(error))
            await websocket.close(4400)
            return
        if self.close_at_hello:
            await websocket.close(self.close_at_hello.popleft())
            return
        resumed = self.resume and hello.session_id == self.session_id
        if not resumed:
            self.session_id, self.held = f"{next(self._numbers):032x}", {}
        self.connection, self.capacity, self.draining = websocket, hello.capacity, False
        self.connections += 1
        await websocket.send(
            welcome(
                session_id=self.session_id,
                lease_ms=self.lease_ms,
                max_message_bytes=self.frame_bytes_max,
                resumed=resumed,
                log_bytes_max=self.log_bytes_max if hello.logs else None,
                held=[wire.task_row(**vars(held)) for held in self.held.values()],
            )
        )
        await self._offer()

    async def _offer(self) -> None:
        if self.connection is None or self.connection.state is not State.OPEN or self.draining:
            return
        while self.backlog and len(self.held) < self.capacity:
            task = self.backlog.popleft()
            self.all[task["attempt_id"]] = self.held[task["attempt_id"]] = Held(task["attempt_id"], 1, task["task_id"])
            self._offered[task["attempt_id"]] = task
            await self.connection.send(wire.offer_of(**task))

    async def _serve_message(self, websocket: ServerConnection, message: wire.SequencedMessage) -> None:
        kind = type(message).__name__.lower()
        what = self.script[kind].popleft() if self.script[kind] else ""
        if what == UNAVAILABLE:
            await websocket.send(wire.error(code="UNAVAILABLE", message="the database", re=message.seq))
            return
        if what == CUT:
            websocket.transport.abort()
            return
        answer = self._answer(message)
        if what == CUT_AFTER:
            websocket.transport.abort()
            return
        if what != SWALLOW:
            await websocket.send(answer)
        if isinstance(message, wire.Drain) or self.draining:
            self.draining = True
            if not self.held:
                await websocket.send(wire.drained())
                await websocket.close(1000)
                return
        await self._offer()

    def _answer(self, message: wire.SequencedMessage) -> str:
        match message:
            case wire.Heartbeat():
                return wire.heartbeat_ack(re=message.seq, server_time=NOW_US)
            case wire.Resize():
                self.capacity = message.capacity
                return wire.resized(re=message.seq, capacity=message.capacity)
            case wire.Drain():
                for held in [held for held in self.held.values() if held.state is TaskState.RESERVED]:
                    del self.held[held.attempt_id]
                return wire.draining(re=message.seq, running=len(self.held))
            case wire.Log():
                for item in message.items:
                    self.logs[item.attempt_id] = self.logs.get(item.attempt_id, "") + item.text
                return wire.logged(re=message.seq)
        kind, serve_item = {
            wire.Start: ("started", self._start),
            wire.Renew: ("renewed", self._renew),
            wire.Step: ("stepped", self._record),
            wire.Finish: ("finished", self._finish),
            wire.Release: ("released", self._release),
        }[type(message)]
        lost = Answer.LEASE_LOST if kind == "started" else Answer.LOST
        items = [serve_item(item) if self._holds(item) else Result(item.attempt_id, lost) for item in message.items]
        return wire.answer(kind, re=message.seq, items=items)

    def _holds(self, item: wire.Item) -> bool:
        held = self.all.get(item.attempt_id)
        return held is not None and held.fencing_token == item.ref.fencing_token and item.attempt_id not in self.lost

    def _start(self, item: wire.Item) -> Result:
        if item.attempt_id in self.refuse_start or item.attempt_id not in self.held:
            self.held.pop(item.attempt_id, None)
            return Result(item.attempt_id, self.refuse_start.get(item.attempt_id, Answer.LEASE_LOST))
        self.held[item.attempt_id].state = TaskState.RUNNING
        return Result(item.attempt_id, Answer.STARTED, NOW_US)

    def _renew(self, item: wire.RenewItem) -> Result:
        if self.all[item.attempt_id].state is not TaskState.RUNNING:
            return Result(item.attempt_id, Answer.LOST)
        is_canceled = item.attempt_id in self.cancel_in_renewal
        return Result(item.attempt_id, Answer.RENEWED, NOW_US, is_canceled, message=item.progress_fault)

    def _record(self, item: wire.StepItem) -> Result:
        answer = Answer.ALREADY if item in self.recorded else Answer.RECORDED
        self.recorded.append(item)
        return Result(item.attempt_id, answer)

    def _finish(self, item: wire.FinishItem) -> Result:
        if item.fault is not None or self.invalid_finish.get(item.attempt_id, 0) > 0:
            self.invalid_finish[item.attempt_id] = self.invalid_finish.get(item.attempt_id, 1) - 1
            return Result(item.attempt_id, Answer.INVALID, message=str(item.fault or "no"))
        held = self.all[item.attempt_id]
        answer = Answer.COMMITTED if held.report is None else Answer.ALREADY
        held.report, held.state = item, TaskState.SUCCEEDED
        self.held.pop(item.attempt_id, None)
        started = None if item.next is None else self._start(wire.Item(item.next))
        state = TaskState({"WAITING": "SCHEDULED", "LOST": "UNKNOWN"}.get(item.outcome, item.outcome))
        return Result(item.attempt_id, answer, state=state, revision=3, next=started)

    def _release(self, item: wire.Item) -> Result:
        if self.held.pop(item.attempt_id, None) is None:
            return Result(item.attempt_id, Answer.LOST)
        if self.requeues_released:
            self.backlog.appendleft(self._offered[item.attempt_id])
        return Result(item.attempt_id, Answer.RELEASED)


def welcome(**changes: Any) -> str:
    timing = {"server_time": NOW_US, "scan_cycle_ms": 1000, "reservation_ms": 10_000, "lease_ms": 30_000}
    node = {"node_id": "node-a", "max_message_bytes": 1024 * 1024, "namespace_policy": Policy.AGED}
    return wire.welcome(**{**timing, **node, "session_id": "5" * 32, "resumed": False, "held": (), **changes})


@contextmanager
def running_node() -> Iterator[FakeNode]:
    node = FakeNode()
    try:
        yield node
    finally:
        node.close()
