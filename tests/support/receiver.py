"""An HTTP server that receives webhooks: it answers as it is told and keeps what it got."""

import json
import threading
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self


@dataclass(frozen=True)
class Received:
    headers: dict[str, str]  # names in lower case
    body: bytes

    @property
    def document(self) -> Any:
        return json.loads(self.body)


def complete_body(request: BaseHTTPRequestHandler) -> bytes | None:
    """None if the sender went away before it had sent the whole body, as a killed process can."""
    length = int(request.headers.get("Content-Length", 0))
    body = request.rfile.read(length)
    return body if len(body) == length else None


class Receiver:
    """`answers`: the next statuses; then 204. While `is_silent` is set, nobody gets an answer.

    While `is_trickling` is set, an answer's headers never end, but another byte arrives every 0.1 seconds.
    """

    def __init__(self) -> None:
        self.got: list[Received] = []
        self.answers: list[int] = []
        self.answer_headers: dict[str, str] = {}
        self.is_silent = self.is_trickling = False
        self._goes = threading.Event()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                if (body := complete_body(self)) is None:
                    return
                receiver.got.append(Received({name.lower(): value for name, value in self.headers.items()}, body))
                if receiver.is_silent:
                    receiver._goes.wait(60)
                self.send_response_only(receiver.answers.pop(0) if receiver.answers else 204)
                with suppress(ConnectionError):  # The sender gives up.
                    while receiver.is_trickling and not receiver._goes.wait(0.1):
                        self.flush_headers()
                        self.wfile.write(b"X")
                for name, value in receiver.answer_headers.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *unused: object) -> None:
                """Quiet."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}/notify"

    @property
    def bodies(self) -> list[Any]:
        return [one.document for one in self.got]

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *unused: object) -> None:
        self._goes.set()
        self._server.shutdown()
        self._server.server_close()
