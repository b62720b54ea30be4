"""Determines a caller's address: the peer's address, or the one that a trusted proxy reports."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from orbit_project.config.setting_values import Network

UNKNOWN_ADDRESS: Final = "unknown"  # a trusted proxy named a client, but not by an IP address
_WITH_PORT: Final = re.compile(r"\[(?P<ipv6>[^\]]+)\](?::[0-9]{1,5})?|(?P<ipv4>[0-9.]+):[0-9]{1,5}")
# No segment may be empty or begin with a dot, which excludes `//host` and `..`.
_PREFIX: Final = re.compile(r"(?:/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)+")
_PREFIX_LENGTH_MAX: Final = 200

IpAddress = IPv4Address | IPv6Address
Headers = Iterable[tuple[str, str]]


@dataclass(frozen=True)
class Caller:
    address: str
    scheme: str
    prefix: str = ""


def caller(peer: str, headers: Headers, *, scheme: str, trusted_proxies: Sequence[Network]) -> Caller:
    """Reads `X-Forwarded-For` from the right while its writers are trusted. Header names must be lower-case."""
    address = _parse(peer)
    if address is None:
        return Caller(peer, scheme)  # a Unix socket
    if not _is_trusted(address, trusted_proxies):
        return Caller(str(address), scheme)
    lines = list(headers)
    proxy_count = 0
    for entry in reversed(_entries(lines, "x-forwarded-for")):
        address = _parse(entry)
        proxy_count += 1
        if address is None or not _is_trusted(address, trusted_proxies):
            break
    client = UNKNOWN_ADDRESS if address is None else str(address)
    return Caller(client, _forwarded_scheme(lines, proxy_count) or scheme, _forwarded_prefix(lines))


def _forwarded_scheme(headers: Headers, proxy_count: int) -> str | None:
    """The scheme that the outermost trusted proxy reported. Proxies either replace the header or append to it."""
    # Each trusted proxy wrote at most one of the last entries. The peer is a proxy even if `proxy_count` is 0.
    from_proxies = _entries(headers, "x-forwarded-proto")[-max(proxy_count, 1) :]
    scheme = from_proxies[0].lower() if from_proxies else None
    return scheme if scheme in ("http", "https") else None


def _forwarded_prefix(headers: Headers) -> str:
    """The path that the nearest proxy removed from the URL.

    A proxy that does not set the header passes on the client's. So the prefix is never used to route or authorize,
    and it must be a plain path, which cannot lead to another host or add to a page or a cookie.
    """
    entries = _entries(headers, "x-forwarded-prefix")
    prefix = entries[-1].removesuffix("/") if entries else ""
    return prefix if len(prefix) <= _PREFIX_LENGTH_MAX and _PREFIX.fullmatch(prefix) else ""


def _entries(headers: Headers, name: str) -> list[str]:
    """Several lines of a header form one list (RFC 9110, section 5.3)."""
    parts = (part.strip(" \t") for known, value in headers if known == name for part in value.split(","))
    return [part for part in parts if part]


def _parse(entry: str) -> IpAddress | None:
    """Gives each client's address one spelling."""
    match = _WITH_PORT.fullmatch(entry)
    try:
        address = ip_address((match["ipv6"] or match["ipv4"]) if match else entry)
    except ValueError:
        return None
    if isinstance(address, IPv6Address):
        return address.ipv4_mapped or IPv6Address(address.packed)  # without its zone, which can be any text
    return address


def _is_trusted(address: IpAddress, trusted_proxies: Sequence[Network]) -> bool:
    # `_parse` turns `::ffff:1.2.3.4` into `1.2.3.4`, but a trusted network may be written in either form.
    spellings = [address, IPv6Address(f"::ffff:{address}")] if isinstance(address, IPv4Address) else [address]
    return any(spelling in network for spelling in spellings for network in trusted_proxies)
