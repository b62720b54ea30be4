"""Defines each `Kind` of setting: how its text is cleaned, parsed, and shown without secrets."""

import ipaddress
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from orbit_project.config.database_urls import DatabaseUrl, parse_database_url
from orbit_project.config.setting_text import (
    HIDDEN,
    InvalidValue,
    for_message,
    host_and_port,
    trimmed,
    unquoted,
    without_password,
)
from tasks_app.contract.declarations import printable_fault
from tasks_app.contract.logins import KEY, KEY_RULE

ALL_INTERFACES: Final = "0.0.0.0"  # noqa: S104  (what an operator asks for with an empty host)

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

# A mail address.
_ADDRESS: Final = re.compile(r"[\w!#$%&'*+/=?^`{|}~-]+(\.[\w!#$%&'*+/=?^`{|}~-]+)*@[\w-]+(\.[\w-]+)*", re.ASCII)
# A host name or an IPv4 address, or else an IPv6 address without its brackets.
_HOST: Final = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?|[0-9a-f]*:[0-9a-f:.]+", re.ASCII)


@dataclass(frozen=True, slots=True)
class Kind:
    expected: str  # describes valid text, after the word "expected" in an error message
    parse: Callable[[str], Any]
    show: Callable[[Any], str] = str
    found: Callable[[str], str] = for_message  # formats invalid text for an error message, without any password
    unset: Any = None  # the value of a setting that is not given and has no default
    clean: Callable[[str], str] = unquoted  # prepares the text for `parse`


def _kind(
    expected: str, is_valid: Callable[[str], object], read: Callable[[str], Any] = str, show: Callable[[Any], str] = str
) -> Kind:
    def parse(value: str) -> Any:
        if not is_valid(value):
            raise ValueError
        return read(value)

    return Kind(expected, parse, show)


def integer(low: int, high: int) -> Kind:
    def is_valid(value: str) -> bool:
        return bool(re.fullmatch(r"[0-9]{1,12}", value, re.ASCII)) and low <= int(value) <= high

    return _kind(f"an integer from {low} to {high}", is_valid, int)


def choice(*words: str, aliases: Mapping[str, str] | None = None) -> Kind:
    spellings = {word.lower(): word for word in words} | dict(aliases or {})
    return _kind(
        "one of " + ", ".join(words), lambda value: value.lower() in spellings, lambda value: spellings[value.lower()]
    )


def text(shortest: int, longest: int) -> Kind:
    """Returns the kind of a secret or a token. Quotes are part of the value."""
    expected = f"{shortest} to {longest} printable ASCII characters without spaces"
    return replace(_kind(expected, re.compile(rf"[\x21-\x7e]{{{shortest},{longest}}}").fullmatch), clean=trimmed)


def printable(longest: int) -> Kind:
    """Returns the kind of a name. Quotes are part of the value."""
    expected = f"1 to {longest} printable characters"
    return replace(_kind(expected, lambda value: printable_fault(value, length_max=longest) is None), clean=trimmed)


_TRUE_WORDS: Final = ("1", "true", "yes", "on")
_FALSE_WORDS: Final = ("0", "false", "no", "off")
BOOLEAN: Final = _kind(
    "0 or 1",
    is_valid=lambda value: value.lower() in _TRUE_WORDS + _FALSE_WORDS,
    read=lambda value: value.lower() in _TRUE_WORDS,
    show=lambda value: str(int(value)),
)


@dataclass(frozen=True, slots=True)
class Address:
    """An IPv6 host has no brackets. Port 0 means any free one."""

    host: str
    port: int

    def __str__(self) -> str:
        return host_and_port(self.host, self.port)

    @property
    def is_loopback(self) -> bool:
        if self.host.lower() == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False


def parse_address(value: str) -> Address:
    """Parses `host:port`, `[v6]:port`, or `:port` for every address of the machine."""
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]*)):([0-9]{1,5})", value, re.ASCII)
    if not match or int(match[3]) > 65_535:
        raise ValueError(f"not an address: {value!r}")
    if match[1] is not None:
        ipaddress.IPv6Address(match[1])
    return Address(match[1] or match[2] or ALL_INTERFACES, int(match[3]))


ADDRESS: Final = Kind("host:port", parse_address)


def list_of(what: str, parse_item: Callable[[str], Any], separator: str = r"[,\s]") -> Kind:
    def parse(value: str) -> tuple[Any, ...]:
        items = [item for item in map(unquoted, re.split(separator, value)) if item]
        if not items:
            raise ValueError
        return tuple(map(parse_item, items))

    return Kind(f"{what}, separated by commas", parse, show=lambda items: ",".join(map(str, items)), unset=())


def _parse_host(value: str) -> str:
    if re.fullmatch(r"\*|\.?[A-Za-z0-9.-]+|\[[0-9A-Fa-f:.]+\]", value, re.ASCII):
        return value.lower()
    if value.startswith("*."):
        raise InvalidValue("Write .example.com to allow a domain and its subdomains.")
    try:
        ipaddress.IPv6Address(value)
    except ValueError:
        raise InvalidValue("Write each host without a scheme, port or path.") from None
    return f"[{value.lower()}]"


def _parse_network(value: str) -> Network:
    try:
        return ipaddress.ip_network(value)
    except ValueError:
        raise InvalidValue(
            "Host names are not allowed. Write a network with its first address: 10.0.0.0/8, not 10.0.0.1/8."
        ) from None


def _parse_origin(value: str) -> str:
    parts = urlsplit(value)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise ValueError
    if parts.path not in ("", "/") or parts.query or parts.fragment:
        raise ValueError
    return f"{parts.scheme}://{host_and_port(parts.hostname, parts.port)}"


HOST_LIST: Final = list_of("host names", _parse_host)
NETWORK_LIST: Final = list_of("IP addresses or networks such as 10.0.0.0/8", _parse_network)
# A blank separates two origins only if a scheme follows it.
ORIGIN_LIST: Final = list_of("origins (https://host[:port])", _parse_origin, separator=r"(?i),|\s(?=https?://)")


def _parse_web_url(value: str) -> str:
    parts = urlsplit(value)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.fragment or not value.isprintable():
        raise ValueError
    if parts.port == 0 or " " in value:
        raise ValueError
    if parts.username is not None or parts.query:
        raise ValueError  # Credentials have their own setting. A query would break the paths that Orbit appends.
    return value.rstrip("/")


WEB_URL: Final = Kind(
    "http://host/… or https://host/…, without user, query or fragment",
    _parse_web_url,
    found=partial(without_password, show_path=False),  # the path of a webhook is often its secret
)
WEBHOOK_URL: Final = replace(WEB_URL, show=WEB_URL.found)  # hides the path of a valid value too


def _clean_database_url(text: str) -> str:
    """Leaves a plain SQLite URL alone, because a trailing blank is part of the file's name."""
    is_plain_sqlite_url = text.startswith("sqlite:///") and text.isprintable()
    return text if is_plain_sqlite_url else unquoted(text)


DATABASE_URL: Final = Kind(
    "sqlite:///path, postgresql://user:password@host:port/name[?sslmode=…]"
    " or mysql://user:password@host:port/name[?ssl_ca=…&ssl_cert=…&ssl_key=…&ssl_mode=…&unix_socket=…]",
    parse_database_url,
    found=without_password,
    clean=_clean_database_url,
)


@dataclass(frozen=True, slots=True)
class OutboxConfig:
    """The outbox of a Django project: its database, and the `application/namespace` that gets its tasks."""

    namespace: str
    database: DatabaseUrl

    def __str__(self) -> str:
        return f"{self.namespace}={self.database}"


def _parse_outbox(value: str) -> OutboxConfig:
    namespace, _, url = value.partition("=")
    if not re.fullmatch(r"[^/]+/[^/]+", namespace):
        raise InvalidValue(f"Each entry must start with application/namespace=. {_ENCODE_COMMAS}")
    try:
        database = parse_database_url(unquoted(url))
    except InvalidValue as error:
        raise InvalidValue(f"{error} {_ENCODE_COMMAS}") from None
    if database.engine == "postgresql":
        raise InvalidValue(
            "A node cannot collect from PostgreSQL. Remove the entry: the project's relay sends the tasks."
        )
    return OutboxConfig(trimmed(namespace), database)


_ENCODE_COMMAS: Final = "Write a comma in a password as %2C."
OUTBOX_LIST: Final = replace(
    list_of("application/namespace=mysql://user:password@host:port/name", _parse_outbox, separator=","),
    found=lambda text: HIDDEN,
)


@dataclass(frozen=True, slots=True)
class MailServer:
    host: str
    port: int
    has_tls: bool  # from the first byte, as opposed to STARTTLS
    user: str
    password: str = field(repr=False)


def _parse_mail_server(value: str) -> MailServer:
    parts = urlsplit(value)
    if parts.scheme not in ("smtp", "smtps") or not value.isprintable():
        raise ValueError
    if parts.path not in ("", "/") or parts.query or parts.fragment:
        raise InvalidValue("Nothing may follow the port. Percent-encode any /, ? or # in the password.")
    if not parts.hostname or not _HOST.fullmatch(parts.hostname) or parts.port == 0:
        raise ValueError
    user, password = unquote(parts.username or ""), unquote(parts.password or "")
    if bool(user) != bool(password) or not (user + password).isascii():
        raise InvalidValue("A login needs both a user and a password, in ASCII.")
    has_tls = parts.scheme == "smtps"
    plain_port = 587 if user else 25
    return MailServer(parts.hostname, parts.port or (465 if has_tls else plain_port), has_tls, user, password)


def _parse_address(value: str) -> str:
    """Parses a mail address, unlike `parse_address`."""
    if not _ADDRESS.fullmatch(value):
        raise InvalidValue("Write only the address, such as ops@example.com.")
    return value


def _parse_chat_url(value: str) -> str:
    """The URL may have a query, because some services put their token there."""
    WEB_URL.parse(value.partition("?")[0])
    if not re.fullmatch(r"[!-~]+", value) or "#" in value:
        raise ValueError
    return value


def _parse_site_url(value: str) -> str:
    """Returns the URL without a final `/admin`, because the paths that alerts append to it begin with that."""
    return str(WEB_URL.parse(value)).removesuffix("/admin")


MAIL_SERVER: Final = Kind("smtp://[user:password@]host[:port] or smtps://…", _parse_mail_server)
MAIL_ADDRESS: Final = Kind("a mail address", _parse_address)
MAIL_ADDRESS_LIST: Final = list_of("mail addresses", _parse_address, separator=r"[,;\s]")
CHAT_URL: Final = Kind("http://host/… or https://host/…, in ASCII, without user or fragment", _parse_chat_url)
SITE_URL: Final = replace(WEB_URL, parse=_parse_site_url)


@dataclass(frozen=True, slots=True)
class LoginKey:
    """Whoever has `key` can act in the admin site as any user of the application with this name."""

    application: str
    key: str = field(repr=False)

    def __str__(self) -> str:
        return f"{self.application}={HIDDEN}"


def _parse_entry(text: str) -> LoginKey:
    application, _, key = map(trimmed, text.partition("="))
    if not (application and application.isprintable() and KEY.fullmatch(key)):
        raise InvalidValue(f"Each entry needs an application's name, and a key of {KEY_RULE}.")
    return LoginKey(application, key)


_ENTRIES: Final = list_of("application=key", _parse_entry, separator=",")


def _parse(text: str) -> tuple[LoginKey, ...]:
    """Parses a list of login keys."""
    entries: tuple[LoginKey, ...] = _ENTRIES.parse(text)
    # An entry may be repeated exactly. If there are fewer keys than distinct entries, two applications share one.
    if len({entry.key for entry in entries}) != len(set(entries)):
        raise InvalidValue("Two applications cannot have the same key.")
    return entries


LOGIN_KEY_LIST: Final = replace(_ENTRIES, parse=_parse)
