"""A tiny node as a real process, and raw HTTP over real sockets."""

import contextlib
import json
import re
import select
import signal
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import pytest

from tests.support.python import PythonProcess
from tests.support.server import ROOT, orbit_environ
from tests.support.waiting import eventually


def head(line: str, *headers: str, token: str | None = None) -> bytes:
    """The head of a request; `line` is its method and its target."""
    credential = [] if token is None else [f"Authorization: Bearer {token}"]
    return "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", *credential, *headers, "\r\n"]).encode()


@dataclass
class Reply:
    """One HTTP answer as it came over the socket."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes

    def header(self, name: str) -> str | None:
        return next((value for known, value in self.headers if known.lower() == name.lower()), None)

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    def assert_refusal(self, status: int, code: str) -> None:
        """It is an error in the API's envelope."""
        assert (self.status, self.header("Content-Type")) == (status, "application/json")
        assert self.json["error"]["code"] == code
        assert len(self.json["request_id"]) == 32
        assert self.header("X-Request-Id") == self.json["request_id"]
        assert self.header("Retry-After") == ("1" if status == 503 else None)


class RawConnection:
    """A socket to the node that sends exactly what a test says."""

    def __init__(self, port: int, *, receive_buffer: int | None = None) -> None:
        self.socket = socket.socket()
        if receive_buffer is not None:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self.socket.settimeout(20)
        self.socket.connect(("127.0.0.1", port))
        self._buffer = bytearray()

    def fileno(self) -> int:
        return self.socket.fileno()

    def send(self, data: bytes) -> Self:
        self.socket.sendall(data)
        return self

    def read_reply(self, *, head_only: bool = False) -> Reply:
        while b"\r\n\r\n" not in self._buffer:
            self._fill()
        text, _, self._buffer = self._buffer.partition(b"\r\n\r\n")
        lines = text.decode("latin-1").split("\r\n")
        headers = [(name, value.strip()) for name, _, value in (line.partition(":") for line in lines[1:])]
        reply = Reply(int(lines[0].split()[1]), headers, b"")
        if not head_only:
            reply.body = self.read(int(reply.header("Content-Length") or 0))
        return reply

    def read(self, count: int) -> bytes:
        while len(self._buffer) < count:
            self._fill()
        data, self._buffer = bytes(self._buffer[:count]), self._buffer[count:]
        return data

    def read_until_closed(self) -> bytes:
        """Everything up to the end of the connection; a reset counts as one."""
        with contextlib.suppress(ConnectionError):
            while data := self.socket.recv(65536):
                self._buffer += data
        return bytes(self._buffer)

    def close(self) -> None:
        self.socket.close()

    def _fill(self) -> None:
        data = self.socket.recv(65536)
        if not data:
            raise ConnectionError(f"closed after {bytes(self._buffer)!r}")
        self._buffer += data


def answered(connections: list[RawConnection], seconds: float = 0) -> list[RawConnection]:
    """Those with something to read; waits so long for the first."""
    return select.select(connections, [], [], seconds)[0]


class TinyNode:
    """`tiny_node.py` in a process of its own, with the options that are described there."""

    def __init__(self, log: Path, options: dict[str, Any]) -> None:
        self._log = log
        self._connections: list[RawConnection] = []
        arguments = ["-m", "tests.orbit_project.serving.tiny_node", json.dumps(options)]
        self.process = PythonProcess(arguments, env={}, cwd=ROOT, stdout=log, stderr=log)
        self.port = int(self.await_line(r"^ready on (\d+)\n"))
        self.ws_url = f"ws://127.0.0.1:{self.port}"

    @property
    def log(self) -> str:
        return self._log.read_text()

    def await_line(self, pattern: str) -> str:
        """The first match in the log, or its group."""
        return eventually(lambda: re.findall(pattern, self.log, re.MULTILINE), describe=lambda: self.log)[0]

    def connect(self, data: bytes = b"", **options: Any) -> RawConnection:
        """A connection that has sent `data`; it is closed after the test."""
        self._connections.append(RawConnection(self.port, **options))
        return self._connections[-1].send(data)

    def disconnect(self) -> None:
        while self._connections:
            self._connections.pop().close()

    def ask(self, data: bytes) -> Reply:
        with contextlib.closing(RawConnection(self.port)) as connection:
            return connection.send(data).read_reply()

    def get(self, target: str, *headers: str, token: str | None = None) -> Reply:
        return self.ask(head(f"GET {target}", *headers, token=token))

    def post(self, target: str, size: int) -> Reply:
        return self.ask(head(f"POST {target}", f"Content-Length: {size}") + b"x" * size)

    def hold(self, token: str | None = None) -> RawConnection:
        """A request that keeps its thread, or its place in the queue, until `release()`."""
        return self.connect(head("GET /v1/hold", token=token))

    def release(self) -> None:
        self.process.send_signal(signal.SIGUSR1)

    def state(self, name: str) -> Any:
        return self.get("/state").json[name]

    def await_calls(self, count: int) -> None:
        eventually(lambda: self.state("calls") == count)

    def terminate(self) -> None:
        self.process.send_signal(signal.SIGTERM)


StartNode = Callable[..., TinyNode]


@contextlib.contextmanager
def running_node(**options: Any) -> Iterator[TinyNode]:
    with tempfile.NamedTemporaryFile() as log:
        node = TinyNode(Path(log.name), options)
        try:
            yield node
        finally:
            node.disconnect()
            node.process.kill()
            node.process.wait(10)


@pytest.fixture
def start_node() -> Iterator[StartNode]:
    """Starts tiny nodes of the test's own."""
    with contextlib.ExitStack() as nodes:
        yield lambda **options: nodes.enter_context(running_node(**options))


@pytest.fixture(scope="package")
def shared_node() -> Iterator[TinyNode]:
    with running_node() as node:
        yield node


@pytest.fixture
def node(shared_node: TinyNode) -> Iterator[TinyNode]:
    """A tiny node with the real limits, shared with other tests: what it counted before stays counted."""
    yield shared_node
    shared_node.disconnect()


@pytest.fixture
def start_command(tmp_path: Path) -> Iterator[Callable[..., tuple[PythonProcess, str]]]:
    """Starts `manage.py …` on a database; gives the process and its first line. It is killed after the test."""
    started: list[PythonProcess] = []

    def start(database_url: str, *arguments: str) -> tuple[PythonProcess, str]:
        out, log = tmp_path / f"out-{len(started)}", tmp_path / "log"
        out.touch()
        environ = orbit_environ(database_url)
        started.append(PythonProcess(["manage.py", *arguments], env=environ, cwd=ROOT, stdout=out, stderr=log))
        return started[-1], eventually(out.read_text, describe=log.read_text)

    yield start
    for process in started:
        process.kill()
        process.wait()


@contextlib.contextmanager
def trickling(connection: RawConnection, drop: bytes) -> Iterator[None]:
    """Sends a little ten times a second, until the other side hangs up."""
    stop = threading.Event()

    def send() -> None:
        with contextlib.suppress(OSError):
            while not stop.wait(0.1):
                connection.send(drop)

    threading.Thread(target=send, daemon=True).start()
    try:
        yield
    finally:
        stop.set()
