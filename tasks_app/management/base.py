"""The base class of the server's commands that use its database."""

from typing import Any

from django.core.management.base import BaseCommand

from tasks_app.runtime.newer_schema import schema_guard


class ServerCommand(BaseCommand):
    def run_from_argv(self, argv: list[str]) -> None:
        """Guards the whole process, which `call_command()` must not do."""
        schema_guard.install()
        super().run_from_argv(argv)

    def get_check_kwargs(self, options: Any) -> dict[Any, Any]:
        """Keeps the checks off the database, so that the command itself can report an unreachable one.

        Django 6.1 would connect to every database. `migrate` runs the checks that need a connection.
        """
        return {**super().get_check_kwargs(options), "databases": []}
