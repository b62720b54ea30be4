"""Decides when a server opens, folds and closes count parts, which spare servers from waiting for one queue's row.

A server opens a part soon after it has changed the counts of a queue without limits, if other servers are running.
Every few seconds, the first server to find that a queue is due folds all its parts.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import Final

from django.db import Error
from django.db.models import Exists, OuterRef, Q

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import reading, run_idempotent_transaction
from tasks_app.domain.limits import count_parts
from tasks_app.models import CountPart, Queue
from tasks_app.observability import telemetry
from tasks_app.runtime.failure_backoff import is_lock_error, short_lock_timeout

STEP_SECONDS: Final = 1.0
FOLD_SECONDS: Final = 5
IDLE_CHECK_SECONDS: Final = 15.0  # for the parts of other servers
QUEUES_PER_TRANSACTION: Final = 50


class PartUpkeep:
    def __init__(self, incarnation: str) -> None:
        count_parts.this_process.incarnation = incarnation
        self._check_every_step_until = 0.0
        self._next_idle_check_at = 0.0

    def step(self) -> None:
        changed_queues = count_parts.this_process.take_written()
        without_part = [queue_id for queue_id in changed_queues if queue_id not in count_parts.this_process.parts]
        self._fold_if_worth_checking(has_written_parts=len(without_part) < len(changed_queues))
        if without_part:
            self._open_parts(without_part)

    def _fold_if_worth_checking(self, *, has_written_parts: bool) -> None:
        now = time.monotonic()
        if has_written_parts:
            self._check_every_step_until = now + 2 * FOLD_SECONDS  # long enough for this write's fold to become due
        if now < self._check_every_step_until or now >= self._next_idle_check_at:
            self.fold_due()
            self._next_idle_check_at = now + IDLE_CHECK_SECONDS

    def _open_parts(self, queue_ids: list[str]) -> None:
        with reading() as tx:
            eligible = count_parts.eligible_queues(tx).filter(pk__in=queue_ids)
        self._in_batches(count_parts.open_own_parts, eligible.values_list("application_id", "pk"))

    def fold_due(self) -> None:
        with reading() as tx:
            queue_rows = tx.rows(*self._queues_with_parts)
        to_close, to_fold = [], []
        for application_id, queue_id, is_abandoned, is_due in queue_rows:
            if is_abandoned:
                to_close.append((application_id, queue_id))
            elif is_due:
                to_fold.append((application_id, queue_id))
        self._in_batches(count_parts.close, to_close)
        self._in_batches(count_parts.fold, to_fold)

    @cached_property
    def _queues_with_parts(self) -> Query:
        """It is cached, because building the query costs more than running it."""
        with reading() as tx:
            has_changes = Exists(CountPart.objects.filter(queue=OuterRef("pk")).exclude(unfinished=0, running=0))
            is_due = Q(has_changes, parts_folded_at__lte=count_parts.seconds_ago(tx, FOLD_SECONDS))
            queues = Queue.objects.exclude(parts_folded_at=None)
            queues = queues.annotate(is_abandoned=count_parts.has_abandoned_part(tx), is_due=is_due)
        return queues.values_list("application_id", "pk", "is_abandoned", "is_due").query.sql_with_params()

    def _in_batches(self, change: Callable[..., None], queues: Iterable[tuple[str, str]]) -> None:
        """Gives each transaction one application's queues, so that a tenant's lock does not hold up the others."""
        by_application: dict[str, list[str]] = defaultdict(list)
        for application_id, queue_id in queues:
            by_application[application_id].append(queue_id)
        for queue_ids in by_application.values():
            try:
                for start in range(0, len(queue_ids), QUEUES_PER_TRANSACTION):
                    batch = queue_ids[start : start + QUEUES_PER_TRANSACTION]
                    with short_lock_timeout():
                        run_idempotent_transaction(partial(change, queue_ids=batch))
            except Error as error:
                if not is_lock_error(error):
                    raise
                telemetry.database_failed("parts of counts", error)  # A later step finds these queues again.
