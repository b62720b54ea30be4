"""Django's `migrate`, made safe to run from many nodes at once and with timeouts that allow for large tables."""

import time
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.core.management.commands.migrate import Command as DjangoMigrate
from django.db import OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration
from django.db.models.signals import pre_migrate

from tasks_app.databases.assertions import require_supported_database
from tasks_app.databases.backend import backend_of
from tasks_app.databases.error_codes import ROLLED_BACK_CODES
from tasks_app.databases.migration_lock import MigrationLockTimeout, lock_tries
from tasks_app.databases.migration_records import record_atomically
from tasks_app.databases.migration_rendering import limit_rendering
from tasks_app.databases.mysql.storage_engines import convert_to_innodb, tables_without_innodb
from tasks_app.databases.transactions import error_code
from tasks_app.shared.migration_waits import WaitReporter

RETRY_PAUSE_SECONDS: Final = 3.0  # lets the queries run that waited behind a schema change


class Command(DjangoMigrate):
    def execute(self, *args: Any, **options: Any) -> str | None:
        """Checks the database first, because Django's system checks use it and new tables inherit its character set."""
        try:
            require_supported_database(connections[options["database"]], before_migration=True)
        except (ImproperlyConfigured, OperationalError) as error:
            raise CommandError(f"the database cannot be used: {error}") from error
        return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> None:
        connection = connections[options["database"]]
        connection.close()  # the system checks opened it with a node's timeouts
        print_waiting = partial(
            self.stderr.write, "another process is migrating this database; waiting for it to finish"
        )
        # Taking the lock creates its table or file. Django applies `--prune` even with `--plan` or `--check`.
        is_read_only = (options["plan"] or options["check_unapplied"]) and not options["prune"]
        lock = nullcontext() if is_read_only else backend_of(connection).upkeep.migration_lock(print_waiting)
        pre_migrate.connect(prepare_plan, sender=apps.get_app_config("tasks_app"))  # Every app sends the same plan.
        reporting_waits = connection.execute_wrapper(WaitReporter(self.stderr.write))
        try:
            with backend_of(connection).long_statements(), lock, reporting_waits:
                self._convert_tables(connection, options)
                self._migrate(connection, options)
        except MigrationLockTimeout:
            raise CommandError("timed out waiting for another process to finish migrating this database") from None
        for warning in backend_of(connection).upkeep.warnings():
            self.stderr.write(f"warning: {warning}")

    def _migrate(self, connection: BaseDatabaseWrapper, options: dict[str, Any]) -> None:
        """Retries a migration that was rolled back because it could not lock a table."""
        print_waiting = partial(self.stderr.write, "a table is in use by a long transaction; retrying until it is free")
        try:
            for _ in lock_tries(print_waiting):
                try:
                    super().handle(**options)
                    return
                except OperationalError as error:
                    if not (connection.features.can_rollback_ddl and error_code(error) in ROLLED_BACK_CODES):
                        raise
                time.sleep(RETRY_PAUSE_SECONDS)
        except MigrationLockTimeout:
            raise CommandError("timed out waiting for a table; end the transaction that uses it") from None

    def _convert_tables(self, connection: BaseDatabaseWrapper, options: dict[str, Any]) -> None:
        tables = tables_without_innodb(connection)
        if tables and options["check_unapplied"]:
            raise CommandError(f"these tables must be converted to InnoDB: {', '.join(tables)}")
        for table in tables:
            if options["plan"] or options["fake"]:
                self.stdout.write(f"{table} must be converted to InnoDB")
                continue
            if options["verbosity"] >= 1:
                self.stdout.write(f"Converting {table} to InnoDB")
            convert_to_innodb(connection, table)


def prepare_plan(plan: Sequence[tuple[Migration, bool]], using: str, **kwargs: object) -> None:
    limit_rendering(plan)  # This comes first, or it would render all models for the operation added below.
    if connections[using].features.can_rollback_ddl:
        record_atomically(plan)
