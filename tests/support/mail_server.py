"""An SMTP server that keeps the mail that it receives."""

import base64
import email
import email.policy
import socketserver
import ssl
import threading
from contextlib import suppress
from email.message import EmailMessage
from typing import Self


class MailServer(socketserver.ThreadingTCPServer):
    """With `tls`, it offers STARTTLS, or speaks TLS from the start if `is_implicit`."""

    daemon_threads = True

    def __init__(self, tls: ssl.SSLContext | None = None, *, is_implicit: bool = False) -> None:
        super().__init__(("127.0.0.1", 0), _Session)
        self.port = self.server_address[1]
        self.tls, self.is_implicit = tls, is_implicit
        self.is_down = False
        self.refusals: dict[str, list[str]] = {}  # by command, the replies that it gets next
        self.got: list[EmailMessage] = []
        self.logins: list[list[str]] = []

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *unused: object) -> None:
        self.shutdown()
        self.server_close()


class _Session(socketserver.StreamRequestHandler):
    server: MailServer

    def handle(self) -> None:
        with suppress(OSError):  # A client hangs up if it does not trust the certificate.
            if self.server.is_implicit:
                self._start_tls()
            self._reply("421 down" if self.server.is_down else "220 ready")
            while line := self.rfile.readline():
                self._answer(*line.decode().split())
        self.request.close()

    def _answer(self, verb: str, *arguments: str) -> None:
        match verb.upper():
            case refused if self.server.refusals.get(refused):
                self._reply(self.server.refusals[refused].pop(0))
            case "EHLO":
                self._reply("250-hello", *(["250-STARTTLS"] if self.server.tls else []), "250 AUTH PLAIN")
            case "STARTTLS":
                self._reply("220 go on")
                self._start_tls()
            case "AUTH":
                self.server.logins.append(base64.b64decode(arguments[1]).decode().split("\0")[1:])
                self._reply("235 welcome")
            case "DATA":
                self._reply("354 go on")
                data = b""
                while (line := self.rfile.readline()) != b".\r\n":
                    if not line:  # The sender went away in mid-message.
                        return
                    data += line.removeprefix(b".")
                self.server.got.append(email.message_from_bytes(data, policy=email.policy.default))
                self._reply("250 queued")
            case other:
                self._reply("221 bye" if other == "QUIT" else "250 ok")

    def _start_tls(self) -> None:
        assert self.server.tls is not None
        self.rfile.close()
        self.request = self.server.tls.wrap_socket(self.request, server_side=True)
        self.rfile = self.request.makefile("rb")

    def _reply(self, *lines: str) -> None:
        self.request.sendall("".join(f"{line}\r\n" for line in lines).encode())
