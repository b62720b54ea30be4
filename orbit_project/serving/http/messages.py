"""Parses and checks the head of an HTTP/1.1 request (RFC 9112), and holds its response."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import IO, Any
from urllib.parse import unquote_to_bytes

from orbit_project.config.setting_values import Network
from orbit_project.serving.http.client_addresses import Caller, caller
from tasks_app.errors import InvalidArgument

_ABSOLUTE_FORM = re.compile(rb"https?://(?P<authority>[^/?]*)/?(?P<rest>.*)", re.IGNORECASE | re.DOTALL)


@dataclass(frozen=True)
class Head:
    """Header names are lower-case, and values keep their bytes as latin-1."""

    method: str
    path: bytes  # decoded, without the query
    query: str
    http_version: str
    headers: Sequence[tuple[str, str]]
    caller: Caller
    server: tuple[str, int]

    def header(self, name: str) -> str | None:
        return next((value for header_name, value in self.headers if header_name == name), None)

    def header_once(self, name: str) -> str | None:
        values = [value for header_name, value in self.headers if header_name == name]
        return values[0] if len(values) == 1 else None


@dataclass
class Response:
    status: int
    reason: str
    headers: list[tuple[str, str]]
    body: bytes = b""
    file: IO[bytes] | None = None
    size: int = 0
    close: bool = False
    is_streamed: bool = False  # the file is still being written, so the body is sent in chunks

    def pop_header(self, name: str) -> str | None:
        for index, (header_name, value) in enumerate(self.headers):
            if header_name == name:
                del self.headers[index]
                return value
        return None

    def encode_head(self, headers: Iterable[tuple[str, str]]) -> bytes:
        """No value has a line break, because Django refuses them."""
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers])
        return f"HTTP/1.1 {self.status} {self.reason}\r\n{lines}\r\n".encode("latin-1", "replace")


def read_head(request: Any, authority: bytes | None, trusted_proxies: Sequence[Network]) -> Head:
    """Raises InvalidArgument. `request.uri` and `authority` are the results of `origin_form`."""
    raw_path, _, query = request.uri.partition(b"?")
    if not request.uri.isascii():
        raise InvalidArgument("the path or query contains non-ASCII bytes")
    path = unquote_to_bytes(raw_path)
    try:
        # This only checks for UTF-8. Django would leave invalid escapes undecoded, so a name in a path could be stored
        # with a literal `%FF`.
        path.decode()
    except UnicodeDecodeError:
        raise InvalidArgument("the percent-encoded bytes in the path are not valid UTF-8") from None
    headers = []
    for name, values in request.requestHeaders.getAllRawHeaders():
        for value in values:
            # An underscore could pass for the dash of another header once names are upper-cased (CVE-2015-0219).
            if b"_" not in name:
                headers.append((name.decode("latin-1").lower(), value.decode("latin-1")))
    http_version = request.clientproto.partition(b"/")[2].decode("ascii", "replace")
    hosts = [pair for pair in headers if pair[0] == "host"]
    if len(hosts) > 1:
        raise InvalidArgument("the Host header appears more than once")
    if not hosts and http_version == "1.1":
        raise InvalidArgument("the Host header is missing")
    if authority is not None:
        if not authority or b"@" in authority:
            raise InvalidArgument("the request target has no host")
        headers = [pair for pair in headers if pair not in hosts] + [("host", authority.decode("latin-1"))]
    peer, server = request.channel.getPeer(), request.channel.getHost()
    return Head(
        method=request.method.decode("ascii", "replace"),
        path=path,
        query=query.decode("ascii"),
        http_version=http_version,
        headers=headers,
        caller=caller(peer.host, headers, scheme="http", trusted_proxies=trusted_proxies),
        server=(server.host, server.port),
    )


def origin_form(target: bytes) -> tuple[bytes, bytes | None]:
    """Splits off the authority of `GET http://host/path`, which proxies send. It replaces the Host header."""
    match = _ABSOLUTE_FORM.fullmatch(target)
    return (target, None) if match is None else (b"/" + match["rest"], match["authority"])
