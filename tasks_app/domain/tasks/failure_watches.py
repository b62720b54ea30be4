"""Records the failed, canceled and expired tasks of watched handlers, and keeps each until a worker confirms it."""

import logging
from collections.abc import Collection
from datetime import datetime, timedelta
from functools import cache, partial
from typing import Final

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.limits.count_parts import NODE_SILENCE_SECONDS_MAX
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Failure, FailureWatch, Node, NodeState
from tasks_app.shared.failures import FAILURES_MAX, WATCH_PERIOD

logger = logging.getLogger(__name__)
_VERSIONS_WITHOUT_WATCHES: Final = [f"1.{minor}.0" for minor in range(9)]
_RENEWAL_INTERVAL: Final = timedelta(hours=1)


def watch(principal: Principal, handlers: Collection[str], *, after: str | None = None) -> list[str]:
    """Starts or renews the watches of the handlers. Returns the IDs of their oldest unconfirmed failures."""
    now = to_datetime(database_now_us())
    _report_older_servers(now)
    needed_until = now + WATCH_PERIOD
    watches = FailureWatch.objects.filter(namespace_id=principal.namespace_id, handler__in=handlers)
    watch_ids = list(watches.filter(expires_at__gte=needed_until).values_list("pk", flat=True))
    if len(watch_ids) < len(set(handlers)):
        expires_at = from_datetime(needed_until + _RENEWAL_INTERVAL)
        run_idempotent_transaction(partial(_renew, principal.namespace_id, handlers, expires_at))
        watch_ids = list(watches.values_list("pk", flat=True))
    failures = Failure.objects.filter(watch_id__in=watch_ids)
    if after is not None:
        failures = failures.filter(pk__gt=after)
    if principal.queue_scope is not None:
        failures = failures.filter(queue_id__in=sorted(principal.queue_scope))
    return list(failures.order_by("pk").values_list("pk", flat=True)[:FAILURES_MAX])


def _report_older_servers(now: datetime) -> None:
    """Logs the running servers that record no failures. Refusing the watch instead would stall a rolling deploy."""
    recent = Node.objects.filter(heartbeat_at__gte=now - timedelta(seconds=NODE_SILENCE_SECONDS_MAX))
    for node in recent.filter(version__in=_VERSIONS_WITHOUT_WATCHES).exclude(state=NodeState.STOPPED):
        _report_once(node.node_id, node.version, node.incarnation)


@cache
def _report_once(node_id: str, version: str, incarnation: str) -> None:
    logger.warning(
        "server %s runs Orbit %s, so the tasks that it ends get no on_failure call: upgrade it", node_id, version
    )


def _renew(namespace_id: str, handlers: Collection[str], expires_at: int, tx: Tx) -> None:
    rows = [(namespace_id, handler, expires_at) for handler in sorted(set(handlers))]
    insert = insert_statement("orbit_failure_watch", ("namespace_id", "handler", "expires_at"), rows)
    tx.execute(*tx.dialect.insert_ignore(insert))
    FailureWatch.objects.filter(namespace_id=namespace_id, handler__in=handlers).update(expires_at=expires_at)


def confirm(principal: Principal, task_ids: Collection[str]) -> None:
    """Deletes those of the failures that the credential may see."""
    own_watches = FailureWatch.objects.filter(namespace_id=principal.namespace_id).values("pk")
    found = with_ids(Failure, task_ids).filter(watch_id__in=own_watches)
    if visible := [failure.pk for failure in found if principal.in_scope(failure.queue_id)]:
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
