"""`manage.py orbit_confirm_database ID`: lets the project use an Orbit database that `manage.py orbit` has refused."""

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from orbit_sdk.contrib.django.destinations import orbit_backends
from orbit_sdk.contrib.django.server.identity import confirm_database
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.errors import ConfigError


class Command(BaseCommand):
    help = (
        "Use the Orbit database that `manage.py orbit` has refused. Tasks in the previous database are not moved, "
        "and copies of `manage.py orbit` that still use it stop."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="backend alias in TASKS")
        parser.add_argument("database_id", metavar="ID", help="the id that `manage.py orbit` printed")

    def handle(self, *args: Any, backend: str, database_id: str, **options: Any) -> None:
        try:
            namespace = _namespace_of(backend)
            confirm_database(namespace, database_id)
        except ConfigError as error:
            raise CommandError(str(error), returncode=2) from None
        self.stdout.write(f"orbit: {namespace} uses the Orbit database {database_id}")


def _namespace_of(alias: str) -> str:
    backend = orbit_backends().get(alias)
    node = None if backend is None else node_options(backend.options)
    if node is None:
        raise ConfigError(f"--backend: TASKS has no OrbitBackend with the alias {alias!r} and the option NODE")
    return node.name
