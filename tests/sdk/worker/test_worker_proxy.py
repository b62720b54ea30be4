"""The worker and the client take the same route to a node."""

import os
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from orbit_sdk import OrbitClient, OrbitError, Worker
from tests.sdk.fake_node import FakeNode
from tests.sdk.worker.running import run


@pytest.fixture
def proxy(node: FakeNode) -> Iterator[tuple[str, list[str]]]:
    """The URL of a proxy that tunnels to the node and refuses plain requests, and the methods that it received."""
    methods: list[str] = []

    class Proxy(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            methods.append(self.request.recv(65536).split()[0].decode())
            if methods[-1] != "CONNECT":
                self.request.sendall(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
                return
            with socket.create_connection(("127.0.0.1", int(node.url.rpartition(":")[2]))) as upstream:
                self.request.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                peers: dict[Any, Any] = {upstream: self.request, self.request: upstream}
                while data := (source := select.select(list(peers), [], [])[0][0]).recv(65536):
                    peers[source].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}", methods
        server.shutdown()


@pytest.mark.parametrize(
    ("variable", "no_proxy", "expected"),
    [
        ("HTTP_PROXY", "", {"CONNECT", "GET"}),
        ("ALL_PROXY", "", {"CONNECT", "GET"}),
        ("HTTPS_PROXY", "", set()),
        ("HTTP_PROXY", "127.0.0.1", set()),
    ],
)
def test_both_use_the_proxy_or_neither_does(
    node: FakeNode,
    worker: Worker,
    proxy: tuple[str, list[str]],
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    no_proxy: str,
    expected: set[str],
) -> None:
    url, methods = proxy
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv(variable, url)
    monkeypatch.setenv("NO_PROXY", no_proxy)

    assert run(node, worker, lambda ctx, payload: None).outcome == "SUCCEEDED"
    node.handshake_status.append(403)
    with OrbitClient(node.url, "token") as client, pytest.raises(OrbitError):
        client.get_task("1" * 32)

    assert set(methods) == expected
