"""`manage.py orbit_server COMMAND …`: runs a command of the Orbit server that `manage.py orbit` starts."""

from argparse import REMAINDER, ArgumentParser
from collections.abc import Sequence
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError

from orbit_sdk.contrib.django.management.base import DatabaseCommand
from orbit_sdk.contrib.django.server import connection
from orbit_sdk.contrib.django.server.derived import create_derived_database
from orbit_sdk.contrib.django.server.development import DevelopmentNode
from orbit_sdk.contrib.django.server.installed import require_platform, server_command, server_environment
from orbit_sdk.contrib.django.server.options import node_options, project_folder
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.running.system.execs import replace_process

_WRITE_CREDENTIALS = (["orbit_bootstrap"], ["orbit_credential"])
_SITE_SETTINGS = ("ORBIT_SITE_URL", "ORBIT_ALERT_", "ORBIT_SMTP_")  # prefixes; the last two require the first


class Command(DatabaseCommand):
    help = (
        'Run a command of the Orbit server, such as createsuperuser, on the database in OPTIONS["NODE"] or on that of '
        "the development server."
    )
    requires_system_checks: list[str] = []  # The server reports invalid settings itself.

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="backend alias in TASKS")
        parser.add_argument("server_arguments", nargs=REMAINDER, metavar="COMMAND ...", help="the server's command")

    def handle(self, *args: Any, backend: str, server_arguments: list[str], **options: Any) -> None:
        try:
            require_platform()
            server, environ = _server_command(backend, server_arguments)
        except ConfigError as error:
            raise CommandError(str(error), returncode=2) from None
        if server_arguments[:1] in _WRITE_CREDENTIALS:
            # These commands would write the site's URL into a credentials file. But that URL leads to the project,
            # which serves only the admin site and not the API.
            environ = {name: value for name, value in environ.items() if not name.startswith(_SITE_SETTINGS)}
        # The server replaces this process, so that it gets the terminal, the signals and the exit status.
        replace_process([*server, *server_arguments], environ=environ)


def _server_command(alias: str, arguments: list[str]) -> tuple[Sequence[str], dict[str, str]]:
    backend = orbit_backends().get(alias)
    if backend is None:
        raise ConfigError(f"--backend: TASKS has no OrbitBackend with the alias {alias!r}")
    node = node_options(backend.options)
    uses_other_server = (
        connection.is_configured(backend.options) and not connection.environment_names_development_node()
    )
    if node is None and settings.DEBUG and not uses_other_server:
        return DevelopmentNode(project_folder().name).server_command()
    if node is None or not node.is_embedded:
        raise ConfigError(f'TASKS[{alias!r}] has no NODE["DATABASE_URL"] in its OPTIONS')
    if node.is_derived and arguments[:1] == ["migrate"]:
        create_derived_database()
    return server_command(node), server_environment(node, node.port)
