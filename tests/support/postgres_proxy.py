"""The database proxy for PostgreSQL. It reads the SQL of Query and Parse messages.

An EXECUTE counts as the statement that it runs. PREPARE and DEALLOCATE do not count, because tasks share their cost.
"""

import re
import socket
import struct
import sys
from collections import deque
from collections.abc import Iterator

from tests.support.database_proxy import CLEAR_TEXT, Commit, DatabaseProxy, ProxiedConnection, When
from tests.support.tls_stream import READ_BYTES, TlsStream

_TLS_REQUEST, _GSS_REQUEST, _CANCEL_REQUEST = (struct.pack("!HH", 1234, code) for code in (5679, 5680, 5678))
_QUERY, _PARSE, _SYNC = b"QPS"
_STEPS = b"PBDEC"  # Parse, Bind, Describe, Execute and Close: the client awaits no answer before a Sync or Flush.
_COMPLETE, _ERROR, _READY = b"CEZ"
_DISK_FULL = "53100"
_READ_ONLY = "25006"
_LITERAL = re.compile(rb"'[^']*'")
# Combined writes count as one statement, with the verb of the first.
_VERB = re.compile(rb"(?:^|;)[\s(]*(?:WITH \w+ AS \()?(ROLLBACK TO|\w+)")
_PREPARE = re.compile(rb"\b(?:PREPARE (orbit_\d+)(?:\([\w, ]*\))? AS (.*)|DEALLOCATE orbit_\d+)", re.DOTALL)
_EXECUTE = re.compile(rb"\bEXECUTE (orbit_\d+)")
_BEGINS = frozenset({b"BEGIN", b"START"})
_WRITES = frozenset({b"INSERT", b"UPDATE", b"DELETE", b"MERGE"})


class PostgresProxy(DatabaseProxy):
    statements = 0  # sent so far, except for SET

    def _link(self, client: socket.socket, server: socket.socket) -> ProxiedConnection:
        return _Connection(self, client, server)


class _Connection(ProxiedConnection):
    _proxy: PostgresProxy

    def __init__(self, proxy: PostgresProxy, client: socket.socket, server: socket.socket) -> None:
        super().__init__(proxy, client, server)
        self._transaction = b""  # the SQL of the open transaction
        self._prepared: dict[bytes, bytes] = {}  # SQL by name
        # One entry for each ReadyForQuery that the server owes. The first ends the login.
        self._expected: deque[Commit | None] = deque([None])

    def _serve(self) -> None:
        self._server.sendall(self._startup_message())
        self._spawn(self._forward_server)
        self._forward_client()

    def _startup_message(self) -> bytes:
        """Answer the client's requests for encryption, and return the message that follows them."""
        while True:
            length = self._read(4)
            body = self._read(int.from_bytes(length) - 4)
            if body == _TLS_REQUEST and self._proxy.tls is not None:
                self._client.sendall(b"S")
                self._stream = TlsStream(self._client, self._proxy.tls)
            elif body in (_TLS_REQUEST, _GSS_REQUEST):
                self._client.sendall(b"N")
            else:
                break
        if self._proxy.tls is not None and not body.startswith(_CANCEL_REQUEST):
            version = self._stream.version if isinstance(self._stream, TlsStream) else None
            self._proxy.count_login(version or CLEAR_TEXT)
            if version is None:
                raise ConnectionRefusedError("the proxy requires TLS")
        return length + body

    def _read(self, size: int) -> bytes:
        received = b""
        while len(received) < size:
            part = self._stream.recv(size - len(received))
            if not part:
                raise ConnectionResetError("the client closed the connection during the login")
            received += part
        return received

    # -- client to server

    def _forward_client(self) -> None:
        request, statements = b"", []
        for messages in _arrivals(self._stream):
            for message in messages:
                if self._is_silent:
                    return
                request += message
                if message[0] == _QUERY:
                    statements.append(message[5:-1])
                elif message[0] == _PARSE:
                    statements.append(message[5:].split(b"\0")[1])
                if message[0] in (_QUERY, _SYNC):
                    if not self._send(request, b";".join(statements)):
                        return
                    request, statements = b"", []
                elif message[0] not in _STEPS:
                    self._server.sendall(request)
                    request = b""

    def _send(self, request: bytes, sql: bytes) -> bool:
        """Forward, refuse or lose a request. Return whether the connection goes on."""
        if preparation := _PREPARE.search(sql):
            self._prepared[preparation[1]] = preparation[2]
            sql = sql[: preparation.start()]
        else:
            self._proxy.round_trips += 1
        sql = _EXECUTE.sub(lambda call: self._prepared.get(call[1], call[0]), sql)
        verbs = _verbs(sql)
        self._proxy.statements += len(verbs)
        if sqlstate := self._refusal_of(verbs):
            # The server raises the error itself, so that its transaction really fails.
            sql = b"BEGIN; " if _BEGINS.intersection(verbs) else b""
            sql += f"DO 'BEGIN RAISE ''refused by the proxy'' USING ERRCODE = ''{sqlstate}''; END'".encode()
            request, verbs = struct.pack("!BI", _QUERY, len(sql) + 5) + sql + b"\0", _verbs(sql)
        commit = self._commit_in(sql, verbs)
        loss = commit.loss if commit is not None else None
        if commit is not None and loss is not None and loss.when is When.BEFORE:
            commit.committed = False
            if loss.then is not None:
                loss.then()
            self._lose(loss)
            return False
        self._expected.append(commit)  # before the server can answer
        self._server.sendall(request)
        if loss is not None and loss.then is not None:
            loss.then()
        return True

    def _refusal_of(self, verbs: list[bytes]) -> int | str | None:
        if self._proxy.is_full and b"INSERT" in verbs:
            self._proxy.rows_refused += 1
            return _DISK_FULL
        if self._is_read_only and _WRITES.intersection(verbs):
            self._proxy.rows_refused += 1
            return _READ_ONLY
        return None if verbs == [b"ROLLBACK"] else self.refusal

    def _commit_in(self, sql: bytes, verbs: list[bytes]) -> Commit | None:
        """Return what the request makes durable, if anything."""
        if not self._transaction and _BEGINS.isdisjoint(verbs):
            return None if _WRITES.isdisjoint(verbs) else self._proxy.decide(sql, autocommit=True, transaction=sql)
        self._transaction += sql
        if verbs[-1:] not in ([b"COMMIT"], [b"ROLLBACK"]):
            return None
        transaction, self._transaction = self._transaction, b""
        return self._proxy.decide(sql, autocommit=False, transaction=transaction) if verbs[-1] == b"COMMIT" else None

    # -- server to client

    def _forward_server(self) -> None:
        has_failed = False
        for messages in _arrivals(self._server):
            if self._is_silent:
                return
            passed = bytearray()
            for message in messages:
                commit = self._expected[0] if self._expected else None
                # COMMIT answers ROLLBACK after a failed statement.
                has_failed |= message[0] == _ERROR or (message[0] == _COMPLETE and message[5:] == b"ROLLBACK\0")
                if message[0] == _READY:
                    self._expected.popleft()
                    if commit is not None:
                        commit.committed = not has_failed
                    has_failed = False
                if commit is not None and commit.loss is not None:
                    if message[0] == _READY:
                        self._lose(commit.loss)
                        return
                    continue
                if self._proxy.packets_left == 0:
                    self._proxy.packets_left = sys.maxsize
                    self._stream.sendall(passed)
                    return
                self._proxy.packets_left -= 1
                passed += message
            if passed:
                self._stream.sendall(passed)
        if self._expected and (commit := self._expected[0]) is not None and commit.loss is not None:
            self._lose(commit.loss)


def _verbs(sql: bytes) -> list[bytes]:
    """Return the first word of each statement, except for SET."""
    return [verb for verb in _VERB.findall(_LITERAL.sub(b"", sql).upper()) if verb != b"SET"]


def _arrivals(source: socket.socket | TlsStream) -> Iterator[list[bytes]]:
    """Yield the messages that each read completes, with their headers, until the peer closes the connection."""
    unread = bytearray()
    while part := source.recv(READ_BYTES):
        unread += part
        messages = []
        while len(unread) >= 5 and len(unread) >= (size := 1 + int.from_bytes(unread[1:5])):
            messages.append(bytes(unread[:size]))
            del unread[:size]
        yield messages
