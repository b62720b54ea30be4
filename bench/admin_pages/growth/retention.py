"""Retention: a batch, an idle round, and the return to rows that had to stay. No row of the week is deleted."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from django.conf import settings

from bench.admin_pages.growth import Case
from tasks_app.databases.transactions import Tx, database_now_us, reading, run_transaction
from tasks_app.domain import retention
from tasks_app.domain.retention import pacing, succeeded_tasks
from tasks_app.domain.retention.rounds import Progress
from tasks_app.models import RetentionProgress

BATCH_ROWS = 100


def cases() -> Iterator[Case]:
    kinds = {kind.name: kind for kind in retention.kinds()}
    for name in ("tasks", "succeeded", "events", "receipts"):
        kind, cutoff = kinds[name], database_now_us()
        batch = partial(_delete_and_roll_back, kind, _oldest_expired(kind, cutoff), cutoff)
        yield Case(f"Retention, a batch of {BATCH_ROWS}: {name}", partial(run_transaction, batch))

    # With this period, the callers' keys of the whole week lie where generated keys are looked for.
    keys, progress = replace(kinds[succeeded_tasks.GENERATED_KEYS], days=lambda: -1), Progress()
    _revisit(keys, progress)
    yield Case("Retention, the return to kept keys, or `orbit_prune`", partial(_revisit, keys, progress))

    settings.ORBIT = replace(settings.ORBIT, retain_succeeded_days=29, retain_task_logs_days=29)
    RetentionProgress.objects.all().delete()
    node = retention.Retention(sleep=lambda seconds: None, lease_seconds=0)
    _run_round(node)
    yield Case("Retention, an idle round", partial(_run_round, node))


def _oldest_expired(kind: retention.Kind, cutoff: int) -> Sequence[str]:
    with reading() as tx:
        return kind.find(tx, kind.start_after, cutoff, pacing.ROWS_MAX).expired_ids[:BATCH_ROWS]


def _delete_and_roll_back(kind: retention.Kind, keys: Sequence[str], cutoff: int, tx: Tx) -> int:
    """The keys are given, because the first rows of the two databases do not hold equally many expired ones."""
    tx.set_rollback()
    kind.find(tx, kind.start_after, cutoff, BATCH_ROWS)
    return kind.delete(tx, keys, cutoff)


def _revisit(kind: retention.Kind, progress: Progress) -> int:
    progress.begin_revisit()
    return sum(batch.rows for batch in retention.resume(kind, progress, dry_run=True))


def _run_round(node: retention.Retention) -> bool:
    has_run = node.step()
    while node.step():
        pass
    return has_run
