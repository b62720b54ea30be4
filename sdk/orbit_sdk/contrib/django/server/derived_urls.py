"""Translates the project's entry in DATABASES into the server's ORBIT_DATABASE_URL.

Options that shape the project's sessions are dropped. Unknown ones are kept for the server to refuse, so that no
security option is lost silently.
"""

import os
import re
from collections.abc import Mapping
from urllib.parse import quote, urlencode

from django.db import connections
from django.views.decorators.debug import sensitive_variables

from orbit_sdk.contrib.django.server.derived import DerivedDatabase, cannot_derive, derived_database
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError

_SESSION_OPTIONS = {
    "postgresql": {
        *("pool", "isolation_level", "server_side_binding", "prepare_threshold", "client_encoding"),
        *("cursor_factory", "connection_factory", "context"),
    },
    "mysql": {
        *("charset", "collation", "use_unicode", "conv", "init_command", "sql_mode", "isolation_level", "autocommit"),
        *("connect_timeout", "read_timeout", "write_timeout", "compress", "local_infile", "multi_statements"),
        *("binary_prefix", "client_flag", "database", "db"),
    },
}
# Only these arguments are dropped from libpq's `options`, because some hosting providers select a server with others.
_SESSION_ARGUMENT = re.compile(
    r"(?<!\S)(?:-c\s*|--)(?:search[_-]path|default[_-]transaction[\w-]+|[\w-]+timeout)=(?:\\.|\S)*", re.IGNORECASE
)


@sensitive_variables()
def derived_url() -> str:
    database = derived_database()
    if os.environ.get("ORBIT_DATABASE_URL"):
        raise ConfigError(
            'NODE does not read the variable ORBIT_DATABASE_URL. Put its value in NODE["DATABASE_URL"], '
            "or unset it to use the project's database"
        )
    if database.vendor == "sqlite":
        return f"sqlite:///{database.name}"
    database_settings = connections[database.alias].settings_dict
    login = {
        name.lower(): database_settings[name]
        for name in ("USER", "PASSWORD", "HOST", "PORT")
        if database_settings[name]
    }
    options = {
        name: value
        for name, value in database_settings["OPTIONS"].items()
        if name not in _SESSION_OPTIONS[database.vendor]
    }
    # Django lets OPTIONS override the other keys on MySQL, but not on PostgreSQL.
    if database.vendor == "mysql":
        return Secret(_mysql_url(database, login | options))
    return Secret(_postgresql_url(_texts({"dbname": database_settings["NAME"]} | options | login)))


def _postgresql_url(values: dict[str, str]) -> str:
    # The host and the port go into the query string, as libpq allows.
    values["options"] = _SESSION_ARGUMENT.sub("", values.get("options", "")).strip()
    return _url("postgresql", "", values.pop("dbname", ""), values)


def _mysql_url(database: DerivedDatabase, given: dict[str, object]) -> str:
    tls = given.pop("ssl", None)
    if isinstance(tls, Mapping):
        given |= {f"ssl_{name}": value for name, value in tls.items()}
    elif tls:
        raise cannot_derive(database.alias, 'OPTIONS["ssl"] must be a dictionary')
    values = _texts(given)
    if "passwd" in values:
        values["password"] = values.pop("passwd")
    host, port = values.pop("host", ""), values.pop("port", "")
    if host.startswith("/"):
        values.setdefault("unix_socket", host)
        host = ""
    if not host and "read_default_file" not in values:  # An option file may name the host.
        host = "localhost"
    address = f"[{host}]" if ":" in host else host
    if port:
        address += f":{port}"
    return _url("mysql", address, database.name, values)


def _url(scheme: str, address: str, name: str, values: dict[str, str]) -> str:
    user, password = (quote(values.pop(key, ""), safe="") for key in ("user", "password"))
    login = f"{user}:{password}@" if user or password else ""
    query = urlencode(_texts(values), quote_via=quote)
    return f"{scheme}://{login}{address}/{quote(name, safe='')}" + (f"?{query}" if query else "")


def _texts(values: Mapping[str, object]) -> dict[str, str]:
    return {name: str(value) for name, value in values.items() if value not in (None, "")}
