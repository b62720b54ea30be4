"""`manage.py orbit_confirm_copy ID`: lets nodes work on a copy of Orbit's database.

A server refuses to work on a database that it recognizes as a copy, because it would run the original's tasks again.
"""

from typing import Any

from django.core.management.base import CommandError, CommandParser

from tasks_app.domain.upkeep.copies import UNFINISHED_RECOVERY, CopyGuard, is_recovering
from tasks_app.ids import is_id
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand


class Command(ServerCommand):
    help = "Let nodes run the tasks, schedules and webhooks in a copied or restored database. Use the nodes' settings."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("database_id", metavar="ID", help="the id that a node logged")

    def handle(self, *args: Any, database_id: str, **options: Any) -> None:
        with arguments.as_command_errors():
            if not is_id(database_id) or not CopyGuard().confirm(database_id):
                raise CommandError(f"ID must be the one that a node logged, not {database_id!r}", returncode=2)
            remaining = f", but {UNFINISHED_RECOVERY}" if is_recovering() else ""  # Servers wait for a recovery too.
        self.stdout.write(f"the database {database_id} is confirmed{remaining}")
