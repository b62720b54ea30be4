"""The base classes of the commands that use the project's database."""

from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import InterfaceError, OperationalError

from orbit_sdk.contract.driver_errors import database_errors_in_one_line
from orbit_sdk.worker.internals.django import is_from_command_line


class DatabaseCommand(BaseCommand):
    """A command that reports a database outage in one line, without a traceback."""

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Run the command. After `call_command()`, the calling program gets the database's own exception."""
        if not is_from_command_line(self):
            return super().execute(*args, **options)
        with database_errors_in_one_line(CommandError, OperationalError, InterfaceError):
            return super().execute(*args, **options)


class ServiceCommand(DatabaseCommand):
    """A command that runs a worker or a relay."""

    def get_check_kwargs(self, options: dict[str, Any]) -> dict[Any, Any]:
        """Run the system checks without databases.

        Django 6.1's checks would connect to every database, and one that is down would prevent the start.
        """
        return {**super().get_check_kwargs(options), "databases": []}
