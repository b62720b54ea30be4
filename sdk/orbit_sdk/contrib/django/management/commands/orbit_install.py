"""`manage.py orbit_install`: installs the server into the environment that `NODE["PYTHON"]` names."""

import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from orbit_sdk.contract.publication import is_published
from orbit_sdk.contract.stop_signals import exit_on_stop_signal
from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.django.server.derived import derived_database
from orbit_sdk.contrib.django.server.options import NodeOptions, node_options
from orbit_sdk.contrib.django.server.package_source import (
    NoServerSource,
    find_server_source,
    given_server_source,
    install_server,
    objection_to_python,
    server_extras,
)
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.errors import ConfigError


class Command(BaseCommand):
    help = 'Create or upgrade the virtual environment of NODE["PYTHON"], with the Orbit server and its database driver.'
    requires_system_checks: list[str] = []  # They would report the environment that this command repairs.

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "source", nargs="?", help="the server's wheel, checkout or git URL (default: where the SDK came from)"
        )
        parser.add_argument(
            "--extra", action="append", default=[], choices=("mysql", "otel", "postgresql"), help="also install this"
        )
        parser.add_argument("--backend", default="default", help="backend alias in TASKS")

    def handle(self, *args: Any, backend: str, source: str | None, extra: list[str], **options: Any) -> None:
        if sys.platform == "win32":
            raise CommandError("a node does not run on Windows; use WSL 2 or a container", returncode=2)
        try:
            with exit_on_stop_signal():
                self._install(backend, source, extra)
        except ConfigError as error:
            raise CommandError(str(error), returncode=2) from None
        except OSError as error:
            raise CommandError(f'cannot write the environment of NODE["PYTHON"]: {error}', returncode=2) from None

    def _install(self, alias: str, location: str | None, extras: list[str]) -> None:
        """Raises one ConfigError that lists every obstacle."""
        backend = orbit_backends().get(alias)
        if backend is None:
            raise ConfigError(f"--backend: TASKS has no OrbitBackend with the alias {alias!r}")
        node = node_options(backend.options)
        objections = list(_objections_to_node(alias, node))
        try:
            source = find_server_source() if location is None else given_server_source(location)
        except NoServerSource as reason:
            advice = "Give this command the server's wheel, a checkout or a git URL"
            if not is_published():
                advice += ". Orbit is not on a package index"
            objections.append(f"cannot find Orbit's server: {reason}. {advice}")
        # A missing NODE or PYTHON is already among the objections. Those tests only narrow the types.
        if objections or node is None or node.python is None:
            raise ConfigError(".\nAlso, ".join(objections))
        requirement = source.requirement(server_extras(node.database_url or derived_database().vendor, *extras))
        self.stdout.write(f"orbit: installing {requirement}")
        self.stdout.flush()
        install_server(node.python, requirement)
        self.stdout.write(f"orbit: {node.python} has version {VERSION} of the server; (re)start `manage.py orbit`")


def _objections_to_node(alias: str, node: NodeOptions | None) -> Iterator[str]:
    if node is None or node.python is None:
        yield (
            f'TASKS[{alias!r}] has no NODE["PYTHON"] in its OPTIONS. Set it to the Python to create, such as '
            '".orbit-server/bin/python". Without NODE, `manage.py orbit` installs a development server itself'
        )
    else:
        objection = objection_to_python(node.python)
        if objection:
            yield objection
    if node is not None and not node.is_embedded:
        yield f'TASKS[{alias!r}] runs no server: it has NODE["URL"] but no NODE["DATABASE_URL"]'
