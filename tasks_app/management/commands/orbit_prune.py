"""`manage.py orbit_prune [--dry-run]`: delete what is older than its retention, in small batches; stop at any time."""

import time
from typing import Any

from django.core.management.base import CommandParser

from tasks_app.domain.upkeep import retention
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand


class Command(ServerCommand):
    help = (
        "Delete finished tasks, events, receipts, firings and audit entries that are older than their "
        "retention period (ORBIT_RETAIN_…). Deletes in small batches with pauses, so it is safe to run while "
        "Orbit is in use. You can interrupt it and run it again."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--dry-run", action="store_true", help="only count what would be deleted")

    def handle(self, *args: Any, **options: Any) -> None:
        dry_run = options["dry_run"]
        with arguments.as_command_errors():
            for kind in retention.kinds():
                rows = 0
                for batch in retention.run(kind, dry_run=dry_run):
                    rows += batch.rows
                    if not batch.is_last:
                        time.sleep(retention.pause_seconds(batch.seconds))
                verb = "would be deleted" if dry_run else "deleted"
                self.stdout.write(f"{kind.name}: {rows} {verb} (kept for {kind.days()} days)")
