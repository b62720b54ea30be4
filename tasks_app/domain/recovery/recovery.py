"""Runs a recovery. While it is unfinished, servers start no transaction.

Each step skips what it has already done, so an interrupted recovery can be continued. The queues stay paused until
`resume`, so that an operator can first repeat the cancellations and other changes that the restore has undone.
"""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from django.db.models import QuerySet

from tasks_app import ids
from tasks_app.contract.fingerprints import CHECK_SECONDS
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain import audit
from tasks_app.domain.recovery import kept_tasks, lost_tasks
from tasks_app.domain.recovery.lost_tasks import Entry
from tasks_app.domain.recovery.period import ACTOR, Fate, LostPeriod
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.domain.upkeep.copies import CopyGuard, create_identity
from tasks_app.errors import FailedPrecondition
from tasks_app.instants import format_rfc3339, from_datetime, to_datetime
from tasks_app.models import Attempt, BulkOperation, EventHead, Queue
from tasks_app.models.nodes import DatabaseIdentity

PAUSE_REASON: Final = "Restored from a backup. Resume with orbit_recover --resume."


@dataclass
class Report:
    """What a recovery has done. Each counter has the number of tasks by their fate."""

    kept: Counter[Fate] = field(default_factory=Counter)  # tasks in the backup
    scheduled: Counter[Fate] = field(default_factory=Counter)  # runs due in the lost period
    lost: Counter[Fate] = field(default_factory=Counter)  # tasks that only an outbox has
    failures: list[str] = field(default_factory=list)
    bulk_operations: int = 0  # those that were running in the backup, which the recovery stops
    continues: int | None = None  # the time of the finished recovery to which this run only adds outbox entries


def recover(
    lost: Sequence[Entry], *, stopped_at: int | None = None, again: bool = False, dry_run: bool = False
) -> Report:
    """Starts a recovery, continues an interrupted one, or adds outbox entries to the one that has just finished.

    `lost` are the entries of which Orbit has no record. `stopped_at` ends the lost period before the start of the
    recovery. `again` starts a new recovery even if no new restore is evident.
    """
    identity = DatabaseIdentity.objects.first() or DatabaseIdentity()
    if identity.recovering_since is not None:
        started_at = from_datetime(identity.recovering_since)
    elif identity.recovered_at is None or again or _is_restored_since(from_datetime(identity.recovered_at), lost):
        started_at = database_now_us()
    else:
        return _add_entries(_period(from_datetime(identity.recovered_at), stopped_at), lost, dry_run=dry_run)

    period = _period(started_at, stopped_at)
    running_operations = BulkOperation.objects.filter(BulkOperation.IS_RUNNING)
    report = Report(bulk_operations=running_operations.count())
    if not dry_run:
        run_idempotent_transaction(lambda tx: _begin(period))
        _pause_queues()
        time.sleep(CHECK_SECONDS)  # A server that was left running notices the recovery within this time.
        run_idempotent_transaction(lambda tx: running_operations.update(run_at=None))
    report.kept = kept_tasks.recover(period, dry_run=dry_run)
    report.scheduled, schedule_failures = lost_tasks.recover_scheduled_runs(period, dry_run=dry_run)
    report.lost, entry_failures = lost_tasks.recover(period, lost, dry_run=dry_run)
    report.failures = schedule_failures + entry_failures
    if not dry_run:
        _pause_queues()  # Recovering the lost tasks may have created queues.
        # Servers refuse a database that was restored elsewhere as a *copy*. This records that it is now the original.
        CopyGuard().confirm(DatabaseIdentity.objects.get().database_id)
        run_idempotent_transaction(lambda tx: _finish(tx, period))
    return report


def resume() -> int:
    """Resumes the queues that the recovery has paused, and returns their number."""
    if DatabaseIdentity.objects.filter(recovering_since__isnull=False).exists():
        raise FailedPrecondition("the recovery is unfinished; run orbit_recover without --resume first")
    paused_queues = list(queues_paused_by_recovery())
    # A database that still looks like a copy has not been recovered since its restore.
    if not paused_queues or CopyGuard().is_copy():
        raise FailedPrecondition(
            "there is no recovery to resume. If you have restored a backup and not yet recovered it, "
            "do not start Orbit: run orbit_recover without --resume first"
        )
    for queue in paused_queues:
        queues.resume(operator_of(queue.namespace_id), queue.queue_id, actor=ACTOR)
    return len(paused_queues)


def queues_paused_by_recovery() -> QuerySet[Queue]:
    return Queue.objects.filter(paused=True, pause_reason=PAUSE_REASON)


def _period(started_at: int, stopped_at: int | None) -> LostPeriod:
    return LostPeriod(ended_at=started_at if stopped_at is None else min(stopped_at, started_at), token=started_at)


def _is_restored_since(recovered_at: int, lost: Sequence[Entry]) -> bool:
    """Whether the database was restored again after that recovery, whose record any later backup contains too."""
    # IDs begin with their time. A task from after that recovery can be missing only because of a later restore.
    first_id = ids.id_floor(recovered_at)
    return CopyGuard().is_copy() or any(entry.task_id > first_id for entry in lost)


def _add_entries(period: LostPeriod, lost: Sequence[Entry], *, dry_run: bool) -> Report:
    """Adds outbox entries to a finished recovery. That is refused once work has resumed."""
    # IDs begin with their time, so this tests that no attempt has started since the recovery.
    is_still_paused = (
        queues_paused_by_recovery().exists() and not Attempt.objects.filter(pk__gt=ids.id_floor(period.token)).exists()
    )
    if not is_still_paused:
        raise FailedPrecondition(
            f"nothing was changed: the database was recovered at {format_rfc3339(period.token)}, and work has resumed. "
            "If you have restored it again since then, or have left out an outbox, add --again"
        )
    fates, failures = lost_tasks.recover(period, lost, dry_run=dry_run)
    if fates and not dry_run:
        _pause_queues()  # Recovering these tasks may have created queues.
    return Report(lost=fates, failures=failures, continues=period.token)


def _begin(period: LostPeriod) -> None:
    create_identity()
    DatabaseIdentity.objects.update(recovering_since=period.token)
    # Readers of the feed may hold positions from the lost period. The token, a time in microseconds, is above them all.
    EventHead.objects.filter(position__lt=period.token).update(position=period.token)


def _pause_queues() -> None:
    for queue in Queue.objects.filter(paused=False, deleted_at=None):
        queues.pause(operator_of(queue.namespace_id), queue.queue_id, reason=PAUSE_REASON, actor=ACTOR)


def _finish(tx: Tx, period: LostPeriod) -> None:
    unfinished = DatabaseIdentity.objects.filter(recovering_since=to_datetime(period.token))
    if unfinished.update(recovering_since=None, recovered_at=period.token):
        data = {"stopped_at": format_rfc3339(period.ended_at)}
        audit.write(tx, ACTOR, "database.recover", "database", "database", data=data)
