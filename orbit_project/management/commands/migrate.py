"""Django's `migrate`, safe to run from many nodes at once, and with time for large tables."""

from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.core.management.commands.migrate import Command as DjangoMigrate
from django.db import OperationalError, connections

from tasks_app.databases.assertions import require_sound
from tasks_app.databases.migration_lock import MigrationLockTimeout, migration_lock
from tasks_app.databases.time_limits import long_statements


class Command(DjangoMigrate):
    def execute(self, *args: Any, **options: Any) -> str | None:
        """The checks, which come first, ask the database too; and tables take its character set when they are made."""
        try:
            require_sound(connections[options["database"]])
        except (ImproperlyConfigured, OperationalError) as error:
            raise CommandError(f"the database cannot be used: {error}") from error
        return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> None:
        connection = connections[options["database"]]
        connection.close()  # the checks have opened it, with the time-outs of a node
        say_waiting = partial(self.stderr.write, "another process migrates this database; waiting for it")
        try:
            with long_statements(connection), migration_lock(connection, waiting=say_waiting):
                super().handle(*args, **options)
        except MigrationLockTimeout:
            raise CommandError("another process has been migrating this database for too long") from None
