"""Builds Django's DATABASES from `ORBIT_DATABASE_URL`, with the session settings of every connection."""

import shlex
import ssl
import sys
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from orbit_project.config.database_urls import OPTION_FILE_OPTIONS, TLS_FILE_OPTIONS, VERIFYING_SSL_MODES, DatabaseUrl
from tasks_app.contract.publication import pip_argument
from tasks_app.contract.version import VERSION
from tasks_app.databases import time_limits

CONNECT_SECONDS: Final = 5

SQL_MODE: Final = "STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION"


def driver_problem(urls: Iterable[DatabaseUrl]) -> str | None:
    engines = {url.engine for url in urls}
    if "postgresql" in engines and (problem := _postgresql_driver_problem()):
        return problem
    return _mysql_driver_problem() if "mysql" in engines else None


def _postgresql_driver_problem() -> str | None:
    failures = []
    for driver in ("psycopg", "psycopg2"):
        try:
            import_module(driver)
        except ImportError as error:
            failures.append(str(error))
        else:
            return None
    return (
        f"PostgreSQL needs psycopg or psycopg2, but neither can be imported ({'; '.join(failures)}).\n"
        "Install the server's [postgresql] extra, or the driver itself:\n"
        f'    {shlex.quote(sys.executable)} -m pip install "psycopg[binary]"'
    )


def _mysql_driver_problem() -> str | None:
    try:
        import MySQLdb  # noqa: F401, PLC0415  (an optional dependency)
    except ImportError as error:
        package = pip_argument("orbit-server", VERSION, "[mysql]")
        return (
            f"MariaDB and MySQL need the server's [mysql] extra, but its driver cannot be imported ({error}).\n"
            "Install the server with that extra, from the same source as before. For example:\n"
            f'    {shlex.quote(sys.executable)} -m pip install "{package}"\n'
            "pip compiles the driver, so on Debian first install libmariadb-dev pkg-config gcc python3-dev."
        )
    return None


def database_settings(url: DatabaseUrl, *, base: Path) -> dict[str, Any]:
    common = {
        # Pool threads keep their connections open. Orbit's database backends check idle connections themselves.
        "CONN_MAX_AGE": None,
        "CONN_HEALTH_CHECKS": False,
        "ATOMIC_REQUESTS": False,
    }
    if url.engine == "sqlite":
        return {
            **common,
            "ENGINE": "tasks_app.databases.sqlite",
            "NAME": str(base / url.name),
            "OPTIONS": {
                # Take the write lock at BEGIN. A transaction that began as a reader would fail at once if it met
                # another writer, whatever the time-out.
                "transaction_mode": "IMMEDIATE",
                "timeout": time_limits.SQLITE_LOCK_SECONDS,
                # Orbit's own foreign keys have no constraint on any engine (docs/internals/decisions/transactions.md).
                "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; PRAGMA foreign_keys=OFF",
            },
        }
    if url.engine == "postgresql":
        return {**common, **_postgresql_settings(url)}
    return {**common, **_mysql_settings(url)}


def _mysql_settings(url: DatabaseUrl) -> dict[str, Any]:
    option = url.option
    return {
        "ENGINE": "tasks_app.databases.mysql",
        "NAME": url.name,
        "USER": url.user,
        "PASSWORD": url.password,
        "HOST": option.get("unix_socket", url.host),
        "PORT": "" if url.port is None else str(url.port),
        "OPTIONS": {
            "charset": "utf8mb4",
            "isolation_level": "read committed",
            "connect_timeout": CONNECT_SECONDS,
            "read_timeout": time_limits.RESPONSE_TIMEOUT_SECONDS,
            "write_timeout": time_limits.RESPONSE_TIMEOUT_SECONDS,
            "init_command": (
                f"SET time_zone = '+00:00', sql_mode = '{SQL_MODE}',"
                f" innodb_lock_wait_timeout = {time_limits.ROW_LOCK_SECONDS}, {time_limits.SESSION}"
            ),
            **{name: value for name, value in url.options if name in OPTION_FILE_OPTIONS},
            **_tls_options(url),
        },
    }


def _postgresql_settings(url: DatabaseUrl) -> dict[str, Any]:
    option = url.option
    has_several_hosts = "," in option.get("host", "")
    return {
        "ENGINE": "tasks_app.databases.postgresql",
        "NAME": url.name,
        "USER": url.user,
        "PASSWORD": url.password,
        "HOST": option.pop("host", url.host),
        "PORT": option.pop("port", "" if url.port is None else str(url.port)),
        "DISABLE_SERVER_SIDE_CURSORS": True,  # Such a cursor belongs to one session, which a pooler does not keep.
        "OPTIONS": {
            "fallback_application_name": "orbit",
            "connect_timeout": CONNECT_SECONDS,
            "read_timeout": time_limits.RESPONSE_TIMEOUT_SECONDS,
            # The kernel probes an idle connection, and drops it if the server stays silent.
            "keepalives_idle": time_limits.PEER_SILENCE_SECONDS // 2,
            "keepalives_interval": 1,
            "tcp_user_timeout": time_limits.PEER_SILENCE_SECONDS * 1000,
            # Of several hosts, libpq would otherwise take the first that answers, even if it is a standby.
            **({"target_session_attrs": "read-write"} if has_several_hosts else {}),
            **option,
        },
    }


def _tls_options(url: DatabaseUrl) -> dict[str, Any]:
    cipher = {"cipher": url.option["ssl_cipher"]} if "ssl_cipher" in url.option else {}
    if url.ssl_mode is None:
        return {"ssl": cipher} if cipher else {}
    files = {name.removeprefix("ssl_"): path for name, path in url.options if name in TLS_FILE_OPTIONS}
    names_authority = "ca" in files or "capath" in files
    if url.ssl_mode in VERIFYING_SSL_MODES and not names_authority:
        files |= _system_authorities()
    # PREFERRED should use TLS if the server offers it. If mysqlclient is built with MariaDB Connector/C, it uses no TLS
    # in that mode unless a file is given. That library's REQUIRED does what PREFERRED should: despite its name, it
    # falls back on clear text if the server has no TLS.
    mode = "REQUIRED" if url.ssl_mode == "PREFERRED" and _uses_mariadb_connector() else url.ssl_mode
    return {"ssl_mode": mode, **({"ssl": files | cipher} if files or cipher else {})}


def _system_authorities() -> dict[str, str]:
    """Returns the TLS option that names the system's trust store.

    Without one, libmysqlclient refuses to verify, and MariaDB Connector/C 3.4 sends the login to a server whose
    certificate it does not trust.
    """
    paths = ssl.get_default_verify_paths()
    return {"ca": paths.cafile} if paths.cafile else {"capath": paths.capath or paths.openssl_capath}


def _uses_mariadb_connector() -> bool:
    import MySQLdb  # noqa: PLC0415  (an optional dependency)

    return str(MySQLdb.get_client_info()).startswith("3.")  # MySQL's own library reports 5.x or later.
