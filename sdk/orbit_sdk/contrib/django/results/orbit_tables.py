"""Opens the tables of a derived database for reading, on the project's own connection if that is safe.

Whatever transaction the project has open, a read must see exactly what is committed, must leave no lock that would
block a migration of Orbit, and must not break that transaction if it fails.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.django.server.derived import derived_database

Row = dict[str, Any]
_MYSQL_OPTIONS = {"isolation_level": "read committed", "charset": "utf8mb4"}  # also Django's defaults


@dataclass(frozen=True)
class OrbitTables:
    connection: BaseDatabaseWrapper
    prefix: str

    def rows(self, sql: str, *params: str) -> list[Row]:
        """Run a query in which `{orbit}` precedes each table's name."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql.format(orbit=self.prefix.replace("%", "%%")), params)
            names = [column[0] for column in cursor.description]
            return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]


def orbit_tables() -> AbstractContextManager[OrbitTables]:
    derived = derived_database()
    open_tables = {"postgresql": _postgresql, "mysql": _mysql, "sqlite": _sqlite}[derived.vendor]
    return open_tables(connections[derived.alias], derived.name)


@contextmanager
def _postgresql(project: BaseDatabaseWrapper, schema: str) -> Iterator[OrbitTables]:
    """Use the project's connection, unless its transaction reads from a snapshot, which may be out of date."""
    tables = OrbitTables(project, f"{schema}.")
    if project.get_autocommit():
        yield tables
    elif tables.rows("SHOW transaction_isolation") == [{"transaction_isolation": "read committed"}]:
        with transaction.atomic(using=project.alias):
            yield tables
            project.set_rollback(True)  # Rolling back to the savepoint releases the locks on the tables.
    else:
        # The second connection bypasses the pool, whose connections may all belong to requests that want a second one.
        with _second_connection(project, OPTIONS={**project.settings_dict["OPTIONS"], "pool": False}) as connection:
            yield OrbitTables(connection, tables.prefix)


@contextmanager
def _mysql(project: BaseDatabaseWrapper, database: str) -> Iterator[OrbitTables]:
    project_options = project.settings_dict["OPTIONS"]
    options = project_options | _MYSQL_OPTIONS
    has_needed_options = all(project_options.get(name, value) == value for name, value in _MYSQL_OPTIONS.items())
    # A transaction would keep metadata locks on Orbit's tables until it ends, which would block a migration.
    can_share = project.get_autocommit() and has_needed_options
    with nullcontext(project) if can_share else _second_connection(project, OPTIONS=options) as connection:
        yield OrbitTables(connection, f"{project.ops.quote_name(database)}.")


@contextmanager
def _sqlite(project: BaseDatabaseWrapper, path: str) -> Iterator[OrbitTables]:
    uri = f"{Path(path).as_uri()}?mode=ro"  # This mode does not create a missing file.
    with _second_connection(project, NAME=uri, OPTIONS={}) as connection:
        yield OrbitTables(connection, "")


def _second_connection(project: BaseDatabaseWrapper, **changes: object) -> closing[BaseDatabaseWrapper]:
    return closing(type(project)({**project.settings_dict, "AUTOCOMMIT": True, **changes}, project.alias))
