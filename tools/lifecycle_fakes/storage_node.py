"""A scriptable storage node: `python -m tools.lifecycle_fakes.storage_node --port N --name NAME --token T [--legacy]`.

As a process it reads one JSON order a line and prints what happens as one JSON event a line. An order names
a method of the node in "do", with its arguments beside it:

    {"do": "report", "tasks": [{"gid": 5, "status": 1, "progress": 10}]}   with report id, revision and operation ids
    {"do": "connect"}      {"do": "disconnect"}      {"do": "lose_acks", "count": 1}

    events: connected · hello · command · ack · ack_lost · sent · closed

With `auto` it downloads (1, 2, 3, 4) and deletes by itself. What it reported and was not acknowledged it keeps, and
sends again when it connects: that is the snapshot of the protocol.
"""

import argparse
import contextlib
import json
import os
import socket
import struct
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

IDENTITY, DOWNLOAD_POST, DELETE_GALLERY, GALLERY_STATUS = 0, 1, 2, 3
HELLO, COMMAND, REPORT, ACK = 10, 11, 12, 13

Event = dict[str, Any]


class _Tcp:
    def __init__(self, host: str, port: int) -> None:
        self._socket = socket.create_connection((host, port), timeout=10)
        self._socket.settimeout(None)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def receive(self) -> bytes:
        return self._socket.recv(65536)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class _WebSocket:
    """One message per `send`: whole frames, as the protocol wants them."""

    def __init__(self, url: str, token: str) -> None:
        from websockets.sync.client import connect  # here, so that TCP needs the standard library only

        opening = connect(url, additional_headers={"Authorization": f"Bearer {token}"}, compression=None)
        self._open = contextlib.ExitStack()
        self._socket = self._open.enter_context(opening)
        self.close_code: int | None = None

    def send(self, data: bytes) -> None:
        self._socket.send(data)

    def receive(self) -> bytes:
        from websockets.exceptions import ConnectionClosed

        try:
            message = self._socket.recv()
        except ConnectionClosed as closed:
            self.close_code = closed.rcvd.code if closed.rcvd else None
            return b""
        return message if isinstance(message, bytes) else message.encode()

    def close(self) -> None:
        self._open.close()


def frame(code: int, body: object) -> bytes:
    """`body` as JSON, bytes as they are."""
    data = body if isinstance(body, bytes) else json.dumps(body, ensure_ascii=False).encode()
    return struct.pack(">BI", code, len(data)) + data


@dataclass(kw_only=True, eq=False)
class FakeStorageNode:
    """One node, its holdings and its unacknowledged reports; they outlive its connections."""

    name: str
    token: str
    host: str = "127.0.0.1"
    port: int = 0
    url: str | None = None  # over WebSocket instead of TCP
    speaks_v2: bool = True
    auto: bool = False
    on_event: Callable[[Event], None] | None = None

    def __post_init__(self) -> None:
        self.holdings: dict[int, str | None] = {}  # gid -> operation id of the DOWNLOAD that brought it
        self.deleting: dict[int, str | None] = {}  # the same of a DELETE
        self.unacknowledged: dict[str, bytes] = {}
        self.events: list[Event] = []
        self._acks_to_lose = self._deletes_to_fail = 0
        self._revision = 0
        self._transport: _Tcp | _WebSocket | None = None
        self._sending = threading.Lock()
        self._changed = threading.Condition()

    # -- Connection

    def connect(self) -> None:
        """Connects, sends its identity, and reads in a thread until the connection ends."""
        transport = _Tcp(self.host, self.port) if self.url is None else _WebSocket(self.url, self.token)
        self._transport = transport
        transport.send(frame(IDENTITY, {"name": self.name, "token": "" if self.url else self.token}))
        self._record({"event": "connected"})
        threading.Thread(target=self._read, args=(transport,), name=f"fake-node-{self.name}", daemon=True).start()

    def disconnect(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def send_raw(self, data: bytes) -> None:
        with self._sending:  # frames of two threads must not mix
            if self._transport is not None:
                self._transport.send(data)

    def wait_for(self, test: Callable[[Event], bool], *, seconds: float = 10, after: int = 0) -> Event:
        """The first event from position `after` on that passes; raises TimeoutError with what happened instead."""
        with self._changed:
            found = self._changed.wait_for(lambda: next(filter(test, self.events[after:]), None), seconds)
        if found is None:
            raise TimeoutError(f"node {self.name}: no such event within {seconds} s; saw {self.events[after:]}")
        return found

    # -- Sending

    def report(
        self,
        *tasks: dict[str, Any],
        report_id: str | None = None,
        revision: int | None = None,
        operation_ids: dict[str, str] | None = None,
    ) -> str:
        """Sends a type 12 report of `tasks`; keeps it until it is acknowledged. Returns its id."""
        with self._changed:
            self._revision = self._revision + 1 if revision is None else max(self._revision, revision)
            number = self._revision if revision is None else revision
        report_id = report_id or f"{self.name}-{number}-{os.urandom(4).hex()}"
        if operation_ids is None:
            operation_ids = {str(task["gid"]): known for task in tasks if (known := self._operation_id_of(task))}
        body = {"reportId": report_id, "revision": number, "galleryTasks": list(tasks), "operationIds": operation_ids}
        data = self.unacknowledged[report_id] = frame(REPORT, body)
        self._send(data, {"event": "sent", **body})
        return report_id

    def resend_unacknowledged(self) -> None:
        for report_id, data in list(self.unacknowledged.items()):
            self._send(data, {"event": "sent", "reportId": report_id, "again": True})

    def legacy_status(self, gid: int, status: int) -> None:
        body = {"galleryTasks": [{"gid": gid, "status": status}]}
        self._send(frame(GALLERY_STATUS, body), {"event": "sent", **body})

    def lose_acks(self, count: int) -> None:
        """The next acknowledgements never arrive, as if the connection had cut them off."""
        self._acks_to_lose = count

    def fail_deletes(self, count: int) -> None:
        self._deletes_to_fail = count

    def _operation_id_of(self, task: dict[str, Any]) -> str | None:
        is_about_delete = task.get("deleted") or task.get("error") is not None
        return (self.deleting if is_about_delete else self.holdings).get(task["gid"])

    # -- Receiving

    def _read(self, transport: _Tcp | _WebSocket) -> None:
        buffer = b""
        try:
            while data := transport.receive():
                buffer += data
                while len(buffer) >= 5 and len(buffer) >= 5 + (length := int.from_bytes(buffer[1:5], "big")):
                    self._handle(buffer[0], json.loads(buffer[5 : 5 + length]))
                    buffer = buffer[5 + length :]
        except OSError as error:
            self._record({"event": "closed", "error": type(error).__name__})
        else:
            self._record({"event": "closed", "code": getattr(transport, "close_code", None)})

    def _handle(self, code: int, body: dict[str, Any]) -> None:
        if code == HELLO:
            if self.speaks_v2:
                self.send_raw(frame(HELLO, {"protocolVersion": 2, "features": ["reliable-task-v2"]}))
            self._record({"event": "hello", **body})  # from here on a report may leave
            if self.speaks_v2:
                self.resend_unacknowledged()
        elif code in (COMMAND, DOWNLOAD_POST, DELETE_GALLERY):
            action = body.get("action", "DELETE" if code == DELETE_GALLERY else "DOWNLOAD")
            known = self.holdings if action == "DOWNLOAD" else self.deleting
            known[body["gid"]] = body.get("operationId")
            self._record({"event": "command", "type": code, **body})
            if self.auto and self.speaks_v2:
                threading.Thread(target=self._work, args=(action, body["gid"]), daemon=True).start()
        elif code == ACK and self._acks_to_lose > 0:
            self._acks_to_lose -= 1
            self._record({"event": "ack_lost", **body})
        elif code == ACK:
            self.unacknowledged.pop(body["reportId"], None)
            self._record({"event": "ack", **body})

    def _work(self, action: str, gid: int) -> None:
        if action == "DOWNLOAD":
            for status, progress in ((1, 50), (2, 100), (3, 100), (4, 100)):
                self.report({"gid": gid, "status": status, "progress": progress})
        elif self._deletes_to_fail > 0:
            self._deletes_to_fail -= 1
            self.report({"gid": gid, "error": "the files are in use"})
        else:
            self.report({"gid": gid, "deleted": True})
            self.holdings.pop(gid, None)

    def _send(self, data: bytes, event: Event) -> None:
        self._record(event)
        with contextlib.suppress(OSError):  # a report that cannot leave is sent again at the next connection
            self.send_raw(data)

    def _record(self, event: Event) -> None:
        with self._changed:
            self.events.append(event)
            if self.on_event is not None:
                self.on_event(event)
            self._changed.notify_all()


def main() -> None:
    parser = argparse.ArgumentParser(description="A scriptable storage node for tests and the example.")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--url", help="connect over WebSocket instead")
    parser.add_argument("--name", required=True)
    parser.add_argument("--token", required=True)
    parser.add_argument("--legacy", action="store_true", help="never answer the hello")
    parser.add_argument("--auto", action="store_true", help="download and delete automatically, without a script")
    options = parser.parse_args()

    speaks_v2 = not vars(options).pop("legacy")
    node = FakeStorageNode(
        **vars(options), speaks_v2=speaks_v2, on_event=lambda event: print(json.dumps(event), flush=True)
    )
    for line in sys.stdin:
        order = json.loads(line)
        getattr(node, order.pop("do"))(*order.pop("tasks", ()), **order)
    node.disconnect()


if __name__ == "__main__":
    main()
