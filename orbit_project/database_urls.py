"""Parses the database URLs of `ORBIT_DATABASE_URL` and `ORBIT_OUTBOXES`."""

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from orbit_project.setting_text import host_and_port

TLS_FILE_OPTIONS: Final = ("ssl_ca", "ssl_cert", "ssl_key")
MYSQL_OPTIONS: Final = (*TLS_FILE_OPTIONS, "ssl_mode", "unix_socket")
VERIFYING_SSL_MODES: Final = ("VERIFY_IDENTITY", "VERIFY_CA")
# MySQL's REQUIRED is left out: MariaDB Connector/C accepts it, and then logs in to a server without TLS in clear text.
SSL_MODES: Final = (*VERIFYING_SSL_MODES, "PREFERRED", "DISABLED")


@dataclass(frozen=True, slots=True)
class DatabaseUrl:
    """Which database: `engine` is "sqlite" (`name` is its path) or "mysql" (MySQL and MariaDB)."""

    engine: str
    name: str
    user: str = ""
    password: str = ""
    host: str = ""
    port: int | None = None
    options: tuple[tuple[str, str], ...] = ()

    @property
    def option(self) -> dict[str, str]:
        return dict(self.options)

    @property
    def ssl_mode(self) -> str | None:
        """The mode in force: any TLS file asks for full verification. None leaves TLS to the client library."""
        has_tls_file = any(name in TLS_FILE_OPTIONS for name in self.option)
        return self.option.get("ssl_mode", "VERIFY_IDENTITY" if has_tls_file else None)

    def __str__(self) -> str:
        """The URL without its password."""
        if self.engine == "sqlite":
            return f"sqlite:///{self.name}"
        login = quote(self.user, safe="") + (":***" if self.password else "")
        place = host_and_port(self.host, self.port)
        query = "&".join(f"{key}={quote(value, safe='/')}" for key, value in self.options)
        return f"mysql://{login}@{place}/{quote(self.name, safe='')}" + (f"?{query}" if query else "")

    def __repr__(self) -> str:
        return f"DatabaseUrl({self})"


def parse_database_url(value: str) -> DatabaseUrl:
    """`sqlite:///relative`, `sqlite:////absolute` or `mysql://user[:password]@host[:port]/name[?option=…]`.

    Options of mysql: ssl_ca, ssl_cert, ssl_key (files), ssl_mode, unix_socket. Raises ValueError otherwise.
    """
    if value.startswith("sqlite:///"):
        path = value.removeprefix("sqlite:///")
        if not path or path.endswith("/") or "?" in path or "#" in path or not path.isprintable() or path == ":memory:":
            raise ValueError("a SQLite URL names a file")
        return DatabaseUrl("sqlite", path)
    parts = urlsplit(value)
    name = unquote(parts.path.removeprefix("/"))
    if parts.scheme != "mysql" or parts.fragment or not parts.username:
        raise ValueError("not a database URL")
    if not re.fullmatch(r"[^/\x00-\x1f`]{1,64}", name):
        raise ValueError("not a database name")
    options = tuple(parse_qsl(parts.query, keep_blank_values=True, strict_parsing=True)) if parts.query else ()
    keys = [key for key, _ in options]
    if len(set(keys)) != len(keys) or not set(keys) <= set(MYSQL_OPTIONS) or not all(text for _, text in options):
        raise ValueError("unknown or repeated option")
    if not parts.hostname and "unix_socket" not in keys:
        raise ValueError("no host")
    if ("ssl_cert" in keys) != ("ssl_key" in keys):
        raise ValueError("ssl_cert and ssl_key go together")
    mode = dict(options).get("ssl_mode")
    if mode not in (None, *SSL_MODES) or (mode == "DISABLED" and set(keys) & set(TLS_FILE_OPTIONS)):
        raise ValueError("unknown ssl_mode, or one that contradicts the TLS files")
    return DatabaseUrl(
        "mysql", name, unquote(parts.username), unquote(parts.password or ""), parts.hostname or "", parts.port, options
    )
