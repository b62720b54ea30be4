"""`manage.py orbit_release_namespace APPLICATION/NAMESPACE`: lets a namespace accept another outbox.

A namespace belongs to the outbox of one Django project. Releasing it gives it to the next project that starts.
"""

from typing import Any

from django.core.management.base import CommandError, CommandParser

from tasks_app.domain import audit
from tasks_app.domain.tenants.projects import release_namespace
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand


class Command(ServerCommand):
    help = "Give a namespace and its tasks to the next Django project that starts `manage.py orbit` with its name."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", metavar="APPLICATION/NAMESPACE", help="the name that `manage.py orbit` printed")

    def handle(self, *args: Any, name: str, **options: Any) -> None:
        application, _, namespace = name.partition("/")
        actor = audit.command("orbit_release_namespace")
        with arguments.as_command_errors():
            if not name.isprintable() or not release_namespace(application, namespace, actor=actor):
                raise CommandError(f"APPLICATION/NAMESPACE must name an existing namespace, not {name!r}", returncode=2)
        self.stdout.write(f"the namespace {name} is released")
