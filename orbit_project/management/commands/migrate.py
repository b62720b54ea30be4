"""Django's `migrate`, made safe to run from many nodes at once and with timeouts that allow for large tables.

A migration can also fail to lock its table, because running servers use it. The command then releases the migration
lock, pauses, and tries again with the migrations that are left.

A migration with `needs_stopped_servers = True` makes the command refuse to begin while a server is running.
Earlier releases then refuse the database, in this command too (`tasks_app.contract.barriers`).
"""

import signal
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.core.management.commands.migrate import Command as DjangoMigrate
from django.db import DEFAULT_DB_ALIAS, OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import Migration, RunSQL
from django.db.models.signals import pre_migrate

from tasks_app.contract.barriers import record_barriers
from tasks_app.contract.schema_changes import WaitReporter
from tasks_app.databases.backend import backend_of
from tasks_app.databases.error_codes import ROLLED_BACK_CODES
from tasks_app.databases.migrating import OWN_APPS, MigrationLockTimeout, limit_rendering, record_atomically
from tasks_app.databases.mysql.upkeep import convert_to_innodb, tables_without_innodb
from tasks_app.databases.transactions import error_code
from tasks_app.databases.upkeep import require_supported_database
from tasks_app.domain.upkeep.live_servers import live_servers
from tasks_app.runtime.first_start import count_missing_migrations
from tasks_app.runtime.newer_schema import SchemaGuard


class _NothingToMigrate(Exception):
    """Another process has the migration lock, but this release has nothing to migrate, so it need not wait."""


class Command(DjangoMigrate):
    def run_from_argv(self, argv: list[str]) -> None:
        """Lets Ctrl-C end the process at once on MariaDB and MySQL, whose driver would first finish its statement."""
        is_interruptible = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        # Of the supported databases, only MariaDB and MySQL cannot roll back schema changes.
        if is_interruptible and not connections[DEFAULT_DB_ALIAS].features.can_rollback_ddl:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Checks the database first, because Django's system checks use it and new tables inherit its character set."""
        try:
            require_supported_database(connections[options["database"]], before_migration=True)
            SchemaGuard().require_compatible()
        except (ImproperlyConfigured, OperationalError) as error:
            raise CommandError(f"the database cannot be used: {error}") from error
        return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> None:
        connection = connections[options["database"]]
        connection.close()  # the system checks opened it with a node's timeouts
        waits = WaitReporter(self.stderr.write)
        check_servers = partial(_require_stopped_servers, waits)
        for receiver in (check_servers, prepare_plan):
            pre_migrate.connect(receiver, sender=apps.get_app_config("tasks_app"))  # Every app sends the same plan.
        try:
            with backend_of(connection).long_statements(), connection.execute_wrapper(waits):
                self._migrate_when_tables_are_free(connection, waits, options)
        except MigrationLockTimeout:
            raise CommandError("timed out waiting for another process to finish migrating this database") from None
        except _NothingToMigrate:
            if options["verbosity"] >= 1:
                self.stdout.write("No migrations to apply.")
        for warning in backend_of(connection).upkeep.warnings():
            self.stderr.write(f"warning: {warning}")

    def _migrate_when_tables_are_free(
        self, connection: BaseDatabaseWrapper, waits: WaitReporter, options: dict[str, Any]
    ) -> None:
        """Releases the migration lock between tries, because the wait for a table has no limit."""
        self._chosen_verbosity = options["verbosity"]
        while not self._try_to_migrate(connection, waits, options):
            options = {**options, "verbosity": 0}  # Otherwise each try would repeat Django's headings.
            waits.say("a table is in use by a long transaction; retrying until it is free")
            self.before_pause()
            waits.pause(connection)

    def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
        if action in ("apply_success", "unapply_success"):  # A retry is silent only until it makes progress.
            self.verbosity = self._chosen_verbosity
        super().migration_progress_callback(action, migration, fake)

    def before_pause(self) -> None:
        """A hook for subclasses, called when a migration could not lock its table and will be tried again."""

    def _try_to_migrate(self, connection: BaseDatabaseWrapper, waits: WaitReporter, options: dict[str, Any]) -> bool:
        """Returns False if a migration could not lock its table, so that it must be tried again."""
        # A read-only run takes no lock, because that would create the lock's table or file. A run with `--prune` is not
        # read-only: Django applies that option even with `--plan` or `--check`.
        is_read_only = (options["plan"] or options["check_unapplied"]) and not options["prune"]
        on_busy = partial(self._wait_only_if_needed, connection, waits, options)
        with nullcontext() if is_read_only else backend_of(connection).upkeep.migration_lock(on_busy):
            try:
                self._convert_tables(connection, options)
                super().handle(**options)
            except OperationalError as error:
                if error_code(error) not in ROLLED_BACK_CODES:
                    raise
                return False
        return True

    def _wait_only_if_needed(
        self, connection: BaseDatabaseWrapper, waits: WaitReporter, options: dict[str, Any]
    ) -> None:
        """Called while another process has the migration lock. Raises _NothingToMigrate if there is no need to wait.

        That process may be of a later release, whose migration takes hours.
        """
        # With an app label, the user may be asking to reverse migrations, which is work even if none is missing.
        may_have_work = options["app_label"] or count_missing_migrations() or tables_without_innodb(connection)
        if not may_have_work:
            raise _NothingToMigrate
        waits.say("another process is migrating this database; waiting for it to finish")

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


def _require_stopped_servers(waits: WaitReporter, plan: Sequence[tuple[Migration, bool]], **kwargs: object) -> None:
    pending = [migration for migration, is_backwards in plan if not is_backwards]
    if not any(getattr(migration, "needs_stopped_servers", False) for migration in pending):
        return
    if servers := live_servers(waits.say):
        raise CommandError(
            f"this upgrade needs every Orbit server stopped, but these are running: {', '.join(servers)}. "
            "Stop them, or the `manage.py orbit` or `celery worker` that runs them, and try again."
        )


def prepare_plan(plan: Sequence[tuple[Migration, bool]], using: str, **kwargs: object) -> None:
    """Receives `pre_migrate`. Makes the migrations rebuild fewer model classes, and commit together with Django's
    record of them. Barriers also record that they are barriers.
    """
    record_barriers(plan, OWN_APPS, RunSQL)
    # `record_atomically` must come second, or all model classes would be rebuilt for the operation that it adds.
    limit_rendering(plan)
    if connections[using].features.can_rollback_ddl:
        record_atomically(plan)
