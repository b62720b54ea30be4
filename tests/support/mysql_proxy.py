"""A TCP proxy between a client and a MySQL server that can lose the answer to a COMMIT, before or after it took effect.

It understands packet headers and COM_QUERY, no more, and sees every statement that makes something durable: COMMIT
(alone or at the end of a script), autocommit switched on in a transaction, and writes outside one. For each it records
the truth, that is whether the server said OK, so that a test or an auditor can compare what a client was told with what
happened.

    with MysqlProxy(host, port) as proxy:
        proxy.lose(Loss(When.AFTER))            # the next commit takes effect, its answer is lost
        …
        assert proxy.commits[-1].committed

Standard library only. With `tls` it terminates the clients' TLS and talks to the server in clear text. Without it, a
client that asks for TLS is refused, as is one that asks for compression.
"""

from __future__ import annotations

import contextlib
import ctypes
import re
import socket
import ssl
import struct
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from urllib.parse import urlsplit

from tests.support import mysql_tls

_ATTACH_FILTER = 26  # SO_ATTACH_FILTER of Linux
_COM_QUERY = 0x03
_OK, _ERR = 0x00, 0xFF
_FULL = 1114  # ER_RECORD_FILE_FULL: the table cannot grow
_CLIENT_COMPRESS, _CLIENT_SSL = 0x20, 0x800
_MORE_RESULTS = 0x0008
CLEAR_TEXT = "clear text"
_FAST_AUTH_SUCCESS = b"\x01\x03"  # caching_sha2_password; an OK packet follows
_COMMIT = re.compile(rb"(?:^|;)\s*COMMIT\s*;?\s*$", re.IGNORECASE)
_BEGIN = re.compile(rb"^\s*(?:START\s+TRANSACTION|BEGIN)\b", re.IGNORECASE)
_MANUAL = re.compile(rb"^\s*SET\s+autocommit\s*=\s*0\b", re.IGNORECASE)
_SETTINGS = re.compile(rb"^(?:\s*SET\s[^;]*(?:;|$))*\s*", re.IGNORECASE)
_ENDING = re.compile(rb"^(?:COMMIT|ROLLBACK)\b", re.IGNORECASE)
_ROLLBACK = re.compile(rb"^\s*ROLLBACK\s*;?\s*$", re.IGNORECASE)
_AUTOCOMMIT = re.compile(rb"^\s*SET\s+autocommit\s*=\s*1\b", re.IGNORECASE)
_INSERT = re.compile(rb"(?:^|;)\s*INSERT\b", re.IGNORECASE)
_WRITE = re.compile(rb"^\s*(?:INSERT|UPDATE|DELETE|REPLACE)\b", re.IGNORECASE)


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


class MysqlProxy:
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
        self._server = (host, port)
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
        self.rows_refused = 0
        self.logins: Counter[str] = Counter()  # by TLS version, or CLEAR_TEXT
        self._lock = threading.Lock()
        self._connections: set[_Connection] = set()
        self._refusing = False
        self._refusal = 0
        self._closed = False
        threading.Thread(target=self._accept, name="mysql-proxy", daemon=True).start()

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

    def demote(self, code: int, *, to_another: bool = True) -> None:
        """The server behind every connection that is open now answers each statement with this error; behind new ones
        there is another server, or the same."""
        self._refusal = 0 if to_another else code
        with self._lock:
            for connection in self._connections:
                connection.refusal = code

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

    def __enter__(self) -> MysqlProxy:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # -- what the connections ask

    def _decide(self, statement: bytes, *, autocommit: bool, transaction: bytes) -> Commit:
        commit = Commit(statement, autocommit, transaction)
        policy = self.policy
        commit.loss = policy(commit) if policy is not None else None
        with self._lock:
            self.commits.append(commit)
            self.losses += commit.loss is not None
        return commit

    def _count_login(self, protocol: str) -> None:
        with self._lock:
            self.logins[protocol] += 1

    def _forget(self, connection: _Connection) -> None:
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
            connection = _Connection(self, client, server)
            connection.refusal = self._refusal
            with self._lock:
                self._connections.add(connection)
            connection.start()

    def _connect(self) -> socket.socket:
        if self._unix_socket is not None:
            server = socket.socket(socket.AF_UNIX)
            server.connect(self._unix_socket)
            return server
        server = socket.create_connection(self._server)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return server


class _Connection:
    """One client and its session at the server; a thread for each direction."""

    def __init__(self, proxy: MysqlProxy, client: socket.socket, server: socket.socket) -> None:
        self._proxy = proxy
        self._client, self._server = client, server
        self._stream: socket.socket | mysql_tls.TlsStream = client  # the client's packets, decrypted
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._in_transaction = False
        self._said = b""  # in the transaction
        self._manual = False  # autocommit is switched off
        self._is_silent = False
        self._expected: Commit | None = None  # the commit whose answer the server owes
        self.refusal = 0  # the error that answers every statement

    def start(self) -> None:
        self._spawn(self._serve)

    def _spawn(self, target: Callable[[], None]) -> None:
        threading.Thread(target=self._guarded, args=(target,), name="mysql-proxy-connection", daemon=True).start()

    def _serve(self) -> None:
        if self._proxy.tls is not None:
            self._log_in_over_tls(self._proxy.tls)
        self._spawn(self._forward_server)
        self._forward_client()

    def _log_in_over_tls(self, context: ssl.SSLContext) -> None:
        from_server = _Packets(self._server)
        self._client.sendall(mysql_tls.with_tls_offered(from_server.expect()))
        request = self._client.recv(mysql_tls.SSL_REQUEST_BYTES, socket.MSG_WAITALL)
        if len(request) == mysql_tls.SSL_REQUEST_BYTES and not struct.unpack_from("<I", request, 4)[0] & _CLIENT_SSL:
            self._proxy._count_login(CLEAR_TEXT)
            raise ConnectionRefusedError("the proxy requires TLS")
        self._stream = mysql_tls.TlsStream(self._client, context)
        from_client = _Packets(self._stream)
        login = mysql_tls.without_tls_requested(from_client.expect())
        self._proxy._count_login(self._stream.version or CLEAR_TEXT)
        self._server.sendall(mysql_tls.renumbered(login, -1))
        while True:
            answer = from_server.expect()
            self._stream.sendall(mysql_tls.renumbered(answer, +1))
            if answer[4] in (_OK, _ERR):
                return
            if answer[4:] != _FAST_AUTH_SUCCESS:
                self._server.sendall(mysql_tls.renumbered(from_client.expect(), -1))

    def close(self, how: How = How.CLOSE, linger_seconds: float = 0.0) -> None:
        self._proxy._forget(self)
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

    # -- client to server

    def _forward_client(self) -> None:
        packets = _Packets(self._stream)
        while (packet := packets.next()) is not None and not self._is_silent:
            sequence, payload = packet[3], packet[4:]
            if sequence == 1:
                _refuse_unreadable(payload)
            asks = sequence == 0 and payload[:1] == bytes([_COM_QUERY])
            self._proxy.round_trips += asks
            refusal = self.refusal
            if self._proxy.is_full and asks and _INSERT.search(payload[1:]):
                refusal = _FULL
                self._proxy.rows_refused += 1
            if refusal and asks:
                error = struct.pack("<BH", _ERR, refusal) + b"#HY000refused by the proxy"
                self._stream.sendall(len(error).to_bytes(3, "little") + b"\x01" + error)
                continue
            commit = self._commit_in(payload) if asks else None
            if commit is not None and commit.loss is not None and commit.loss.when is When.BEFORE:
                commit.committed = False
                if commit.loss.then is not None:
                    commit.loss.then()
                self._lose(commit.loss)
                return
            self._expected = commit  # before the server can answer
            self._server.sendall(packet)
            if commit is not None and commit.loss is not None and commit.loss.then is not None:
                commit.loss.then()

    def _commit_in(self, payload: bytes) -> Commit | None:
        """What `payload` makes durable, if it does."""
        statement = payload[1:]
        # Autocommit switched on again commits what is open, as COMMIT does.
        automatic = _AUTOCOMMIT.match(statement) is not None
        self._manual = (self._manual or _MANUAL.match(statement) is not None) and not automatic
        first = _SETTINGS.sub(b"", statement, count=1)  # the first that is more than a setting
        writes = _WRITE.match(first) is not None
        if _BEGIN.match(first) or (self._manual and first and not _ENDING.match(first)):
            self._in_transaction = True
        if not self._in_transaction:
            return self._proxy._decide(statement, autocommit=True, transaction=statement) if writes else None
        self._said += statement
        ends = _COMMIT.search(statement) is not None or automatic
        if not ends and not _ROLLBACK.match(statement):
            return None
        said, self._said, self._in_transaction = self._said, b"", False
        return self._proxy._decide(statement, autocommit=False, transaction=said) if ends else None

    # -- server to client

    def _forward_server(self) -> None:
        packets, passed = _Packets(self._server), bytearray()
        while (packet := packets.next()) is not None and not self._is_silent:
            commit = self._expected
            if commit is not None:
                verdict = _verdict(packet[4:])
                if verdict is not None:
                    commit.committed = verdict
                    self._expected = None
                if commit.loss is not None:
                    if verdict is not None:
                        self._lose(commit.loss)
                        return
                    continue  # an answer to an earlier statement of the script: lost with the rest
            if self._proxy.packets_left == 0:
                self._proxy.packets_left = sys.maxsize
                self._stream.sendall(passed)
                return
            self._proxy.packets_left -= 1
            passed += packet
            if not packets.has_next():  # each row is a packet: they go on together
                self._stream.sendall(passed)
                passed.clear()
        if self._expected is not None and self._expected.loss is not None:
            self._lose(self._expected.loss)

    def _lose(self, loss: Loss) -> None:
        if loss.how is How.SILENCE:
            self._is_silent = True  # both sockets stay open until `cut`, whatever becomes of the other ends
            for ours in (self._client, self._server):
                _drop_packets(ours)
        else:
            self.close(loss.how, loss.linger_seconds)


def _drop_packets(ours: socket.socket) -> None:
    """The kernel throws away whatever arrives for a socket, unacknowledged, as if the network had lost it."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # "return 0": keep no byte
    ours.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("@HP", 1, ctypes.addressof(program)))


class _Packets:
    """What comes from a socket, packet by packet, each with its header."""

    def __init__(self, source: socket.socket | mysql_tls.TlsStream) -> None:
        self._source, self._bytes, self._at = source, b"", 0

    def has_next(self) -> bool:
        """Whether a whole one has arrived."""
        return len(self._bytes) >= self._at + 4 and len(self._bytes) >= self._end()

    def _end(self) -> int:
        return self._at + 4 + int.from_bytes(self._bytes[self._at : self._at + 3], "little")

    def expect(self) -> bytes:
        packet = self.next()
        if packet is None:
            raise ConnectionResetError("the peer closed the connection during the login")
        return packet

    def next(self) -> bytes | None:
        """None when the peer has closed."""
        while not self.has_next():
            part = self._source.recv(262_144)
            if not part:
                return None
            self._bytes, self._at = self._bytes[self._at :] + part, 0
        packet = self._bytes[self._at : self._end()]
        self._at += len(packet)
        return packet


def _verdict(payload: bytes) -> bool | None:
    """Whether the answer says that the statement took effect; None while more answers of the script follow."""
    if payload[:1] == bytes([_ERR]):
        return False
    if payload[:1] != bytes([_OK]):
        return None
    position = _skip_number(payload, _skip_number(payload, 1))
    (status,) = struct.unpack_from("<H", payload, position)
    return None if status & _MORE_RESULTS else True


def _skip_number(payload: bytes, position: int) -> int:
    """Behind the length-encoded number at `position`."""
    return position + {0xFC: 3, 0xFD: 4, 0xFE: 9}.get(payload[position], 1)


def _refuse_unreadable(handshake: bytes) -> None:
    (capabilities,) = struct.unpack_from("<I", handshake)
    if capabilities & (_CLIENT_SSL | _CLIENT_COMPRESS):
        raise ConnectionRefusedError("the proxy reads packets: no TLS, no compression")
