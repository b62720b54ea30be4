"""What the hostile tenant does, all at once, from one process: prepared bytes over plain sockets.

In the world such a tenant has machines and an address of its own. So this process only gets the time that the nodes and
their database leave, comes from another address, and spends as little as it can on a request. Everything is bounded:
connections, pauses, bytes, and the time it is given.
"""

import asyncio
import contextlib
import json
import os
import random
import re
import secrets
import struct
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any
from urllib.parse import urlsplit

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import WebSocketException

from tests.support.worker_sockets import PATH, SUBPROTOCOL, held
from tests.system.faults.parties import HANDLER

ADDRESS = "127.0.0.2"
ANSWER_SECONDS = 40.0  # longer than the longest long poll
AGAIN_SECONDS = 0.5  # after a connection was lost or refused
PONG_SECONDS = 5.0
PROGRESS_SECONDS = 10.0  # how long an attempt reports progress before it ends with a large result
RESULTS_AT_ONCE = 3  # of 250 KiB in one frame of 1 MiB
LARGE = "x" * (250 * 1024)
CONTENT_LENGTH = re.compile(rb"content-length: *([0-9]+)", re.IGNORECASE)


@dataclass(frozen=True)
class Orders:
    """Whom to attack, as whom, and with how much."""

    urls: Sequence[str]
    token: str
    work_queue: str  # its workers serve it, as badly as they can
    idle_queue: str
    waiting_task: str  # never changes: for long polls
    seed: int
    force: float = 1.0  # how much of the following


CLIENTS, LONG_POLLS, PLANS = 300, 2_000, 1_200
BUSY_WORKERS, IDLE_WORKERS, STORAGE_NODES = 32, 300, 600  # more workers than two nodes take


@dataclass
class Attack:
    """Everything that is under way, and how it was answered: (what, status) -> times."""

    orders: Orders
    answers: Counter[tuple[str, str]] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.random = random.Random(self.orders.seed)
        self.run = secrets.token_hex(4)
        self.number = 0
        self.ports = [urlsplit(url).port or 80 for url in self.orders.urls]

    def start(self) -> list[asyncio.Task[None]]:
        def some(count: int) -> range:
            return range(round(count * self.orders.force))

        share = CLIENTS // 20
        kinds: list[tuple[str, int, float, Callable[[], bytes]]] = [
            # name, connections, pause of each between two requests, what it sends
            ("submits", 6 * share, 0.0, self.submit),
            ("filters that match nothing", 5 * share, 0.0, self.filtered),
            ("wrong tokens", 2 * share, 0.0, self.stranger),
            ("one key at once", 2 * share, 0.0, self.same_key),
            ("full batches", share, 0.0, self.batch),
            ("changes of its queues", share, 0.0, self.queue_change),
            ("statistics and events", 2 * share, 0.0, self.reading),
            ("payloads of 250 KiB", share, 1.0, self.large_payload),
            ("long polls", LONG_POLLS, 0.0, self.long_poll),
        ]
        jobs = [
            self.client(name, index, pause, prepare) for name, count, pause, prepare in kinds for index in some(count)
        ]
        jobs += [self.plans(some(PLANS)[first::8]) for first in range(8)]
        jobs += [self.busy_worker(index) for index in some(BUSY_WORKERS)]
        hello = json.dumps(self.hello(self.orders.idle_queue, capacity=1000)).encode()
        jobs += [self.holder("idle workers", PATH, index, 1, hello) for index in some(IDLE_WORKERS)]
        jobs += [
            self.holder("storage nodes", "/v1/nodes/connect", index, 2, self.node_hello(index))
            for index in some(STORAGE_NODES)
        ]
        return [asyncio.create_task(job) for job in jobs]

    # -- requests
    def request(self, method: str, path: str, body: Any = None, *, token: str | None = None, key: str = "") -> bytes:
        content = b"" if body is None else json.dumps(body).encode()
        head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {token or self.orders.token}\r\n"
        if key:
            head += f"Idempotency-Key: {key}\r\n"
        if body is not None:
            head += f"Content-Type: application/json\r\nContent-Length: {len(content)}\r\n"
        return head.encode() + b"\r\n" + content

    def task(self, payload: Any = 0) -> dict[str, Any]:
        return {"queue_id": self.orders.work_queue, **HANDLER, "payload": payload}

    def next_key(self) -> str:
        self.number += 1
        return f"{self.run}-{self.number}"

    def submit(self) -> bytes:
        return self.request("POST", "/v1/tasks", self.task(), key=self.next_key())

    def large_payload(self) -> bytes:
        return self.request("POST", "/v1/tasks", self.task(LARGE), key=self.next_key())

    def same_key(self) -> bytes:
        """All of them ask for the same task at the same time: each waits for the one before it."""
        return self.request("POST", "/v1/tasks", self.task(), key=f"{self.run}-same-{int(time.time() * 4)}")

    def batch(self) -> bytes:
        items = [{"idempotency_key": self.next_key(), "task": self.task()} for _ in range(32)]
        return self.request("POST", "/v1/tasks:batch", {"items": items})

    def filtered(self) -> bytes:
        what = self.random.choice(["handler=nobody", "resource_key=none", "priority=7&state=SUCCEEDED", "dead=true"])
        return self.request("GET", f"/v1/tasks?limit=200&{what}")

    def stranger(self) -> bytes:
        return self.request("GET", "/v1/queues", token=f"orbit_{secrets.token_hex(16)}")

    def queue_change(self) -> bytes:
        """Locks the rows that its own submits and claims count in."""
        if self.random.random() < 0.5:
            return self.request(
                "POST", "/v1/tasks:replay", {"queue_id": self.orders.work_queue, "limit": 500}, key=self.next_key()
            )
        verb = self.random.choice(["pause", "resume"])
        return self.request("POST", f"/v1/queues/{self.orders.idle_queue}:{verb}", {})

    def reading(self) -> bytes:
        path = self.random.choice([f"/v1/queues/{self.orders.work_queue}/stats", "/v1/events?limit=200"])
        return self.request("GET", path)

    def long_poll(self) -> bytes:
        return self.request("GET", f"/v1/tasks/{self.orders.waiting_task}?wait_ms=30000")

    # -- connections
    async def client(self, name: str, index: int, pause: float, prepare: Callable[[], bytes]) -> None:
        """One kept connection that asks again as soon as it was answered."""
        port = self.ports[index % len(self.ports)]
        await asyncio.sleep(self.random.uniform(0, 3))  # a flood, not one burst of handshakes

        async def ask() -> None:
            reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(ADDRESS, 0))
            try:
                while True:
                    writer.write(prepare())
                    self.answers[name, await _status(reader)] += 1
                    await asyncio.sleep(pause)
            finally:
                writer.close()

        await self.for_ever(name, ask)

    async def holder(self, name: str, path: str, index: int, opcode: int, hello: bytes) -> None:
        """A WebSocket that says who it is and then only stays. Its mask is zero, so that bytes go as they are."""
        port = self.ports[index % len(self.ports)]
        await asyncio.sleep(self.random.uniform(0, 10))
        extra = f"Sec-WebSocket-Protocol: {SUBPROTOCOL}\r\n" if path == PATH else ""
        upgrade = (
            f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {self.orders.token}\r\n"
            "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
            f"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n{extra}\r\n"
        ).encode()

        async def hold() -> None:
            reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(ADDRESS, 0))
            try:
                writer.write(upgrade)
                async with asyncio.timeout(ANSWER_SECONDS):
                    head = await reader.readuntil(b"\r\n\r\n")
                self.answers[name, head[9:12].decode()] += 1
                writer.write(struct.pack(">BBHI", 0x80 | opcode, 0x80 | 126, len(hello), 0) + hello)
                while not reader.at_eof():
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(PONG_SECONDS):
                            await reader.read(65536)
                    writer.write(b"\x8a\x80\0\0\0\0")
                    await asyncio.sleep(PONG_SECONDS)
            finally:
                writer.close()

        await self.for_ever(name, hold)

    async def for_ever(self, name: str, once: Callable[[], Awaitable[None]]) -> None:
        while True:
            await self.patiently(name, once)

    async def patiently(self, name: str, once: Callable[[], Awaitable[None]]) -> None:
        try:
            await once()
        except (OSError, EOFError, TimeoutError, WebSocketException, asyncio.LimitOverrunError) as error:
            self.answers[name, type(error).__name__] += 1
        await asyncio.sleep(AGAIN_SECONDS)

    def hello(self, queue: str, *, capacity: int) -> dict[str, Any]:
        handlers = [{"handler": HANDLER["handler"], "handler_version": HANDLER["handler_version"]}]
        return {"type": "hello", "protocol": 1, "worker_name": "greedy", "capacity": capacity, "queues": [queue],
                "handlers": handlers}  # fmt: skip

    def node_hello(self, index: int) -> bytes:
        said = [(0, {"name": f"greedy {index}", "token": self.orders.token}),
                (10, {"protocolVersion": 2, "features": ["reliable-task-v2"]})]  # fmt: skip
        frames = [(code, json.dumps(body).encode()) for code, body in said]
        return b"".join(struct.pack(">BI", code, len(body)) + body for code, body in frames)

    # -- its own work
    async def plans(self, numbers: Iterable[int]) -> None:
        """Plans that fire once a second; refused ones are asked for again."""
        left = deque(numbers)

        async def make() -> None:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.ports[0], local_addr=(ADDRESS, 0))
            try:
                while left:
                    definition = {"schedule": {"interval_ms": 1000}, "misfire": "CATCH_UP", "overlap": "ALLOW",
                                  "task": self.task()}  # fmt: skip
                    body = {"name": f"{self.run} {left[0]}", "definition": definition}
                    writer.write(self.request("POST", "/v1/plans", body))
                    status = await _status(reader)
                    self.answers["plans", status] += 1
                    if status in ("201", "409"):
                        left.popleft()
            finally:
                writer.close()

        while left:
            await self.patiently("plans", make)

    async def busy_worker(self, index: int) -> None:
        """Takes all it can hold, reports progress in a loop, and ends in step with all the others: large results."""
        url = self.orders.urls[index % len(self.orders.urls)].replace("http", "ws", 1)

        async def work() -> None:
            async with connect(
                url + PATH,
                subprotocols=[SUBPROTOCOL],  # type: ignore[list-item]
                additional_headers={"Authorization": f"Bearer {self.orders.token}"},
                compression=None,
                proxy=None,
                open_timeout=ANSWER_SECONDS,
                close_timeout=1,
                ping_interval=None,  # it logs what becomes of its pings
            ) as socket:
                await socket.send(json.dumps(self.hello(self.orders.work_queue, capacity=64)))
                await self._serve(socket)

        await self.for_ever("busy workers", work)

    async def _serve(self, socket: ClientConnection) -> None:
        offered: dict[str, dict[str, str]] = {}
        running: dict[str, dict[str, str]] = {}
        reporting = False  # one loop of reports for each connection

        async def say(kind: str, items: list[dict[str, Any]]) -> None:
            await socket.send(json.dumps({"type": kind, "seq": 1, "items": items}))

        async for text in socket:
            message = json.loads(text)
            kind = message["type"]
            if kind == "offer":
                offered[message["attempt_id"]] = held(message)
                await say("start", [held(message)])
            elif kind in ("started", "renewed", "finished"):
                for item in message["items"]:
                    self.answers[f"attempts {kind}", item["status"]] += 1
                    attempt = offered.pop(item["attempt_id"], None)
                    if item["status"] == "STARTED" and attempt is not None:
                        running[item["attempt_id"]] = attempt
                    elif item["status"] != "RENEWED":
                        running.pop(item["attempt_id"], None)
                if kind == "started" and reporting:
                    continue
                reporting = bool(running)
                if reporting:
                    await self._report(say, list(running.values()))
            elif kind in ("error", "revoke"):
                self.answers["busy workers", str(message.get("code", kind))] += 1

    @staticmethod
    async def _report(say: Callable[[str, list[dict[str, Any]]], Awaitable[None]], running: list[Any]) -> None:
        if time.time() % PROGRESS_SECONDS > 1:
            progress = {"percent": 50, "message": "y" * 1000}
            await say("renew", [{**one, "progress": progress} for one in running[:64]])
        else:
            end = {"outcome": "SUCCEEDED", "result": LARGE}
            await say("finish", [{**one, **end} for one in running[:RESULTS_AT_ONCE]])


async def _status(reader: asyncio.StreamReader) -> str:
    """Reads one whole answer; its status."""
    async with asyncio.timeout(ANSWER_SECONDS):
        head = await reader.readuntil(b"\r\n\r\n")
        length = CONTENT_LENGTH.search(head)
        await reader.readexactly(int(length[1]) if length else 0)
    return head[9:12].decode()


def attack(orders: Orders, pipe: Connection) -> None:
    """The process: attacks until it is told to stop by anything in the pipe, then says how it was answered."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))  # takes no time from what it attacks

    async def until_told() -> Counter[tuple[str, str]]:
        started = Attack(orders)
        jobs = started.start()
        await asyncio.to_thread(pipe.recv)
        for job in jobs:
            job.cancel()
        ended = await asyncio.gather(*jobs, return_exceptions=True)
        for error in ended:
            if isinstance(error, Exception):
                started.answers["fell", repr(error)] += 1
        return started.answers

    pipe.send(asyncio.run(until_told()))
