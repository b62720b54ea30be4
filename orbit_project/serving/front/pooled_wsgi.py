"""Runs Django as WSGI for one request, in a thread of a bounded pool.

Under ASGI Django opens a new database connection for every request. As WSGI in long-lived threads the same view answers
three times as many requests, with one connection for each thread.

Only the event loop may write to an exchange, so a thread passes such calls to `in_loop`.
"""

import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from http import HTTPStatus
from io import BytesIO
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from django.core.handlers.wsgi import WSGIHandler

from orbit_project.serving import server_limits
from orbit_project.serving.http.messages import Head, Response
from tasks_app.api.requests import long_polling
from tasks_app.api.requests.context import CLIENT_GONE, REPEATED_HEADERS

if TYPE_CHECKING:
    from orbit_project.serving.sockets.http_channel import OrbitRequest

InLoop = Callable[[Callable[[], None]], None]


class ResponseTooLong(Exception):
    def __init__(self) -> None:
        super().__init__(f"more than {server_limits.RESPONSE_BYTES_MAX} bytes")


def run_wsgi(application: WSGIHandler, exchange: OrbitRequest, wait: Mapping[str, Any] | None = None) -> Response:
    with _call_application(application, exchange, wait) as (response, chunks):
        response.body, response.file, response.size = _collect(chunks, exchange)
    return response


def run_or_stream_wsgi(application: WSGIHandler, exchange: OrbitRequest, in_loop: InLoop) -> Response | None:
    """Sends a response of unknown length while it is produced, because a proxy would not wait for a long export.

    If it streams, it returns None, and the caller must end the stream.
    """
    with _call_application(application, exchange, wait=None) as (response, chunks):
        has_length = any(name.lower() == "content-length" for name, _ in response.headers)
        allows_chunks = exchange.head.http_version == "1.1" and exchange.head.method != "HEAD"
        if chunks.streaming and response.status == HTTPStatus.OK and allows_chunks and not has_length:
            _stream(response, chunks, exchange, in_loop)
            return None
        response.body, response.file, response.size = _collect(chunks, exchange)
    return response


@contextmanager
def _call_application(
    application: WSGIHandler, exchange: OrbitRequest, wait: Mapping[str, Any] | None
) -> Iterator[tuple[Response, Any]]:
    environ = _environ(exchange.head, exchange.body)
    environ[CLIENT_GONE] = lambda: exchange.gone
    environ[long_polling.ENVIRON_WAIT] = wait
    status_and_headers: list[Any] = []

    def start_response(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
        status_and_headers[:] = [status, headers]

    with closing(application(environ, start_response)) as chunks:
        status, headers = status_and_headers
        code, _, reason = status.partition(" ")
        yield Response(int(code), reason, list(headers)), chunks


def _stream(response: Response, chunks: Iterable[bytes], exchange: OrbitRequest, in_loop: InLoop) -> None:
    """Appends the body to a file that the event loop sends as it grows, so that a slow reader never holds a thread."""
    with tempfile.NamedTemporaryFile() as file:
        response.file = Path(file.name).open("rb", buffering=0)  # noqa: SIM115  # closed by whoever sends it
        response.is_streamed = True
        in_loop(partial(exchange.respond, response))
        size, flush_at = 0, time.monotonic()
        for chunk in chunks:
            size += file.write(chunk)
            if size > server_limits.RESPONSE_BYTES_MAX:
                raise ResponseTooLong
            if exchange.gone:
                break
            if time.monotonic() >= flush_at:
                file.flush()
                in_loop(exchange.send_more)
                flush_at = time.monotonic() + server_limits.STREAM_FLUSH_SECONDS


def _collect(chunks: Any, exchange: OrbitRequest) -> tuple[bytes, IO[bytes] | None, int]:
    """Returns `(body, None, size)`, or `(b"", file, size)` for a long one, so that a slow reader holds no thread."""
    parts: list[bytes] = []
    size = 0
    file: IO[bytes] | None = None
    for chunk in chunks:
        size += len(chunk)
        if size > server_limits.RESPONSE_BYTES_MAX:
            if file is not None:
                file.close()
            raise ResponseTooLong
        if file is not None:
            file.write(chunk)
        # A single chunk is in memory already, so a file would save nothing.
        elif size > server_limits.RESPONSE_MEMORY_BYTES and parts:
            file = tempfile.TemporaryFile()  # noqa: SIM115  # closed by whoever sends it
            file.writelines([*parts, chunk])
            parts.clear()
        else:
            parts.append(chunk)
        if exchange.gone:
            break
    if file is not None:
        file.seek(0)
    return b"".join(parts), file, size


def _environ(head: Head, body: bytes) -> dict[str, Any]:
    counts = Counter(name for name, _ in head.headers)
    server_name, server_port = head.server
    environ: dict[str, Any] = {
        "REQUEST_METHOD": head.method,
        "SCRIPT_NAME": head.caller.prefix,
        "PATH_INFO": head.path.decode("latin-1"),
        "QUERY_STRING": head.query,
        "REMOTE_ADDR": head.caller.address,
        "SERVER_NAME": server_name,
        "SERVER_PORT": str(server_port),
        "SERVER_PROTOCOL": f"HTTP/{head.http_version}",
        "wsgi.version": (1, 0),
        "wsgi.url_scheme": head.caller.scheme,
        "wsgi.input": BytesIO(body),
        "wsgi.errors": sys.stderr,
        "wsgi.multithread": True,
        "wsgi.multiprocess": True,
        "wsgi.run_once": False,
        "wsgi.input_terminated": True,
        REPEATED_HEADERS: frozenset(name for name, count in counts.items() if count > 1),
        long_polling.ENVIRON_ENABLED: True,
    }
    for name, value in head.headers:
        if name in ("content-length", "transfer-encoding"):
            continue
        key = "CONTENT_TYPE" if name == "content-type" else "HTTP_" + name.upper().replace("-", "_")
        environ[key] = f"{environ[key]},{value}" if key in environ else value
    if body or "content-length" in counts:
        environ["CONTENT_LENGTH"] = str(len(body))
    return environ
