"""Derives Orbit's database from that of the project's outbox."""

from dataclasses import dataclass
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connections, router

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
    if engine == "django_tenants.postgresql_backend":  # This backend connects through another, which is checked.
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
