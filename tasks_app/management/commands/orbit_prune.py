"""`manage.py orbit_prune [--dry-run]`: delete what is older than its retention, in small batches; stop at any time."""

import time
from collections.abc import Callable
from typing import Any

from django.core.management.base import CommandParser

from tasks_app.domain import retention
from tasks_app.domain.retention.rounds import Lease, Progress, stored_progress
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
        with arguments.as_command_errors():
            if options["dry_run"]:
                self._prune(stored_progress(), dry_run=True, after_batch=lambda: None)
                return
            # Taking the lease pauses retention on the servers, which would find the same rows. If a server wins a race
            # for the lease, the command prunes anyway, because two processes that delete at once do no harm.
            lease = Lease()
            progress = lease.take(from_others=True) or stored_progress()
            try:
                self._prune(progress, dry_run=False, after_batch=lambda: lease.renew_if_due(progress))
                lease.renew(progress)
            finally:
                lease.release()

    def _prune(self, progress: Progress, *, dry_run: bool, after_batch: Callable[[], object]) -> None:
        progress.begin_revisit()  # Starts over, so that the rows which earlier rounds had to keep are read again.
        for kind in retention.kinds():
            rows = 0
            for batch in retention.resume(kind, progress, dry_run=dry_run):
                rows += batch.rows
                after_batch()
                if not batch.is_last:
                    time.sleep(retention.pause_seconds(batch.seconds))
            verb = "would be deleted" if dry_run else "deleted"
            self.stdout.write(f"{kind.name}: {rows} {verb} (kept for {kind.days()} days)")
