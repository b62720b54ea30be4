"""Answers `/livez` and `/readyz` for a command that runs a worker or a relay."""

import math
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.reporting.pulse import Beat
from orbit_sdk.worker.running.background import in_background
from orbit_sdk.worker.running.system.forks import detach_on_fork

LIVE_SECONDS = 60.0
READY_SECONDS = 15.0  # How long the worker or the relay may fail. It outlasts a reconnect or a process's replacement.
REQUEST_SECONDS = 5.0
PORT_MAX = 65_535


class Health:
    """Collects the reports of a command's parts: its worker and its relay. A part that stops reporting is broken."""

    def __init__(self) -> None:
        self._is_running = False
        # +inf means that there is no such part, so its check passes. -inf means that it has not succeeded yet.
        self._beat_at = self._connected_at = self._round_due_at = math.inf

    @contextmanager
    def watching(self, *, worker: bool, relay: bool) -> Iterator[None]:
        """Outside the block, the command is live but not ready."""
        if worker:
            self._beat_at = time.monotonic()
            self._connected_at = -math.inf
        if relay:
            self._round_due_at = -math.inf
        self._is_running = True
        try:
            yield
        finally:
            self._is_running = False

    def record_beat(self, beat: Beat) -> None:
        self._beat_at = time.monotonic()
        if beat.is_connected:
            self._connected_at = self._beat_at

    def record_round(self, outcome: object, *, interval: float = 0.0) -> None:
        """A *round* is one pass of the relay. The next is due `interval` seconds after a successful one."""
        if not isinstance(outcome, Exception):
            self._round_due_at = time.monotonic() + interval

    @property
    def is_connected(self) -> bool:
        return self._connected_at >= time.monotonic() - READY_SECONDS

    def liveness_problems(self) -> list[str]:
        """Return the problems that a restart can fix. A background job that cannot recover ends the command instead."""
        is_silent = self._is_running and time.monotonic() - self._beat_at > LIVE_SECONDS
        return ["the worker does not respond"] if is_silent else []

    def readiness_problems(self) -> list[str]:
        if not self._is_running:
            return ["the command is starting or stopping"]
        problems = self.liveness_problems()
        if not self.is_connected:
            problems.append("the worker is not connected to a node")
        if self._round_due_at < time.monotonic() - READY_SECONDS:
            problems.append("the relay cannot send the outbox")
        return problems


@contextmanager
def serving_health(address: str | None) -> Iterator[Health]:
    health = Health()
    if address is None:
        yield health
        return
    try:
        server = _Server(*parse_address(address), health)
    except OSError as error:
        raise ConfigError(f"--health-addr: cannot listen on {address}: {error}") from None
    detach_on_fork(server.socket)  # A process that a task forks must not keep the port open.
    with server, in_background(server.serve_health_checks):
        yield health


def parse_address(address: str) -> tuple[str, int]:
    """An empty host means every IPv4 interface. Raises ConfigError."""
    host, _, port = address.rpartition(":")
    is_short_number = address.isascii() and port.isdigit() and len(port) <= len(str(PORT_MAX))
    if not is_short_number or not 1 <= int(port) <= PORT_MAX:
        raise ConfigError(f"--health-addr must be PORT or HOST:PORT with a port from 1 to {PORT_MAX}, not {address!r}")
    return host.removeprefix("[").removesuffix("]"), int(port)


class _Server(ThreadingTCPServer):
    """`HTTPServer` would look up its host name, which can be slow in a container."""

    allow_reuse_address = True
    daemon_threads = True
    timeout = 0.2

    def __init__(self, host: str, port: int, health: Health) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.checks = {"/livez": health.liveness_problems, "/readyz": health.readiness_problems}
        super().__init__((host, port), _Request)

    def serve_health_checks(self, stopping: threading.Event) -> None:
        while not stopping.is_set():
            self.handle_request()


class _Request(BaseHTTPRequestHandler):
    server: _Server
    timeout = REQUEST_SECONDS

    def handle(self) -> None:
        with suppress(ConnectionError):  # The probe has stopped waiting.
            super().handle()

    def do_GET(self) -> None:
        check = self.server.checks.get(self.path.partition("?")[0])
        if check is None:
            self._respond(HTTPStatus.NOT_FOUND, "use /livez or /readyz")
            return
        problems = check()
        if problems:
            self._respond(HTTPStatus.SERVICE_UNAVAILABLE, "\n".join(problems))
        else:
            self._respond(HTTPStatus.OK, "ok")

    def do_HEAD(self) -> None:
        self.do_GET()

    def _respond(self, status: HTTPStatus, text: str) -> None:
        body = f"{text}\n".encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Keep probes out of the worker's output."""
