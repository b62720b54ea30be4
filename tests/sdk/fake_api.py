"""A scripted peer that speaks HTTP like Orbit: what to answer is decided by the test, request by request."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from orbit_sdk import SubmitTask
from tests.support.receiver import complete_body

QUEUE = "1" * 32
TASK = "2" * 32
REQUEST = "3" * 32
OTHER = "9" * 32
NOW = "2026-09-17T00:00:00Z"


@dataclass
class Seen:
    """A request as it arrived."""

    method: str
    path: str
    query: list[tuple[str, str]]
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


@dataclass
class Reply:
    status: int
    body: bytes
    headers: dict[str, str] = field(default_factory=dict)


Behaviour = Callable[[Seen], Reply | None]  # None closes the connection without an answer


class _Handler(BaseHTTPRequestHandler):
    server: FakeApi
    protocol_version = "HTTP/1.1"
    wbufsize = 65536  # head and body in one segment: no delayed acknowledgement between them

    def handle_any(self) -> None:
        url, headers = urlsplit(self.path), {name.lower(): value for name, value in self.headers.items()}
        if (body := complete_body(self)) is None:
            return
        query = parse_qsl(url.query, keep_blank_values=True)
        reply = self.server.answer(Seen(self.command, url.path, query, headers, body))
        if reply is None:
            self.close_connection = True
            return
        self.send_response_only(reply.status)
        self.send_header("Content-Length", str(len(reply.body)))
        for name, value in {"Content-Type": "application/json", **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(reply.body)

    do_GET = do_POST = do_PATCH = do_DELETE = handle_any


class FakeApi(ThreadingHTTPServer):
    """`script` holds the answers in order; `seen` what arrived. An unscripted request is answered 500."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.seen: list[Seen] = []
        self.script: list[Behaviour] = []
        self.always: Behaviour = lambda seen: Reply(500, b"unscripted")

    def answer(self, seen: Seen) -> Reply | None:
        self.seen.append(seen)
        return (self.script.pop(0) if self.script else self.always)(seen)

    def success(self, data: Any, status: int = 200) -> None:
        self.script.append(lambda seen: success(data, status))

    def task(self, **changes: Any) -> None:
        self.success({"task": task_object(**changes)})

    def page(self, *items: Any, cursor: str | None = None) -> None:
        self.success({"items": items, "next_cursor": cursor})

    def failure(self, status: int, code: str, **more: Any) -> None:
        self.script.append(lambda seen: failure(status, code, **more))

    def raw(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.script.append(lambda seen: Reply(status, body, headers or {}))

    def cut(self) -> None:
        self.script.append(lambda seen: None)


def success(data: Any, status: int = 200) -> Reply:
    return Reply(status, json.dumps({"request_id": REQUEST, "data": data}).encode())


def failure(status: int, code: str, **more: Any) -> Reply:
    error = {"code": code, "message": "because", **more}
    return Reply(status, json.dumps({"request_id": REQUEST, "error": error}).encode())


@contextmanager
def running_api() -> Iterator[FakeApi]:
    with FakeApi() as api:
        threading.Thread(target=api.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        try:
            yield api
        finally:
            api.shutdown()


def a_task(queue: str = "reports", **changes: Any) -> SubmitTask:
    return SubmitTask(**{"queue": queue, "handler": "object.prepare", "payload": {"n": 1}, **changes})


def task_object(**changes: Any) -> dict[str, Any]:
    """A task as the API shows it, valid as it stands."""
    return {
        "task_id": TASK,
        "queue_id": QUEUE,
        "handler": "object.prepare",
        "handler_version": "v1",
        "payload_version": "v1",
        "payload": {"object_ref": "objects/example"},
        "state": "READY",
        "revision": "1",
        "attempts": 0,
        "max_attempts": 1,
        "available_at": NOW,
        "created_at": NOW,
        "updated_at": NOW,
        "retry": {"mode": "NEVER"},
        **changes,
    }


def receipt_object(**changes: Any) -> dict[str, Any]:
    return {"task_id": TASK, "queue_id": QUEUE, "revision": "1", "created_at": NOW, "deduplicated": False, **changes}


def accepted_object(**changes: Any) -> dict[str, Any]:
    return {"task": task_object(), "receipt": receipt_object(), **changes}


def batch_item(index: int, status: str = "ACCEPTED", **changes: Any) -> dict[str, Any]:
    """The result of one item, with the receipt or the error that fits its status."""
    code = {"REJECTED": "QUEUE_FULL", "UNKNOWN": "UNAVAILABLE", "NOT_ATTEMPTED": "BATCH_STOPPED"}.get(status)
    outcome = {"error": {"code": code, "message": "m"}} if code else {"receipt": receipt_object()}
    return {"index": index, "status": status, **outcome, **changes}


def batch_object(items: list[dict[str, Any]]) -> dict[str, Any]:
    statuses = [item["status"].lower() for item in items]
    names = ("accepted", "rejected", "unknown", "not_attempted")
    return {"items": items, "summary": {name: statuses.count(name) for name in names}}


def queue_object(**changes: Any) -> dict[str, Any]:
    times = {"created_at": NOW, "updated_at": NOW}
    return {"queue_id": QUEUE, "name": "reports", "paused": False, "revision": "1", **times, **changes}


def plan_object(**changes: Any) -> dict[str, Any]:
    versions = {"active_version": 1, "versions": 1, "definition": {}, "revision": "1"}
    times = {"next_fire_times": [NOW], "created_at": NOW}
    return {"plan_id": OTHER, "name": "nightly", "paused": False, **versions, **times, **changes}


def stats_object(backlog: dict[str, int], **changes: Any) -> dict[str, Any]:
    counts = {"counts": {"READY": sum(backlog.values())}, "running": 1, "reserved": 0}
    return {**counts, "backlog_by_priority": backlog, "oldest_waiting_ms_by_priority": {}, **changes}
