"""Types of settings: each parses a text, shows a value, and says what was expected.

A parser raises ValueError; the text of what was expected belongs to the kind, so that every message reads alike.
"""

import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

from orbit_project.database_urls import DatabaseUrl, parse_database_url
from orbit_project.setting_text import HIDDEN, host_and_port, without_password
from tasks_app.printable import printable_fault

FOUND_LENGTH_MAX: Final = 120
EVERY_ADDRESS: Final = "0.0.0.0"  # noqa: S104  (what an operator asks for with an empty host)

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def _quoted(text: str) -> str:
    return repr(text if len(text) <= FOUND_LENGTH_MAX else text[:FOUND_LENGTH_MAX] + "…")


@dataclass(frozen=True, slots=True)
class Kind:
    """How one kind of value is read from text, shown again, and described."""

    expected: str
    parse: Callable[[str], Any]
    show: Callable[[Any], str] = str
    found: Callable[[str], str] = _quoted  # a wrong text in an error message; it must not show a password
    unset: Any = None  # the value of a setting that is not given and has no default


def _kind(
    expected: str, fits: Callable[[str], object], read: Callable[[str], Any] = str, show: Callable[[Any], str] = str
) -> Kind:
    """A kind whose texts are those that pass a test."""

    def parse(value: str) -> Any:
        if not fits(value):
            raise ValueError
        return read(value)

    return Kind(expected, parse, show)


def integer(low: int, high: int) -> Kind:
    """A decimal integer within a range; no sign, no blanks, no underscores."""

    def fits(value: str) -> bool:
        return bool(re.fullmatch(r"[0-9]{1,12}", value, re.ASCII)) and low <= int(value) <= high

    return _kind(f"an integer from {low} to {high}", fits, int)


def choice(*words: str) -> Kind:
    """One of a few words, as written."""
    return _kind("one of " + ", ".join(words), words.__contains__)


def text(shortest: int, longest: int) -> Kind:
    """Printable ASCII without blanks: secrets and tokens."""
    expected = f"{shortest} to {longest} printable ASCII characters without blanks"
    return _kind(expected, re.compile(rf"[\x21-\x7e]{{{shortest},{longest}}}").fullmatch)


def printable(longest: int) -> Kind:
    """A name: printable characters, no blank at either end."""
    return _kind(
        f"1 to {longest} printable characters", lambda value: printable_fault(value, length_max=longest) is None
    )


BOOLEAN: Final = _kind("0 or 1", ("0", "1").__contains__, lambda value: value == "1", lambda value: str(int(value)))


@dataclass(frozen=True, slots=True)
class Address:
    """Where to listen: a host (an IPv6 one without its brackets) and a port; port 0 means any free one."""

    host: str
    port: int

    def __str__(self) -> str:
        return host_and_port(self.host, self.port)

    @property
    def is_loopback(self) -> bool:
        if self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False


def parse_address(value: str) -> Address:
    """`host:port`, `[v6]:port` or `:port` (every address of the machine); ValueError for anything else."""
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]*)):([0-9]{1,5})", value, re.ASCII)
    if not match or int(match[3]) > 65_535:
        raise ValueError(f"not an address: {value!r}")
    if match[1] is not None:
        ipaddress.IPv6Address(match[1])
    return Address(match[1] or match[2] or EVERY_ADDRESS, int(match[3]))


ADDRESS: Final = Kind("host:port", parse_address)


def _list_of(what: str, parse_item: Callable[[str], Any], found: Callable[[str], str] = _quoted) -> Kind:
    """`parse_item` must refuse an empty text."""
    return Kind(
        f"{what}, separated by commas",
        parse=lambda value: tuple(parse_item(part.strip()) for part in value.split(",")),
        show=lambda items: ",".join(map(str, items)),
        found=found,
        unset=(),
    )


def _parse_host(value: str) -> str:
    if not re.fullmatch(r"\*|\.?[A-Za-z0-9.-]+|\[[0-9A-Fa-f:.]+\]", value, re.ASCII):
        raise ValueError
    return value.lower()


def _parse_origin(value: str) -> str:
    parts = urlsplit(value)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise ValueError
    if parts.path or parts.query or parts.fragment:
        raise ValueError
    return f"{parts.scheme}://{host_and_port(parts.hostname, parts.port)}"


HOST_LIST: Final = _list_of("host names", _parse_host)
NETWORK_LIST: Final = _list_of("addresses or networks (10.0.0.0/8)", ipaddress.ip_network)
ORIGIN_LIST: Final = _list_of("origins (https://host[:port])", _parse_origin)


def _parse_url(value: str, schemes: tuple[str, ...]) -> str:
    parts = urlsplit(value)
    if parts.scheme not in schemes or not parts.hostname or parts.fragment or not value.isprintable():
        raise ValueError
    if parts.port == 0 or " " in value:
        raise ValueError
    return value


def _parse_web_url(value: str) -> str:
    parts = urlsplit(_parse_url(value, ("http", "https")))
    if parts.username is not None or parts.query:
        raise ValueError  # credentials have a setting of their own, and paths are appended to it
    return value.rstrip("/")


WEB_URL: Final = Kind(
    "http://host/… or https://host/…, without user, query or fragment", _parse_web_url, found=without_password
)
IGNORED: Final = Kind("any text", str, show=lambda value: HIDDEN)

DATABASE_URL: Final = Kind(
    "sqlite:///path or mysql://user:password@host:port/name[?ssl_ca=…&ssl_cert=…&ssl_key=…&ssl_mode=…&unix_socket=…]",
    parse_database_url,
    found=without_password,
)


@dataclass(frozen=True, slots=True)
class OutboxPlace:
    """The outbox of a Django project: its database, and the `application/namespace` that gets its tasks."""

    namespace: str
    database: DatabaseUrl

    def __str__(self) -> str:
        return f"{self.namespace}={self.database}"


def _parse_outbox(value: str) -> OutboxPlace:
    namespace, _, url = value.partition("=")
    if not re.fullmatch(r"[^/]+/[^/]+", namespace):
        raise ValueError
    return OutboxPlace(namespace, parse_database_url(url))


OUTBOX_LIST: Final = _list_of(
    "application/namespace=mysql://user:password@host:port/name", _parse_outbox, found=lambda text: HIDDEN
)
