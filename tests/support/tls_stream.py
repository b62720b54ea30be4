"""The server side of a TLS connection, for proxies."""

import socket
import ssl
import threading

READ_BYTES = 262_144


class TlsStream:
    """The server side of TLS on a socket. Unlike with `ssl.SSLSocket`, one thread may read while another writes."""

    def __init__(self, client: socket.socket, context: ssl.SSLContext) -> None:
        self._client = client
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._lock = threading.Lock()

    @property
    def version(self) -> str | None:
        """The protocol that the handshake agreed on."""
        return self._tls.version()

    def recv(self, size: int) -> bytes:
        """The first call also performs the handshake. Empty when the client has closed."""
        while True:
            with self._lock:
                try:
                    return self._tls.read(size)
                except ssl.SSLWantReadError:
                    self._flush()
            received = self._client.recv(READ_BYTES)
            if not received:
                return b""
            with self._lock:
                self._incoming.write(received)

    def sendall(self, data: bytes | bytearray) -> None:
        with self._lock:
            self._tls.write(data)
            self._flush()

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._client.sendall(self._outgoing.read())
