"""Records the failed, canceled and expired tasks of watched handlers, and keeps each until a worker confirms it.

This is the server's side of `on_failure`. A *watch* is a row that asks for one handler's failures, and expires unless a
worker renews it. Workers poll with `watch`, and call `confirm` for the failures that they have handled. The ledger
records failures with `record_statement`, in the transaction that ends the task.

Servers before 1.9.0 record no failures. If such an older server has run, `watch` searches the events for them. Each
search must continue where the last one stopped. That time has no column of its own: a search that has reached time T
sets the watch's `expires_at` to T + `_LIFETIME`, and `_complete_until` subtracts `_LIFETIME` again.
"""

import json
import logging
from collections.abc import Collection
from datetime import datetime, timedelta
from functools import cache, partial
from typing import Final

from django.db.models import QuerySet

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.index_hints import PRIMARY, using_index, with_ids
from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX, Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.limits.count_parts import NODE_SILENCE_SECONDS_MAX
from tasks_app.domain.tasks.queries.replay_order import in_batches
from tasks_app.domain.tasks.records import older_servers
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Event, Failure, FailureWatch, NodeState, Task
from tasks_app.shared.failures import FAILURES_MAX, WATCH_PERIOD
from tasks_app.states import REPLAYABLE

logger = logging.getLogger(__name__)
_RENEWAL_INTERVAL: Final = timedelta(hours=1)
_LIFETIME: Final = WATCH_PERIOD + _RENEWAL_INTERVAL
_COMMIT_LAG: Final = timedelta(seconds=2 * TRANSACTION_SECONDS_MAX)  # the longest from an event's time to its commit
_ID_LEAD: Final = timedelta(seconds=2)  # IDs begin with a time, which can be this far ahead of the clock.
_EVENTS_MAX: Final = 50_000  # per request; the events of the last `_COMMIT_LAG` are searched however many they are
CONFIRMED: Final = 2**62  # the `watch_id` of a confirmed failure that a search must not record again
UNDONE_REPLAY: Final = "the replay was undone"  # the reason of a cancel that is no failure


def watch(principal: Principal, handlers: Collection[str], *, after: str | None = None) -> list[str]:
    """Starts or renews the handlers' watches. Returns the oldest unconfirmed failures whose task IDs follow `after`."""
    now = to_datetime(database_now_us())
    watches = FailureWatch.objects.filter(namespace_id=principal.namespace_id, handler__in=handlers)
    active = list(watches.filter(expires_at__gt=now))
    # A watch is current if it was renewed within the last `_RENEWAL_INTERVAL`. The others are renewed below.
    current = [watch_row for watch_row in active if watch_row.expires_at >= now + WATCH_PERIOD]
    if active and _may_lack_failures(active, now):
        _catch_up(principal.namespace_id, active, now)
        current = active  # `_catch_up` has set their expiry. A later one would make the next search skip events.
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


def _may_lack_failures(watches: Collection[FailureWatch], now: datetime) -> bool:
    """Returns whether an older server has run since the watches were complete, and logs those that still run."""
    nodes = list(older_servers.active_since(min(map(_complete_until, watches))))
    silent_before = now - timedelta(seconds=NODE_SILENCE_SECONDS_MAX)
    for node in nodes:
        if node.state != NodeState.STOPPED and node.heartbeat_at >= silent_before:
            _report_once(node.node_id, node.version, node.incarnation)
    return bool(nodes)


def _complete_until(watch_row: FailureWatch) -> datetime:
    """Returns the time up to which none of the watch's failures is missing."""
    expires_at: datetime = watch_row.expires_at
    return expires_at - _LIFETIME


def _catch_up(namespace_id: str, watches: Collection[FailureWatch], now: datetime) -> None:
    """Records the failures that older servers have left out, and stores in the watches where the search ended."""
    since = min(map(_complete_until, watches))
    events = using_index(Event.objects.filter(pk__gte=ids.id_floor(from_datetime(since))), PRIMARY).order_by("pk")
    complete_until = now - _COMMIT_LAG
    # If there are too many events, this request stops at the time of the first one beyond the limit.
    first_beyond_limit = events.values_list("created_at", flat=True)[_EVENTS_MAX : _EVENTS_MAX + 1]  # 0 or 1 row
    for created_at in first_beyond_limit:
        if since < created_at < complete_until:
            complete_until = created_at
            events = events.filter(pk__lt=ids.id_floor(from_datetime(created_at + _ID_LEAD)))
    rows = _failures_among(events, namespace_id, watches)
    for batch in in_batches(sorted(rows)):
        insert = insert_statement("orbit_failure", ("task_id", "queue_id", "watch_id"), [rows[key] for key in batch])
        run_idempotent_transaction(partial(_insert_missing, insert))
    expires_at = complete_until + _LIFETIME
    behind = FailureWatch.objects.filter(pk__in=[watch_row.pk for watch_row in watches], expires_at__lt=expires_at)
    run_idempotent_transaction(lambda tx: behind.update(expires_at=expires_at))


def _failures_among(
    events: QuerySet[Event], namespace_id: str, watches: Collection[FailureWatch]
) -> dict[str, tuple[str, str, int]]:
    """Returns the rows of `orbit_failure` for the watched tasks that these events have ended, by task ID."""
    # The REPLAYABLE states are FAILED, EXPIRED and CANCELED.
    endings = events.filter(state__in=sorted(REPLAYABLE)).values_list("task_id", "namespace_id", "data")
    own = [(task_id, data) for task_id, namespace, data in endings if namespace == namespace_id]
    undone = {task_id for task_id, data in own if json.loads(data or "{}").get("reason") == UNDONE_REPLAY}
    by_handler = {watch_row.handler: watch_row for watch_row in watches}
    rows = {}
    for batch in in_batches(sorted({task_id for task_id, _ in own} - undone)):
        tasks = with_ids(Task, batch).filter(superseded_by=None)  # A task that a newer one replaced has not failed.
        columns = ("task_id", "queue_id", "handler__handler", "finished_at")
        for task_id, queue_id, handler, finished_at in tasks.values_list(*columns):
            watch_row = by_handler.get(handler)
            if watch_row is not None and finished_at >= _complete_until(watch_row):
                rows[task_id] = (task_id, queue_id, watch_row.pk)
    return rows


def _insert_missing(insert: Query, tx: Tx) -> None:
    tx.execute(*tx.dialect.insert_ignore(insert))


@cache
def _report_once(node_id: str, version: str, incarnation: str) -> None:
    """Warns about an older server. The cache keeps the warning to one for each run (`incarnation`) of that server."""
    logger.warning(
        "server %s runs Orbit %s, so on_failure needs a search for the tasks that it ends: upgrade it", node_id, version
    )


def _renew(namespace_id: str, handlers: Collection[str], expires_at: int, tx: Tx) -> None:
    """Creates the handlers' missing watches, and sets when they all expire."""
    rows = [(namespace_id, handler, expires_at) for handler in sorted(set(handlers))]
    insert = insert_statement("orbit_failure_watch", ("namespace_id", "handler", "expires_at"), rows)
    tx.execute(*tx.dialect.insert_ignore(insert))
    FailureWatch.objects.filter(namespace_id=namespace_id, handler__in=handlers).update(expires_at=expires_at)


def confirm(principal: Principal, task_ids: Collection[str]) -> None:
    """Removes these failures from what `watch` returns. Those that the credential may not see are ignored.

    If an older server ran recently, the rows are marked instead of deleted, or a search would record them again.
    """
    own_watches = FailureWatch.objects.filter(namespace_id=principal.namespace_id).values("pk")
    own_failures = with_ids(Failure, task_ids).filter(watch_id__in=own_watches)
    visible = [failure.pk for failure in own_failures if principal.in_scope(failure.queue_id)]
    if not visible:
        return
    failures = Failure.objects.filter(pk__in=visible)
    # A search can start `_RENEWAL_INTERVAL` ago, at the last renewal of a watch. Twice that leaves a margin.
    if older_servers.active_since(to_datetime(database_now_us()) - 2 * _RENEWAL_INTERVAL).exists():
        run_idempotent_transaction(lambda tx: failures.update(watch_id=CONFIRMED))
    else:
        run_idempotent_transaction(lambda tx: failures.delete())


def record_statement(tx: Tx, task_ids: Collection[str]) -> Query:
    """Builds the statement that records the watched ones among tasks that have just ended without success."""
    sql = (
        "INSERT INTO orbit_failure (task_id, queue_id, watch_id) SELECT t.task_id, t.queue_id, w.watch_id"
        f" FROM orbit_task t{tx.dialect.force_primary_key()} JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " JOIN orbit_failure_watch w ON w.handler = h.handler AND w.namespace_id = h.namespace_id"
        f" WHERE t.task_id IN ({dialect.placeholders(task_ids)}) AND t.superseded_by IS NULL AND w.expires_at > %s"
    )
    return sql, [*sorted(task_ids), tx.now_us]
