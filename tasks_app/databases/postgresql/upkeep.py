"""Checks and maintains a PostgreSQL database."""

from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from typing import Final

from django.core.management.base import CommandError
from django.db import ProgrammingError

from tasks_app.databases.assertions import first_row
from tasks_app.databases.backend import Size, Upkeep
from tasks_app.databases.postgresql import checks, snapshots, statistics
from tasks_app.databases.postgresql.errors import NO_SUCH_TABLE, PERMISSION_DENIED, sqlstate
from tasks_app.databases.postgresql.migration_lock import migration_lock
from tasks_app.databases.postgresql.session import SCHEMA

# Selects the total bytes, and the outbox's part of them. The outbox is in one of the Django project's schemas, but
# reading its size needs no privilege.
_SIZE: Final = """
    SELECT SUM(pg_total_relation_size(oid))::bigint,
        (SUM(pg_total_relation_size(oid)) FILTER (WHERE relname ~ '^orbit_outbox_'))::bigint
    FROM pg_class WHERE relkind = 'r' AND (relnamespace = current_schema()::regnamespace OR relname ~ '^orbit_outbox_')
"""


class PostgreSQLUpkeep(Upkeep):
    def faults(self, *, before_migration: bool) -> list[str]:
        return checks.faults(self.connection)

    def warnings(self) -> list[str]:
        return checks.warnings(self.connection)

    def summary(self) -> str:
        sql = f"SELECT current_setting('server_version'), {checks.IS_DURABLE}"
        version, durable = first_row(self.connection, sql)
        return f"PostgreSQL {version}, schema {SCHEMA}, READ COMMITTED, UTF8, {'durable' if durable else 'fsync off'}"

    def probe(self, run: Callable[[str], object]) -> None:
        """The UPDATE matches no row, but the server refuses it whenever it would refuse a new task."""
        try:
            run("UPDATE orbit_application SET running = running WHERE application_id = ''")
        except ProgrammingError as error:
            if sqlstate(error) != NO_SUCH_TABLE:
                raise

    @contextmanager
    def migration_lock(self, waiting: Callable[[], None]) -> Iterator[None]:
        with migration_lock(self.connection, waiting):
            # IF NOT EXISTS would need the privilege even if the schema exists.
            if first_row(self.connection, f"SELECT to_regnamespace('{SCHEMA}') IS NULL")[0]:
                with self.connection.cursor() as cursor:
                    cursor.execute(f"CREATE SCHEMA {SCHEMA}")
            try:
                yield
            except ProgrammingError as error:
                if sqlstate(error) != PERMISSION_DENIED:
                    raise
                self.connection.close()  # Django leaves a migration's transaction open if a deferred statement fails.
                with closing(self.connection.copy()) as other:
                    grants = checks.migration_grants(other)
                raise CommandError(
                    f"{str(error).splitlines()[0]}. Migrate as the owner of the tables, or have an administrator hand"
                    f" them over. Run: {grants}"
                ) from error

    def refresh_statistics(self, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
        statistics.analyze_doubled(self.connection)

    def old_snapshots(self, before_us: int) -> dict[str, int]:
        return snapshots.held_since(self.connection, before_us)

    def size(self) -> Size:
        return Size(*first_row(self.connection, _SIZE))
