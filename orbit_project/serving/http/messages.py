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
    """Request line and headers. Header names are lower-case; values keep their bytes as latin-1."""

    method: str
    path: bytes  # decoded, without the query
    query: str
    http_version: str
    headers: Sequence[tuple[str, str]]
    caller: Caller
    server: tuple[str, int]  # the local host and port

    def header(self, name: str) -> str | None:
        return next((value for header_name, value in self.headers if header_name == name), None)

    def header_once(self, name: str) -> str | None:
        values = [value for header_name, value in self.headers if header_name == name]
        return values[0] if len(values) == 1 else None


@dataclass
class Response:
    """A response. Its body is in memory, or spooled to a rewound file of `size` bytes."""

    status: int
    reason: str
    headers: list[tuple[str, str]]
    body: bytes = b""
    file: IO[bytes] | None = None
    size: int = 0
    close: bool = False  # the connection is not used again
    is_streamed: bool = False  # the file is still being written, so the body is sent in chunks

    def pop_header(self, name: str) -> str | None:
        """Remove a header that is spelled exactly so, and return its value."""
        for index, (header_name, value) in enumerate(self.headers):
            if header_name == name:
                del self.headers[index]
                return value
        return None

    def encode_head(self, headers: Iterable[tuple[str, str]]) -> bytes:
        """The status line and `headers`. No value has a line break: Django refuses them."""
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers])
        return f"HTTP/1.1 {self.status} {self.reason}\r\n{lines}\r\n".encode("latin-1", "replace")


def read_head(request: Any, authority: bytes | None, trusted_proxies: Sequence[Network]) -> Head:
    """Returns the head of a Twisted request. Raises InvalidArgument if it is malformed.

    `request.uri` must be in *origin form*: only a path and a query. `authority` is the host and port that `origin_form`
    has removed from it, if any, and replaces the Host header.
    """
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
    """Splits a request target into its origin form (path and query) and its authority.

    Proxies send `GET http://host/path`, which every server must accept. The target's host then takes precedence.
    """
    match = _ABSOLUTE_FORM.fullmatch(target)
    return (target, None) if match is None else (b"/" + match["rest"], match["authority"])
