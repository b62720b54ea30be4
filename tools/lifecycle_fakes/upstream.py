"""A scriptable upstream: `python -m tools.lifecycle_fakes.upstream [--port N] [--token T] [--journal FILE]`.

It is not idempotent on purpose: each submission that takes effect is counted, also a second one of the same gid.
`POST /control` scripts what happens next, per step and gid (`"*"`: any), one word per call, then the default again:

    {"submit": {"7": ["drop_after_effect"]}, "prepare": {"*": ["slow:300"]}}

    prepare  ok · size:N · refuse · error · drop · garbage · bad_size · slow:MS
    submit   accept · accept_200 · refuse · error · error_after_effect · drop_before_effect · drop_after_effect ·
             garbage · not_http · not_json · array · accepted_202 · redirect · cut · drip · long · slow:MS (effect, then
             the wait) · slow_before_effect:MS
    lookup   truth · error · drop

`GET /control` answers {"submissions": {gid: [operation_id, …]}, "journal": [{"step", "gid", "word", …}, …]}.
"""

import argparse
import json
import os
import socket
import struct
import sys
import threading
import time
from collections import defaultdict, deque
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

_DEFAULTS = {"prepare": "ok", "submit": "accept", "lookup": "truth"}


class FakeUpstream:
    """What the upstream knows, shared by its connections."""

    def __init__(self, *, token: str | None = None, journal_file: Path | None = None) -> None:
        self.token = token
        self.submissions: dict[str, list[str]] = defaultdict(list)
        self.journal: list[dict[str, Any]] = []
        self._scripts: dict[tuple[str, str], deque[str]] = defaultdict(deque)
        self._late: dict[str, threading.Lock] = {}  # gids that it is still about to act on
        self._lock = threading.Lock()
        self._file = None if journal_file is None else journal_file.open("a", encoding="utf-8")

    def script(self, orders: dict[str, dict[str, list[str]]]) -> None:
        with self._lock:
            for step, by_gid in orders.items():
                for gid, words in by_gid.items():
                    self._scripts[step, gid].extend(words)

    def forget(self) -> None:
        """As if it had just been started."""
        with self._lock:
            self.submissions.clear()
            self.journal.clear()
            self._scripts.clear()

    def next_word(self, step: str, gid: str, **facts: str) -> str:
        """What to do with this call; writes it down first, as a server's access log would."""
        with self._lock:
            script = self._scripts[step, gid] or self._scripts[step, "*"]
            word = script.popleft() if script else _DEFAULTS[step]
            self._write({"step": step, "gid": gid, "word": word, **facts})
            return word

    def take_effect(self, gid: str, operation_id: str) -> None:
        with self._lock:
            self.submissions[gid].append(operation_id)
            self._write({"step": "effect", "gid": gid, "operation_id": operation_id})

    def acting_on(self, gid: str) -> threading.Lock:
        """Held from the moment that a submission is taken until it has its effect: a look-up waits for that."""
        return self._late.setdefault(gid, threading.Lock())

    def submits(self, gid: int) -> int:
        """How often it was asked to submit the gid, whatever came of that."""
        return sum(entry["step"] == "submit" and entry["gid"] == str(gid) for entry in self.journal)

    def snapshot(self) -> dict[str, Any]:
        with self._lock:
            return {"submissions": dict(self.submissions), "journal": list(self.journal)}

    def _write(self, entry: dict[str, Any]) -> None:
        self.journal.append(entry)
        if self._file is not None:
            self._file.write(json.dumps(entry) + "\n")
            self._file.flush()
            os.fsync(self._file.fileno())


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    upstream: FakeUpstream

    def do_GET(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        if len(content := self.rfile.read(length)) < length:  # The sender was killed in mid-request.
            return
        body = json.loads(content or b"{}")
        token = self.upstream.token
        match [self.command, *self.path.strip("/").split("/")]:
            case ["GET", "control"]:
                self._answer(200, self.upstream.snapshot())
            case ["POST", "control"]:
                self.upstream.script(body)
                self._answer(200, {})
            case _ if token is not None and self.headers.get("Authorization") != f"Bearer {token}":
                self._answer(401, {"error": "token"})
            case ["GET", "galleries", gid]:
                self._prepare(gid)
            case ["GET", "submissions", gid]:
                self._lookup(gid)
            case ["POST", "submissions"]:
                self._submit(str(body["gid"]), body["operation_id"])
            case _:
                self._answer(404, {"error": "path"})

    do_POST = do_GET

    def _prepare(self, gid: str) -> None:
        word, _, argument = self.upstream.next_word("prepare", gid).partition(":")
        if word == "slow":
            time.sleep(int(argument) / 1000)
        if word == "drop":
            self._reset()
            return
        size: object = {"size": int(argument or 0), "bad_size": "large"}.get(word, 1)
        answers: dict[str, tuple[int, Any]] = {
            "refuse": (404, {"error": f"gallery {gid} does not exist"}),
            "error": (500, {"error": "broken"}),
            "garbage": (200, b"<html>not json</html>"),
        }
        self._answer(*answers.get(word, (200, {"gid": int(gid), "name": f"gallery {gid}", "size": size})))

    def _submit(self, gid: str, operation_id: str) -> None:
        word, _, argument = self.upstream.next_word("submit", gid, operation_id=operation_id).partition(":")
        with self.upstream.acting_on(gid):
            if word == "slow_before_effect":
                time.sleep(int(argument) / 1000)
            if word not in ("refuse", "error", "drop_before_effect", "redirect"):
                self.upstream.take_effect(gid, operation_id)
        if word == "slow":
            time.sleep(int(argument) / 1000)
        if word in ("drop_before_effect", "drop_after_effect"):
            self._reset()
        elif word == "redirect":
            self._answer(307, b"", location="/submissions")
        elif word == "cut":
            self._answer(201, b'{"gid"', length=100)
            self._reset()
        elif word == "not_http":
            self.wfile.write(b"SSH-2.0-surprise\r\n\r\n")
            self.close_connection = True
        elif word == "drip":  # one header byte at a time, for as long as the other side listens
            for byte in b"HTTP/1.1 201 Created\r\nX-Drip: " + b"x" * 1000:
                self.wfile.write(bytes([byte]))
                time.sleep(0.05)
        else:
            accepted = {"gid": int(gid), "operation_id": operation_id}
            answers: dict[str, tuple[int, Any]] = {
                "refuse": (422, {"error": "this gallery may not be submitted"}),
                "error": (503, {"error": "broken"}),
                "error_after_effect": (503, {"error": "broken"}),
                "garbage": (200, b"\x00\xff<<garbage>>"),
                "not_json": (201, b"accepted"),
                "array": (200, []),
                "accepted_202": (202, accepted),
                "accept_200": (200, accepted),
                "long": (201, {"filler": "x" * 2_000_000}),
            }
            self._answer(*answers.get(word, (201, accepted)))

    def _lookup(self, gid: str) -> None:
        word = self.upstream.next_word("lookup", gid)
        with self.upstream.acting_on(gid):
            known = self.upstream.snapshot()["submissions"].get(gid)
        if word == "error":
            self._answer(500, {"error": "broken"})
        elif word == "drop":
            self._reset()
        elif known:
            self._answer(200, {"gid": int(gid), "operation_id": known[-1], "times": len(known)})
        else:
            self._answer(404, {"error": "no submission"})

    def _answer(self, status: int, content: Any, *, length: int | None = None, location: str | None = None) -> None:
        """`content` is sent as JSON, bytes as they are; `length` lets the header lie."""
        body = content if isinstance(content, bytes) else json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body) if length is None else length))
        if location is not None:
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(body)

    def _reset(self) -> None:
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close_connection = True
        self.connection.close()

    def log_message(self, format: str, *args: Any) -> None:
        """The journal is the log."""


class _Server(ThreadingHTTPServer):
    def handle_error(self, request: Any, client_address: Any) -> None:
        """Callers that go away, and sockets that were reset on purpose, are no errors."""


def start(upstream: FakeUpstream, *, port: int = 0) -> tuple[_Server, str]:
    """Serves in a thread; returns the server (`shutdown()` ends it) and its URL."""
    handler = type("Handler", (_Handler,), {"upstream": upstream})
    server = _Server(("127.0.0.1", port), handler)
    threading.Thread(target=server.serve_forever, args=(0.02,), name="fake-upstream", daemon=True).start()
    return server, f"http://127.0.0.1:{server.server_address[1]}"


def main() -> None:
    parser = argparse.ArgumentParser(description="A scriptable upstream for tests and the example.")
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--token")
    parser.add_argument("--journal", type=Path)
    options = parser.parse_args()
    _, url = start(FakeUpstream(token=options.token, journal_file=options.journal), port=options.port)
    print(json.dumps({"event": "listening", "url": url}), flush=True)
    sys.stdin.read()  # until the parent closes it


if __name__ == "__main__":
    main()
