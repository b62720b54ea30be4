"""`manage.py orbit_login_link --url URL`: prints a one-time link that logs a superuser in, in debug mode."""

from typing import Any

from django.core.management.base import CommandParser

from orbit_project.operators_site.logins import make_link
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand


class Command(ServerCommand):
    help = "Print a single-use login link that is valid for ten minutes. Works only on loopback in debug mode."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--url", required=True, help="base URL of the node, such as http://127.0.0.1:8080")

    def handle(self, *args: Any, **options: Any) -> None:
        with arguments.as_command_errors():
            self.stdout.write(make_link(options["url"]))
