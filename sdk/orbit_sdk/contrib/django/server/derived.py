"""Derives Orbit's database, and the server's ORBIT_DATABASE_URL, from the project's entry in DATABASES.

Options that tune the project's own connections, such as the isolation level, are dropped. Unknown ones are kept for the
server to refuse, so that no security option is lost silently.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, urlencode

from django.apps import apps
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connections, router
from django.views.decorators.debug import sensitive_variables

from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.guard import own_statements

SCHEMA = "orbit"
SUFFIX = "_orbit"
MYSQL_NAME_LENGTH_MAX = 64
# Other backends may connect in ways that the server cannot repeat, for example with temporary passwords.
_ENGINES = {
    *(f"django.db.backends.{name}" for name in ("postgresql", "postgresql_psycopg2", "mysql", "sqlite3")),
    *(f"django.contrib.gis.db.backends.{name}" for name in ("postgis", "mysql", "spatialite")),
    *(f"django_prometheus.db.backends.{name}" for name in ("postgresql", "postgis", "mysql", "sqlite3")),
}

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


class DatabaseInMemory(ConfigError):
    """The project's SQLite database has no file, as in its tests."""


@dataclass(frozen=True)
class DerivedDatabase:
    alias: str
    vendor: str
    name: str  # a schema on PostgreSQL, a database on MariaDB and MySQL, and an absolute path on SQLite


def derived_database() -> DerivedDatabase:
    """Return where Orbit's tables belong. This makes no query, so the tables may not exist."""
    alias = router.db_for_write(apps.get_model("orbit_outbox", "OutboxEntry"))
    vendor = connections[alias].vendor
    database_settings = connections[alias].settings_dict
    name = str(database_settings["NAME"] or "")
    setting, engine = "ENGINE", database_settings["ENGINE"]
    if engine == "django_tenants.postgresql_backend":  # It connects through another backend.
        setting, engine = "ORIGINAL_BACKEND", getattr(settings, "ORIGINAL_BACKEND", "django.db.backends.postgresql")
    if engine not in _ENGINES:
        raise cannot_derive(alias, f"Orbit does not know the {setting} {engine!r}")
    if vendor == "postgresql":
        return DerivedDatabase(alias, vendor, SCHEMA)
    if vendor == "mysql":
        if not name or len(name + SUFFIX) > MYSQL_NAME_LENGTH_MAX:
            raise cannot_derive(alias, f"NAME must have 1 to {MYSQL_NAME_LENGTH_MAX - len(SUFFIX)} characters")
        return DerivedDatabase(alias, vendor, name + SUFFIX)
    if name == ":memory:" or "mode=memory" in name:
        raise DatabaseInMemory(str(cannot_derive(alias, "it is in memory")))
    if not name or name.startswith("file:"):
        raise cannot_derive(alias, "NAME must be the path of a file")
    path = Path(name).resolve()  # NAME may be a link in a release's folder. Orbit's file must outlast that folder.
    return DerivedDatabase(alias, vendor, str(path.with_stem(path.stem + SUFFIX)))


@own_statements()
def create_derived_database() -> None:
    """Create a missing MariaDB or MySQL database. The server creates a schema or a file itself."""
    database = derived_database()
    if database.vendor != "mysql":
        return
    try:
        with connections[database.alias].cursor() as cursor:
            cursor.execute(
                "SELECT CURRENT_USER(), COUNT(*) FROM information_schema.schemata WHERE schema_name = %s",
                [database.name],
            )
            account, exists = cursor.fetchone()
    except DatabaseError as error:
        raise ConfigError(f"cannot connect to the project's database: {error}") from None
    if not exists:
        _create(database, account)


def _create(database: DerivedDatabase, account: str) -> None:
    statement = f"CREATE DATABASE IF NOT EXISTS {_quoted(database.name)} CHARACTER SET utf8mb4"
    try:
        with connections[database.alias].cursor() as cursor:
            cursor.execute(statement)
    except DatabaseError as error:
        user, _, host = account.rpartition("@")
        raise ConfigError(
            f"Orbit's database cannot be created: {error}. As the server's administrator, run: "
            f"{statement}; GRANT ALL ON {_quoted(database.name)}.* TO {_quoted(user)}@{_quoted(host)};"
        ) from None


def _quoted(name: str) -> str:
    return f"`{name.replace('`', '``')}`"


def cannot_derive(alias: str, reason: str) -> ConfigError:
    return ConfigError(f'NODE cannot derive a database from DATABASES[{alias!r}]: {reason}. Set NODE["DATABASE_URL"]')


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
