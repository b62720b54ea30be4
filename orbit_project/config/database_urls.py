"""Parses the database URLs of `ORBIT_DATABASE_URL` and `ORBIT_OUTBOXES`."""

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from orbit_project.config.setting_text import InvalidValue, host_and_port

MYSQL_SCHEMES: Final = ("mysql", "mariadb")
TLS_FILE_OPTIONS: Final = ("ssl_ca", "ssl_capath", "ssl_cert", "ssl_key")
OPTION_FILE_OPTIONS: Final = ("read_default_file", "read_default_group")
MYSQL_OPTIONS: Final = (*TLS_FILE_OPTIONS, "ssl_mode", "ssl_cipher", "unix_socket", *OPTION_FILE_OPTIONS)
VERIFYING_SSL_MODES: Final = ("VERIFY_IDENTITY", "VERIFY_CA")
# MySQL's REQUIRED is left out: MariaDB Connector/C accepts it, and then logs in to a server without TLS in clear text.
SSL_MODES: Final = (*VERIFYING_SSL_MODES, "PREFERRED", "DISABLED")

POSTGRESQL_SCHEMES: Final = ("postgresql", "postgres")
POSTGRESQL_OPTIONS: Final = (  # libpq's parameters, and Django's `assume_role`
    *("host", "hostaddr", "port", "dbname", "user", "password", "passfile", "service", "assume_role", "options"),
    *("sslmode", "sslrootcert", "sslcert", "sslkey", "sslpassword", "sslcertmode", "sslcrl", "sslcrldir", "sslsni"),
    *("sslnegotiation", "sslcompression", "ssl_min_protocol_version", "ssl_max_protocol_version", "channel_binding"),
    *("require_auth", "requirepeer", "gssencmode", "gsslib", "gssdelegation", "krbsrvname", "client_encoding"),
    *("connect_timeout", "keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count"),
    *("tcp_user_timeout", "target_session_attrs", "load_balance_hosts", "min_protocol_version"),
    *("max_protocol_version", "application_name", "fallback_application_name"),
)
POSTGRESQL_SSL_MODES: Final = ("verify-full", "verify-ca", "require", "prefer", "allow", "disable")
_POOLER_HINTS: Final = ("pgbouncer", "supa")  # Providers add these for other clients. Orbit needs no such hint.
_POSTGRESQL_URL: Final = re.compile(
    r"(?:(?P<user>[^:/?#]*)(?::(?P<password>[^/?#]*))?@)?(?P<hosts>[^/?#@]*)"
    r"(?:/(?P<name>[^/?#@]*))?(?:\?(?P<query>[^#]*))?"
)
_POSTGRESQL_HOST: Final = re.compile(r"(\[[^\[\]]+\]|[^:\[\]\s]*)(?::([0-9]{0,5}))?")

_PORT_ADVICE: Final = "The port must be a number up to 65535; put an IPv6 address in brackets."
_ENCODING_ADVICE: Final = (
    "You must percent-encode special characters in the user and password: # as %23, / as %2F, ? as %3F, @ as %40,"
    " [ as %5B, ] as %5D."
)

_LOGIN_IN_QUERY: Final = re.compile(r"[?&;](?:user|username|password|passwd|pwd)=", re.IGNORECASE)
_URL_DELIMITER: Final = re.compile(r"[#/?\[\]]")


@dataclass(frozen=True, slots=True)
class DatabaseUrl:
    engine: str
    name: str
    user: str = ""
    password: str = ""
    host: str = ""
    port: int | None = None
    options: tuple[tuple[str, str], ...] = ()

    @property
    def option(self) -> dict[str, str]:
        """The `options` by name."""
        return dict(self.options)

    @property
    def ssl_mode(self) -> str | None:
        """MySQL's TLS mode, or None to leave it to the client library."""
        has_tls_file = any(name in TLS_FILE_OPTIONS for name in self.option)
        return self.option.get("ssl_mode", "VERIFY_IDENTITY" if has_tls_file else None)

    def __str__(self) -> str:
        if self.engine == "sqlite":
            return f"sqlite:///{self.name}"
        login = quote(self.user, safe="") + (":***" if self.password else "")
        host_port = host_and_port(self.host, self.port)
        printable_options = {
            key: "***" if key == "sslpassword" else quote(value, safe="/") for key, value in self.options
        }
        query = "&".join(f"{key}={value}" for key, value in printable_options.items())
        return f"{self.engine}://{login}@{host_port}/{quote(self.name, safe='')}" + (f"?{query}" if query else "")

    def __repr__(self) -> str:
        return f"DatabaseUrl({self})"


def parse_database_url(value: str) -> DatabaseUrl:
    scheme, _, rest = value.partition("://")
    if scheme.lower() == "sqlite":
        return _parse_sqlite(rest)
    if scheme.lower() in POSTGRESQL_SCHEMES:
        return _parse_postgresql(rest)
    if scheme.lower() not in MYSQL_SCHEMES:
        raise InvalidValue("The URL must start with sqlite:///, postgresql://, postgres://, mysql:// or mariadb://.")
    try:
        return _parse_mysql(value)
    except InvalidValue:
        # These two mistakes make other parts of the URL look wrong, so they replace the error that they have caused.
        if _LOGIN_IN_QUERY.search(rest):
            raise InvalidValue("Put the user and password before the host, not in the query.") from None
        login = rest.rpartition("@")[0]
        if _URL_DELIMITER.search(login):
            raise InvalidValue(_ENCODING_ADVICE) from None
        raise


def _parse_sqlite(after_scheme: str) -> DatabaseUrl:
    if not after_scheme.startswith("/"):
        raise InvalidValue("Write three slashes before a relative path and four before an absolute one.")
    path = after_scheme.removeprefix("/")
    if not path or path.endswith("/") or "?" in path or "#" in path or not path.isprintable() or path == ":memory:":
        raise InvalidValue("A SQLite URL must name a file, and takes no options.")
    return DatabaseUrl("sqlite", path)


def _parse_mysql(value: str) -> DatabaseUrl:
    # The errors of urllib are replaced, because they quote parts of the URL, which may be parts of the password.
    try:
        parts = urlsplit(value)
    except ValueError:
        raise InvalidValue("The host is malformed, or the password must be percent-encoded.") from None
    has_option_file = "read_default_file" in dict(parse_qsl(parts.query))
    if not parts.username and not has_option_file:
        raise InvalidValue("The user is missing.")
    try:
        port = parts.port
    except ValueError:
        raise InvalidValue(_PORT_ADVICE) from None
    if parts.fragment:
        raise InvalidValue("Remove the comment, or write # as %23.")
    name = unquote(parts.path.removeprefix("/"))
    if not re.fullmatch(r"[^/\x00-\x1f`]{1,64}", name):
        raise InvalidValue("The database name must have 1 to 64 characters, without slashes or backticks.")
    options = _parse_mysql_options(parts.query)
    if not parts.hostname and "unix_socket" not in options and not has_option_file:
        raise InvalidValue("The host is missing.")
    user, password = unquote(parts.username or ""), unquote(parts.password or "")
    return DatabaseUrl("mysql", name, user, password, parts.hostname or "", port, tuple(options.items()))


def _parse_mysql_options(query: str) -> dict[str, str]:
    """`SSL-CA` is read as `ssl_ca`, as in the MySQL client's option files."""
    options: dict[str, str] = {}
    for written_name, text in parse_qsl(query, keep_blank_values=True):
        name = written_name.lower().replace("-", "_")
        if name not in MYSQL_OPTIONS:
            raise InvalidValue(f"The only options are {', '.join(MYSQL_OPTIONS)}.")
        if name in options or not text:
            raise InvalidValue(f"{name} must be given once, with a value.")
        options[name] = text.upper().replace("-", "_") if name == "ssl_mode" else text
    _check_tls_options(options)
    return options


def _check_tls_options(options: dict[str, str]) -> None:
    if ("ssl_cert" in options) != ("ssl_key" in options):
        raise InvalidValue("ssl_cert and ssl_key must be given together.")
    mode = options.get("ssl_mode")
    if mode == "REQUIRED":
        raise InvalidValue("Not every client library enforces ssl_mode=REQUIRED. Use ssl_ca or VERIFY_IDENTITY.")
    if mode not in (None, *SSL_MODES):
        raise InvalidValue(f"ssl_mode must be one of {', '.join(SSL_MODES)}.")
    if mode == "DISABLED" and not options.keys().isdisjoint(TLS_FILE_OPTIONS):
        raise InvalidValue("ssl_mode=DISABLED cannot be combined with ssl_ca, ssl_cert or ssl_key.")


def _parse_postgresql(after_scheme: str) -> DatabaseUrl:
    """Parses the URL as libpq would. It may name several hosts, a Unix socket, or a `service` instead of a database."""
    parts = _POSTGRESQL_URL.fullmatch(after_scheme)
    # An @ before the query's first = suggests that an unencoded ? in the password was taken for the query's start.
    if parts is None or re.match(r"[^=]*@", parts["query"] or ""):
        raise InvalidValue(f"The URL is malformed. {_ENCODING_ADVICE}")
    if "\x00" in unquote(after_scheme):
        raise InvalidValue("The URL must not contain %00.")
    options = _parse_postgresql_options(parts["query"] or "")
    # As in libpq, a parameter in the query overrides the same part of the URL.
    user = options.pop("user", unquote(parts["user"] or ""))
    password = options.pop("password", unquote(parts["password"] or ""))
    name = options.pop("dbname", unquote(parts["name"] or ""))
    if len(name.encode()) > 63 or not (name or "service" in options):
        raise InvalidValue("The database name must have 1 to 63 bytes.")
    hosts, ports = _parse_postgresql_hosts(parts["hosts"])
    hosts, ports = options.pop("host", hosts), options.pop("port", ports)
    if not all(re.fullmatch(r"[0-9]{0,5}", port) and int(port or 0) <= 65535 for port in ports.split(",")):
        raise InvalidValue(_PORT_ADVICE)
    # `DatabaseUrl` has fields for one TCP address. Several hosts, or a socket (/path or @name), stay in the options.
    is_list_or_socket = re.search(r"[,/@]", hosts + ports) is not None
    if is_list_or_socket:
        # A value of only commas, as in the ports of `a,b`, sets nothing and is left out.
        address = [(key, text) for key, text in (("host", hosts), ("port", ports)) if text.strip(",")]
        return DatabaseUrl("postgresql", name, user, password, options=(*address, *options.items()))
    return DatabaseUrl("postgresql", name, user, password, hosts, int(ports) if ports else None, tuple(options.items()))


def _parse_postgresql_hosts(text: str) -> tuple[str, str]:
    """Returns the hosts and their ports as two comma-separated lists, as libpq takes them."""
    hosts, ports = [], []
    for address in text.split(","):
        parts = _POSTGRESQL_HOST.fullmatch(address)
        if parts is None:
            raise InvalidValue(_PORT_ADVICE)
        hosts.append(unquote(parts[1].strip("[]")))
        ports.append(parts[2] or "")
    return ",".join(hosts), ",".join(ports)


def _parse_postgresql_options(query: str) -> dict[str, str]:
    """Like libpq, this reads `ssl=true` as `sslmode=require`."""
    options: dict[str, str] = {}
    for pair in parse_qsl(query.replace("+", "%2B"), keep_blank_values=True):  # For libpq, + is not a space.
        name, text = ("sslmode", "require") if pair == ("ssl", "true") else pair
        if name in _POOLER_HINTS:
            continue
        if name not in POSTGRESQL_OPTIONS:
            raise InvalidValue("The only options are assume_role and libpq's parameters, such as sslmode.")
        if name in options or not text:
            raise InvalidValue(f"{name} must be given once, with a value.")
        options[name] = text
    if options.get("sslmode") not in (None, *POSTGRESQL_SSL_MODES):
        raise InvalidValue(f"sslmode must be one of {', '.join(POSTGRESQL_SSL_MODES)}.")
    return options
