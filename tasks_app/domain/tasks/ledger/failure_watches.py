"""Records the failed, canceled and expired tasks of watched handlers, and keeps each until a worker confirms it.

This is the server's side of `on_failure`. A *watch* is a row that asks for one handler's failures, and expires unless a
worker renews it. Workers poll with `watch`, and call `confirm` for the failures that they have handled. The ledger
records failures with `record_statement`, in the transaction that ends the task.
"""

from collections.abc import Collection
from datetime import timedelta
from functools import partial
from typing import Final

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Failure, FailureWatch
from tasks_app.shared.failures import FAILURES_MAX, WATCH_PERIOD

_RENEWAL_INTERVAL: Final = timedelta(hours=1)
_LIFETIME: Final = WATCH_PERIOD + _RENEWAL_INTERVAL
UNDONE_REPLAY: Final = "the replay was undone"  # the reason of a cancel that is no failure


def watch(principal: Principal, handlers: Collection[str], *, after: str | None = None) -> list[str]:
    """Starts or renews the handlers' watches. Returns the oldest unconfirmed failures whose task IDs follow `after`."""
    now = to_datetime(database_now_us())
    watches = FailureWatch.objects.filter(namespace_id=principal.namespace_id, handler__in=handlers)
    # A watch is current if it was renewed within the last `_RENEWAL_INTERVAL`. The others are renewed below.
    current = list(watches.filter(expires_at__gte=now + WATCH_PERIOD))
    watch_ids = [watch_row.pk for watch_row in current]
    outdated = set(handlers) - {watch_row.handler for watch_row in current}
    if outdated:
        expires_at = from_datetime(now + _LIFETIME)
        run_idempotent_transaction(partial(_renew, principal.namespace_id, outdated, expires_at))
        watch_ids = list(watches.values_list("pk", flat=True))
    failures = Failure.objects.filter(watch_id__in=watch_ids)
    if after is not None:
        failures = failures.filter(pk__gt=after)
    if principal.queue_scope is not None:
        failures = failures.filter(queue_id__in=sorted(principal.queue_scope))
    return list(failures.order_by("pk").values_list("pk", flat=True)[:FAILURES_MAX])


def _renew(namespace_id: str, handlers: Collection[str], expires_at: int, tx: Tx) -> None:
    """Creates the handlers' missing watches, and sets when they all expire."""
    rows = [(namespace_id, handler, expires_at) for handler in sorted(set(handlers))]
    insert = insert_statement("orbit_failure_watch", ("namespace_id", "handler", "expires_at"), rows)
    tx.execute(*tx.dialect.insert_ignore(insert))
    FailureWatch.objects.filter(namespace_id=namespace_id, handler__in=handlers).update(expires_at=expires_at)


def confirm(principal: Principal, task_ids: Collection[str]) -> None:
    """Removes these failures from what `watch` returns. Those that the credential may not see are ignored."""
    own_watches = FailureWatch.objects.filter(namespace_id=principal.namespace_id).values("pk")
    own_failures = with_ids(Failure, task_ids).filter(watch_id__in=own_watches)
    visible = [failure.pk for failure in own_failures if principal.in_scope(failure.queue_id)]
    if visible:
        run_idempotent_transaction(lambda tx: Failure.objects.filter(pk__in=visible).delete())


def record_statement(tx: Tx, task_ids: Collection[str]) -> Query:
    """Builds the statement that records the watched ones among tasks that have just ended without success."""
    sql = (
        "INSERT INTO orbit_failure (task_id, queue_id, watch_id) SELECT t.task_id, t.queue_id, w.watch_id"
        f" FROM orbit_task t{tx.dialect.force_primary_key()} JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " JOIN orbit_failure_watch w ON w.handler = h.handler AND w.namespace_id = h.namespace_id"
        f" WHERE t.task_id IN ({dialect.placeholders(task_ids)}) AND t.superseded_by IS NULL AND w.expires_at > %s"
    )
    return sql, [*sorted(task_ids), tx.now_us]
