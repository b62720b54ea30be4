"""The kinds of the settings that say where alerts go."""

import re
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import unquote, urlsplit

from orbit_project.config.setting_text import InvalidValue
from orbit_project.config.setting_values import WEB_URL, Kind, list_of

_ADDRESS: Final = re.compile(r"[\w!#$%&'*+/=?^`{|}~-]+(\.[\w!#$%&'*+/=?^`{|}~-]+)*@[\w-]+(\.[\w-]+)*", re.ASCII)
# A host name or an IPv4 address, or else an IPv6 address without its brackets.
_HOST: Final = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?|[0-9a-f]*:[0-9a-f:.]+", re.ASCII)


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
