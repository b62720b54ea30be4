"""The base class of the server's commands that run Django's system checks."""

from typing import Any

from django.core.management.base import BaseCommand


class ServerCommand(BaseCommand):
    def get_check_kwargs(self, options: Any) -> dict[Any, Any]:
        """Keeps the checks off the database, so that the command itself can report an unreachable one.

        Django 6.1 would connect to every database. `migrate` runs the checks that need a connection.
        """
        return {**super().get_check_kwargs(options), "databases": []}
