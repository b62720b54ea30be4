"""A TCP proxy in front of a database server that can lose the answer to a COMMIT, before or after it took effect.

It sees every statement that makes something durable: COMMIT, alone or at the end of a script, and writes outside a
transaction. For each it records whether the server committed, so that a test or an auditor can compare what a client
was told with what happened.

    with proxy_to(database_url) as proxy:
        proxy.lose(Loss(When.AFTER))            # the next commit takes effect, its answer is lost
        …
        assert proxy.commits[-1].committed

Standard library only. With `tls` it terminates the clients' TLS and talks to the server in clear text.
"""

from __future__ import annotations

import contextlib
import ctypes
import socket
import ssl
import struct
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Self
from urllib.parse import urlsplit

from tests.support.tls_stream import TlsStream

CLEAR_TEXT = "clear text"
_ATTACH_FILTER = 26  # SO_ATTACH_FILTER of Linux


class When(Enum):
    BEFORE = "before it took effect"
    AFTER = "after it took effect"


class How(Enum):
    CLOSE = "the connection is closed"
    RESET = "the connection is reset"
    SILENCE = "nothing passes any more, in either direction, and neither side hears that the other has closed"


@dataclass(frozen=True, slots=True)
class Loss:
    """How an answer is lost. `then` runs once the server has the statement (kill it, kill its session, …).

    The server's session, with any locks that it holds, outlives the client's connection by `linger_seconds`.
    """

    when: When
    how: How = How.CLOSE
    then: Callable[[], None] | None = None
    linger_seconds: float = 0.0


@dataclass(slots=True)
class Commit:
    """A statement that makes something durable: the end of a transaction, or (`autocommit`) a write outside one.

    `committed` None: the server's answer is not known (yet).
    """

    statement: bytes
    autocommit: bool
    transaction: bytes = b""  # what was sent since it began
    loss: Loss | None = None
    committed: bool | None = None


Policy = Callable[[Commit], Loss | None]


class DatabaseProxy(ABC):
    """Listens on a loopback port of its own. Thread-safe; `policy` decides about every commit, `None` lets all pass.

    `remember`: how many commits it keeps in mind; None: all of them."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        unix_socket: str | None = None,
        remember: int | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.tls = tls
        self.target = (host, port)  # where new connections go
        self._unix_socket = unix_socket
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self.port: int = self._listener.getsockname()[1]
        self.host = "127.0.0.1"
        self.policy: Policy | None = None
        self.commits: deque[Commit] = deque(maxlen=remember)
        self.losses = 0  # answers lost so far
        self.packets_left = sys.maxsize  # of the server's; the one behind them cuts its connection
        self.round_trips = 0  # packets with statements in them
        self.is_full = False  # the server has no room for new rows, as on a full disk
        self.opens_read_only = False  # new connections refuse writes for as long as they live
        self.rows_refused = 0
        self.logins: Counter[str] = Counter()  # by TLS version, or CLEAR_TEXT
        self._lock = threading.Lock()
        self._connections: set[ProxiedConnection] = set()
        self._refusing = False
        self._refusal: int | str = 0
        self._closed = False
        threading.Thread(target=self._accept, name="database-proxy", daemon=True).start()

    # -- what a test says

    def lose(self, loss: Loss, *, times: int = 1, skip: int = 0, autocommit: bool = False, saying: bytes = b"") -> None:
        """Lose the answers of the next `times` commits, after letting `skip` pass; of autocommit writes only if asked
        for. Only transactions with a statement that has `saying` in it count."""
        left = [skip, times]
        lock = threading.Lock()

        def policy(commit: Commit) -> Loss | None:
            with lock:
                if (commit.autocommit and not autocommit) or left[1] == 0 or saying not in commit.transaction:
                    return None
                if left[0]:
                    left[0] -= 1
                    return None
                left[1] -= 1
                return loss

        self.policy = policy

    def instead_of(self, database_url: str) -> str:
        """The URL under which the same database is reached through this proxy."""
        read = urlsplit(database_url)
        login = read.netloc.rpartition("@")[0]
        return read._replace(netloc=f"{login}@{self.host}:{self.port}", query="").geturl()

    def refuse(self, refusing: bool = True) -> None:
        """Close new connections at once: the database cannot be reached."""
        self._refusing = refusing

    def demote(self, code: int | str, *, to_another: bool = True) -> None:
        """The server behind every connection that is open now answers each statement with this error; behind new ones
        there is another server, or the same. `code` is MySQL's error number or PostgreSQL's SQLSTATE."""
        self._refusal = 0 if to_another else code
        with self._lock:
            for connection in self._connections:
                connection.refusal = code

    def silence(self, *, drops_packets: bool = False) -> int:
        """Nothing passes on the connections that are open now, while new ones work. Returns how many there are."""
        with self._lock:
            return sum(connection.silence(drops_packets=drops_packets) for connection in self._connections)

    def cut(self) -> None:
        """Close every connection now."""
        with self._lock:
            connections = tuple(self._connections)
        for connection in connections:
            connection.close()

    def cut_after(self, packets: int) -> None:
        """Close the connection on which the server answers, in the middle of what it says."""
        self.packets_left = packets

    @property
    def lost(self) -> list[Commit]:
        """The commits whose answer was lost."""
        with self._lock:
            return [commit for commit in self.commits if commit.loss is not None]

    def close(self) -> None:
        self._closed = True
        self._listener.close()
        self.cut()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # -- what the connections ask

    def decide(self, statement: bytes, *, autocommit: bool, transaction: bytes) -> Commit:
        commit = Commit(statement, autocommit, transaction)
        policy = self.policy
        commit.loss = policy(commit) if policy is not None else None
        with self._lock:
            self.commits.append(commit)
            self.losses += commit.loss is not None
        return commit

    def count_login(self, protocol: str) -> None:
        with self._lock:
            self.logins[protocol] += 1

    def forget(self, connection: ProxiedConnection) -> None:
        with self._lock:
            self._connections.discard(connection)

    def _accept(self) -> None:
        while not self._closed:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            if self._refusing:
                client.close()
                continue
            try:
                server = self._connect()
            except OSError:
                client.close()
                continue
            connection = self._link(client, server)
            connection.refusal = self._refusal
            with self._lock:
                self._connections.add(connection)
            connection.start()

    @abstractmethod
    def _link(self, client: socket.socket, server: socket.socket) -> ProxiedConnection:
        """Return a connection that speaks the engine's protocol."""

    def _connect(self) -> socket.socket:
        if self._unix_socket is not None:
            server = socket.socket(socket.AF_UNIX)
            server.connect(self._unix_socket)
            return server
        server = socket.create_connection(self.target)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return server


class ProxiedConnection(ABC):
    """One client and its session at the server; a thread for each direction."""

    def __init__(self, proxy: DatabaseProxy, client: socket.socket, server: socket.socket) -> None:
        self._proxy = proxy
        self._client, self._server = client, server
        self._stream: socket.socket | TlsStream = client  # the client's packets, decrypted
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._is_silent = False
        self._is_read_only = proxy.opens_read_only
        self.refusal: int | str = 0  # the error that answers every statement

    def start(self) -> None:
        self._spawn(self._serve)

    def _spawn(self, target: Callable[[], None]) -> None:
        threading.Thread(target=self._guarded, args=(target,), name="database-proxy-connection", daemon=True).start()

    @abstractmethod
    def _serve(self) -> None:
        """Forward the engine's protocol until the client closes the connection."""

    def close(self, how: How = How.CLOSE, linger_seconds: float = 0.0) -> None:
        self._proxy.forget(self)
        ending = socket.SHUT_RDWR
        if how is How.RESET:
            # Linger 0: the kernel sends RST instead of FIN. Only reading is shut down, to wake the thread that waits
            # in it and keeps the socket alive.
            with contextlib.suppress(OSError):
                self._client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            ending = socket.SHUT_RD
        with contextlib.suppress(OSError):
            self._client.shutdown(ending)
        time.sleep(linger_seconds)
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._client.close()
        self._server.close()

    def _guarded(self, target: Callable[[], None]) -> None:
        with contextlib.suppress(OSError):
            target()
        if not self._is_silent:
            self.close()

    def silence(self, *, drops_packets: bool) -> bool:
        """Returns whether anything passed until now."""
        was_silent = self._is_silent
        self._is_silent = True  # both sockets stay open until `cut`, whatever becomes of the other ends
        if drops_packets:
            for ours in (self._client, self._server):
                _drop_packets(ours)
        return not was_silent

    def _lose(self, loss: Loss) -> None:
        if loss.how is How.SILENCE:
            self.silence(drops_packets=True)
        else:
            self.close(loss.how, loss.linger_seconds)


def _drop_packets(ours: socket.socket) -> None:
    """The kernel throws away whatever arrives for a socket, unacknowledged, as if the network had lost it."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # "return 0": keep no byte
    ours.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("@HP", 1, ctypes.addressof(program)))
