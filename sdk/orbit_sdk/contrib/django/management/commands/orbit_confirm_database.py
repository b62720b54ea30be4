"""`manage.py orbit_confirm_database ID`: lets the project use a database that `manage.py orbit` has refused.

That command refuses a project database that looks like a copy of another, and an Orbit database that is not the one
which the project has used so far. It prints the ID with which an operator confirms the change.
"""

from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError

from orbit_sdk.contrib.django.management.base import DatabaseCommand
from orbit_sdk.contrib.django.server.connection import uses_development_node
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.guards import DevelopmentGuard
from orbit_sdk.contrib.django.server.identity import confirm_database
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.errors import ConfigError


class Command(DatabaseCommand):
    help = (
        "Use the database that `manage.py orbit` or a relay has refused. The tasks in a copied database then run. "
        "Tasks in a different Orbit database are not moved, and commands that still use that one stop."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="backend alias in TASKS")
        parser.add_argument("--database", help="alias in DATABASES that holds the outbox (default: from the routers)")
        parser.add_argument("database_id", metavar="ID", help="the id that `manage.py orbit` printed")

    def handle(self, *args: Any, backend: str, database: str | None, database_id: str, **options: Any) -> None:
        if database is not None and database not in settings.DATABASES:
            raise CommandError(f"--database: DATABASES has no alias {database!r}", returncode=2)
        try:
            guard = DevelopmentGuard(database) if _uses_development_server() else ProjectGuard(database)
            confirm_database(_namespace_of(backend), database_id, guard)
        except ConfigError as error:
            raise CommandError(str(error), returncode=2) from None
        self.stdout.write(f"orbit: the database {database_id} is confirmed")


def _uses_development_server() -> bool:
    options = [backend.options for backend in orbit_backends().values()] or [{}]
    return any(map(uses_development_node, options))


def _namespace_of(alias: str) -> str | None:
    """Return the namespace of the backend's NODE. Without NODE, there is only the project's database to confirm."""
    backend = orbit_backends().get(alias)
    if backend is None and alias != "default":
        raise ConfigError(f"--backend: TASKS has no OrbitBackend with the alias {alias!r}")
    node = None if backend is None else node_options(backend.options)
    return None if node is None else node.name
