"""Starts a node with exactly the environment of an example file, and sends it requests over loopback."""

import http.client
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.python import MANAGE, PythonProcess
from tests.support.server import READY_SECONDS_MAX, ROOT, STOP_SECONDS_MAX
from tests.support.waiting import eventually


@dataclass(frozen=True)
class Response:
    status: int
    text: str
    cookies: str  # as a client sends them back


def request(
    port: int, path: str, headers: Mapping[str, str], *, body: str | None = None, address: str = "127.0.0.1"
) -> Response:
    with closing(http.client.HTTPConnection(address, port, timeout=60)) as connection:
        connection.request("GET" if body is None else "POST", path, body, dict(headers))
        response = connection.getresponse()
        cookies = [cookie.partition(";")[0] for cookie in response.headers.get_all("Set-Cookie", [])]
        return Response(response.status, response.read().decode(), "; ".join(cookies))


@contextmanager
def running_node(arguments: Sequence[str], environ: Mapping[str, str], port: int) -> Iterator[None]:
    """Runs `manage.py ARGUMENTS`. Of `ORBIT_HTTP_ADDR`, only the port is replaced."""
    host = environ["ORBIT_HTTP_ADDR"].rpartition(":")[0]
    environ = {**environ, "ORBIT_HTTP_ADDR": f"{host}:{port}"}
    with tempfile.NamedTemporaryFile() as file:
        log = Path(file.name)
        process = PythonProcess([MANAGE, *arguments], env=environ, cwd=ROOT, stdout=log, stderr=log)
        try:
            eventually(
                lambda: process.poll() is not None or " ready on http" in log.read_text(),
                READY_SECONDS_MAX,
                describe=log.read_text,
            )
            assert process.poll() is None, log.read_text()
            yield
        finally:
            process.kill()
            process.wait(STOP_SECONDS_MAX)
