"""Deletes the completion records of tasks that can no longer run or be replayed.

A record lacks its task's ID, so Orbit is asked whether it has any task of the same queue and handler that is older than
the record. If not, Orbit has deleted the task and all its replays. A restore cannot make the task run again, because
every backup from within the retention period shows it as ended.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial

from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.models import QuerySet
from django.utils import timezone

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.models import CompletionRecord, OutboxEntry
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease, job_name
from orbit_sdk.contrib.django.worker.atomic.databases import has_records
from orbit_sdk.contrib.django.worker.polling import in_turn, poll
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.errors import NotFound, PermissionDenied

CHECK_SECONDS = 600.0
LEASE_SECONDS = 1.5 * CHECK_SECONDS
REVISIT_SECONDS = 12 * 3600  # the pause after a check that had to keep old records, because each check reads them all
BATCH_SIZE = 500
# After a restore, Orbit lacks the latest tasks until they are submitted again, so young records would look obsolete.
AGE_MIN = timedelta(days=90)
CLOCK_MARGIN = timedelta(days=1)  # for a difference between the project's clock and Orbit's


class RecordPruner:
    def __init__(self, client: OrbitClient) -> None:
        self._client = client
        self._revisit_at = 0.0

    def run(self, stopping: threading.Event) -> None:
        if stopping.wait(CHECK_SECONDS):
            return
        with closing(SharedJobLease(self._lease_name, term_seconds=LEASE_SECONDS)) as lease:
            check = partial(self.check, stopping)

            def check_if_holding_lease() -> float:
                return in_turn(lease, check, standby_seconds=CHECK_SECONDS)

            poll(stopping, check_if_holding_lease, "delete old completion records")

    def check(self, stopping: threading.Event) -> float:
        """Delete the obsolete records, except during a pause, and return the seconds until the next check."""
        if time.monotonic() >= self._revisit_at:
            for _ in self.delete_batches():
                if stopping.is_set():
                    break
        return CHECK_SECONDS

    def _lease_name(self) -> str:
        return job_name("pruning", self._client.credentials, _written_databases())

    def delete_batches(self) -> Iterator[int]:
        """Delete the obsolete records, and yield the number in each batch."""
        for alias in filter(has_records, _written_databases()):
            old_records = CompletionRecord.objects.using(alias).filter(used_at__lt=timezone.now() - AGE_MIN)
            for queue_id, handler in old_records.values_list("queue_id", "handler").distinct():
                yield from self._delete(old_records.filter(queue_id=queue_id, handler=handler), queue_id, handler)

    def _delete(self, old: QuerySet[CompletionRecord], queue_id: str, handler: str) -> Iterator[int]:
        """Delete the records in batches, oldest first, until one may still belong to a task in Orbit."""
        while True:
            batch = dict(old.order_by("used_at").values_list("key", "used_at")[:BATCH_SIZE])
            if not batch:
                return
            if self._may_have_task(queue_id, handler, before=max(batch.values()) + CLOCK_MARGIN):
                self._revisit_at = time.monotonic() + REVISIT_SECONDS
                return
            yield old.filter(key__in=list(batch)).delete()[0]

    def _may_have_task(self, queue_id: str, handler: str, *, before: datetime) -> bool:
        tasks = self._client.list_tasks(queue=queue_id, handler=handler, created_to=before.astimezone(UTC), page_size=1)
        try:
            return next(tasks, None) is not None
        except NotFound, PermissionDenied:  # Leave the records to a worker whose credential can read that queue.
            return True


def _written_databases() -> list[str]:
    """Return the aliases that atomic work is known to use. Others may be replicas, or unreachable for a worker."""
    aliases: set[object] = {router.db_for_write(OutboxEntry)}
    # If the table is migrated in the default database, that is no replica, and an atomic step may write to it.
    if router.allow_migrate_model(DEFAULT_DB_ALIAS, CompletionRecord):
        aliases.add(DEFAULT_DB_ALIAS)
    for project in map(ProjectTasks, orbit_backends()):
        # `atomic` can be a database's alias. Its other values drop out below.
        aliases.update(options_of(task, project.backend).atomic for task in project.tasks.values())
        aliases.update(task.options.atomic for app in project.apps for task in app.tasks.values())
        aliases.update(options.atomic for library in project.libraries for options in library.options)
    # An alias without a NAME is not configured, as in `DATABASES = {"default": {}}`.
    return [alias for alias in connections if alias in aliases and connections.settings[alias]["NAME"]]
