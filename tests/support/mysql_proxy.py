"""The database proxy for MySQL and MariaDB. It understands packet headers and COM_QUERY, no more.

A client that asks for compression is refused, as is one that asks for TLS from a proxy without `tls`.
"""

from __future__ import annotations

import re
import socket
import ssl
import struct
import sys

from tests.support import mysql_tls
from tests.support.database_proxy import CLEAR_TEXT, Commit, DatabaseProxy, ProxiedConnection, When
from tests.support.tls_stream import TlsStream

_COM_QUERY = 0x03
_OK, _ERR = 0x00, 0xFF
_FULL = 1114  # ER_RECORD_FILE_FULL: the table cannot grow
_CLIENT_COMPRESS, _CLIENT_SSL = 0x20, 0x800
_MORE_RESULTS = 0x0008
_FAST_AUTH_SUCCESS = b"\x01\x03"  # caching_sha2_password; an OK packet follows
_COMMIT = re.compile(rb"(?:^|;)\s*COMMIT\s*;?\s*$", re.IGNORECASE)
_READ_ONLY = 1290
_BEGIN = re.compile(rb"^\s*(?:START\s+TRANSACTION|BEGIN)\b", re.IGNORECASE)
_MANUAL = re.compile(rb"^\s*SET\s+autocommit\s*=\s*0\b", re.IGNORECASE)
_SETTINGS = re.compile(rb"^(?:\s*SET\s[^;]*(?:;|$))*\s*", re.IGNORECASE)
_ENDING = re.compile(rb"^(?:COMMIT|ROLLBACK)\b", re.IGNORECASE)
_ROLLBACK = re.compile(rb"^\s*ROLLBACK\s*;?\s*$", re.IGNORECASE)
_AUTOCOMMIT = re.compile(rb"^\s*SET\s+autocommit\s*=\s*1\b", re.IGNORECASE)
_INSERT = re.compile(rb"(?:^|;)\s*INSERT\b", re.IGNORECASE)
_WRITE = re.compile(rb"^\s*(?:INSERT|UPDATE|DELETE|REPLACE)\b", re.IGNORECASE)


class MysqlProxy(DatabaseProxy):
    def _link(self, client: socket.socket, server: socket.socket) -> ProxiedConnection:
        return _Connection(self, client, server)


class _Connection(ProxiedConnection):
    def __init__(self, proxy: MysqlProxy, client: socket.socket, server: socket.socket) -> None:
        super().__init__(proxy, client, server)
        self._in_transaction = False
        self._said = b""  # in the transaction
        self._manual = False  # autocommit is switched off
        self._expected: Commit | None = None  # the commit whose answer the server owes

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
            self._proxy.count_login(CLEAR_TEXT)
            raise ConnectionRefusedError("the proxy requires TLS")
        self._stream = TlsStream(self._client, context)
        from_client = _Packets(self._stream)
        login = mysql_tls.without_tls_requested(from_client.expect())
        self._proxy.count_login(self._stream.version or CLEAR_TEXT)
        self._server.sendall(mysql_tls.renumbered(login, -1))
        while True:
            answer = from_server.expect()
            self._stream.sendall(mysql_tls.renumbered(answer, +1))
            if answer[4] in (_OK, _ERR):
                return
            if answer[4:] != _FAST_AUTH_SUCCESS:
                self._server.sendall(mysql_tls.renumbered(from_client.expect(), -1))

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
            if self._is_read_only and asks and _WRITE.match(payload[1:]):
                refusal = _READ_ONLY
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
            return self._proxy.decide(statement, autocommit=True, transaction=statement) if writes else None
        self._said += statement
        ends = _COMMIT.search(statement) is not None or automatic
        if not ends and not _ROLLBACK.match(statement):
            return None
        said, self._said, self._in_transaction = self._said, b"", False
        return self._proxy.decide(statement, autocommit=False, transaction=said) if ends else None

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


class _Packets:
    """What comes from a socket, packet by packet, each with its header."""

    def __init__(self, source: socket.socket | TlsStream) -> None:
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
