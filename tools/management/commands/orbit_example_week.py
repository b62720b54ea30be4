"""`manage.py orbit_example_week --tasks N`: fills an empty database with a week of sample data for ten tenants."""

import time
from typing import Any, Final

from django.core.management.base import CommandError, CommandParser

from tasks_app.instants import parse_rfc3339
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand
from tools.example_week.writing import write_week

TASKS_MIN: Final = 1000  # with fewer, some queues would be empty
TASKS_MAX: Final = 10_000_000
REPORT_EVERY: Final = 50_000


class Command(ServerCommand):
    help = (
        "Fill an empty database with sample data for ten tenants: tasks in every state, dead letters, unknown "
        "outcomes, a starving priority, a full queue, a paused one, plans, silent nodes. The data covers one week. "
        "The same --seed and --until produce the same tasks. Fails if the database is not empty."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--tasks", type=int, default=20_000, help=f"{TASKS_MIN} to {TASKS_MAX} (default 20000)")
        parser.add_argument("--seed", type=int, default=1, help="random seed (default 1)")
        parser.add_argument("--until", help="end of the week, RFC 3339 (default: now)")

    def handle(self, *args: Any, **options: Any) -> None:
        if not TASKS_MIN <= options["tasks"] <= TASKS_MAX:
            raise CommandError(f"--tasks must be {TASKS_MIN} to {TASKS_MAX}, found {options['tasks']}")
        try:
            ends_at = None if options["until"] is None else parse_rfc3339(options["until"])
        except ValueError as error:
            raise CommandError(f"--until {error}, found {options['until']!r}") from None
        began = time.monotonic()
        with arguments.as_command_errors():
            write_week(options["tasks"], seed=options["seed"], ends_at=ends_at, on_progress=self._report)
        self.stdout.write(f"{options['tasks']} tasks in {time.monotonic() - began:.0f} s")

    def _report(self, written: int) -> None:
        if written % REPORT_EVERY == 0:
            self.stdout.write(f"{written} tasks")
            self.stdout.flush()
