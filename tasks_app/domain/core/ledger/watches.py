"""Records the endings that workers follow up, and keeps each until one of them confirms it.

A FAILURE is for `on_failure`, a SETTLEMENT (the end of a reconciled task) for `on_settled`, and CELERY for Celery's
results. A handler's *watch* is a row that expires unless a worker keeps asking for its endings. Failures are common, so
only those of watched handlers are recorded. The other kinds always are (docs/internals/decisions/workflows.md).
"""

from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

from tasks_app import ids
from tasks_app.contract import celery_calls
from tasks_app.contract.limits import ENDINGS_MAX, WATCH_PERIOD, EndingKind
from tasks_app.databases import dialect
from tasks_app.databases.columns import EventRow
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx, database_now_us, reading, run_idempotent_transaction
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Ending, FailureWatch, Handler
from tasks_app.states import FINAL_STATES, EventType

_RENEWAL_INTERVAL: Final = timedelta(hours=1)  # A watch is written at most this often.
_LIFETIME: Final = WATCH_PERIOD + _RENEWAL_INTERVAL
_CACHE_SIZE_MAX: Final = 20_000
_ABOVE_REFS: Final = 2**62  # greater than every `handler_ref`
_COLUMNS: Final = ("ending_id", "namespace_id", "kind", "handler_ref", "task_id", "queue_id", "state", "revision")
# A watch expires separately for each of these kinds. For settlements, it only keeps a sensitive task's payload.
_EXPIRY_COLUMNS: Final = {EndingKind.FAILURE: "expires_at", EndingKind.SETTLEMENT: "settlements_expire_at"}
_versions: dict[int, str] = {}  # by `handler_ref`. A handler's row never changes and is never deleted.


class Listed(NamedTuple):
    """An ending, as it is listed for a worker."""

    ending_id: str
    task_id: str
    handler: str
    state: str
    revision: int
    event_type: str | None


def watch(
    principal: Principal,
    kind: EndingKind,
    handlers: Collection[str] = (),
    *,
    after: str | None = None,
    limit: int = ENDINGS_MAX,
) -> list[Listed]:
    """Renews the handlers' watches, and returns their oldest unconfirmed endings whose IDs follow `after`.

    For the kind CELERY, it returns the endings of all handlers except `handlers`. That includes handlers that no worker
    has, because their tasks can still end by being canceled.
    """
    namespace_id, after = principal.namespace_id, after or ""
    if kind in _EXPIRY_COLUMNS:
        _keep_watching(namespace_id, handlers, _EXPIRY_COLUMNS[kind])
    if kind is EndingKind.SETTLEMENT:
        # Older settlements are skipped: their follow-up tasks may have run, under idempotency keys that have expired.
        after = max(after, ids.id_floor(from_datetime(to_datetime(database_now_us()) - WATCH_PERIOD)))
    refs = sorted(Handler.objects.filter(namespace_id=namespace_id, handler__in=handlers).values_list("pk", flat=True))
    # Each range of `handler_ref` excludes its end. For CELERY, they are the gaps between the skipped handlers.
    if kind is EndingKind.CELERY:
        ranges = [(below + 1, above) for below, above in pairwise([0, *refs, _ABOVE_REFS])]
    else:
        ranges = [(ref, ref + 1) for ref in refs]
    if not ranges:
        return []
    with reading() as tx:
        # Each range is read separately. With `handler_ref IN (…)`, each page would sort the whole backlog.
        starts = [(namespace_id, first, stop, after) for first, stop in ranges]
        select = _select_range(tx, kind, principal.queue_scope, limit)
        rows = tx.rows(*tx.dialect.for_each(select, ("namespace", "first", "stop", "after"), starts))
    return sorted(Listed(*row) for row in rows)[:limit]


def _select_range(tx: Tx, kind: EndingKind, queue_scope: Collection[str] | None, limit: int) -> str:
    in_scope = ""
    if queue_scope is not None:  # These are the stored IDs of queues, so they need no escaping.
        in_scope = " AND queue_id IN ('" + "', '".join(sorted(queue_scope)) + "')"
    handler = "(SELECT h.handler FROM orbit_handler h WHERE h.handler_ref = e.handler_ref)"
    # Even one handler is given as a range. With `handler_ref = …`, PostgreSQL could read the primary key instead of
    # this index, and MariaDB would sort the rows.
    return (
        f"SELECT ending_id, task_id, {handler} AS handler, state, revision, event_type"
        f" FROM orbit_ending e{tx.dialect.force_index('ending_to_follow')}"
        f" WHERE namespace_id = {{namespace}} AND kind = '{kind.value}'"
        f" AND handler_ref >= {{first}} AND handler_ref < {{stop}} AND ending_id > {{after}}{in_scope}"
        f" ORDER BY handler_ref, ending_id LIMIT {limit:d}"
    )


def _keep_watching(namespace_id: str, handlers: Collection[str], column: str) -> None:
    now = to_datetime(database_now_us())
    watches = FailureWatch.objects.filter(namespace_id=namespace_id, handler__in=handlers)
    current = watches.filter(**{f"{column}__gte": now + WATCH_PERIOD}).values_list("handler", flat=True)
    if outdated := set(handlers) - set(current):
        run_idempotent_transaction(partial(_renew, namespace_id, outdated, column, from_datetime(now + _LIFETIME)))


def _renew(namespace_id: str, handlers: Collection[str], column: str, expires_at: int, tx: Tx) -> None:
    # A new row's watch of failures starts as expired (0), because the caller may watch only settlements.
    rows = [(namespace_id, handler, 0) for handler in sorted(set(handlers))]
    insert = insert_statement("orbit_failure_watch", ("namespace_id", "handler", "expires_at"), rows)
    tx.execute(*tx.dialect.insert_ignore(insert))
    FailureWatch.objects.filter(namespace_id=namespace_id, handler__in=handlers).update(**{column: expires_at})


def awaits_on_settled(task_id: str, now_us: int) -> bool:
    """Whether a watching worker has yet to confirm the task's settlement, and so needs its payload."""
    settlement = Ending.objects.filter(task_id=task_id, kind=EndingKind.SETTLEMENT.value).first()
    if settlement is None:
        return False
    handler = Handler.objects.filter(pk=settlement.handler_ref).values("handler")
    watches = FailureWatch.objects.filter(namespace_id=settlement.namespace_id, handler__in=handler)
    return watches.filter(settlements_expire_at__gt=to_datetime(now_us)).exists()


def confirm(principal: Principal, ending_ids: Collection[str]) -> None:
    def delete(tx: Tx) -> None:
        # A DELETE with these conditions could choose another index, and would then lock other rows on MySQL.
        rows = tx.rows(
            f"SELECT ending_id, namespace_id, queue_id FROM orbit_ending{tx.dialect.force_primary_key()}"
            f" WHERE ending_id IN ({dialect.placeholders(ending_ids)})",
            list(ending_ids),
        )
        visible = [pk for pk, owner, queue in rows if owner == principal.namespace_id and principal.in_scope(queue)]
        if visible:
            tx.execute(*tx.dialect.delete_by_id("orbit_ending", "ending_id", visible))

    run_idempotent_transaction(delete)


def forget_failure(task_id: str) -> None:
    """Deletes the task's FAILURE ending, which has the same ID."""
    Ending.objects.filter(pk=task_id).delete()


def record_statements(tx: Tx, events: Sequence[tuple[EventRow, int]], failed_ids: Collection[str]) -> list[Query]:
    """Returns the statements that record endings. They must run after the update of the tasks.

    `events` are those of ended and UNKNOWN tasks, each with its task's `handler_ref`. `failed_ids` are the tasks that
    have just ended without success.
    """
    statements = [_record_failures(tx, failed_ids)] if failed_ids else []
    rows = [
        (e.event_id, e.namespace_id, kind.value, handler_ref, e.task_id, e.queue_id, e.state, e.revision, e.type)
        for e, handler_ref in events
        if (kind := _kind_of(e, _version_of(tx, handler_ref))) is not None
    ]
    if rows:
        statements.append(insert_statement("orbit_ending", (*_COLUMNS, "event_type"), rows))
    return statements


def _kind_of(event: EventRow, handler_version: str) -> EndingKind | None:
    if handler_version == celery_calls.VERSION:  # Such a task cannot have `on_settled`.
        return EndingKind.CELERY
    return EndingKind.SETTLEMENT if event.type == EventType.RECONCILED and event.state in FINAL_STATES else None


def _record_failures(tx: Tx, task_ids: Collection[str]) -> Query:
    sql = (
        f"INSERT INTO orbit_ending ({', '.join(_COLUMNS)})"
        " SELECT t.task_id, t.namespace_id, 'FAILURE', t.handler_ref, t.task_id, t.queue_id, t.state, t.revision"
        f" FROM orbit_task t{tx.dialect.force_primary_key()} JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
        " JOIN orbit_failure_watch w ON w.handler = h.handler AND w.namespace_id = h.namespace_id"
        f" WHERE t.task_id IN ({dialect.placeholders(task_ids)}) AND t.superseded_by IS NULL AND w.expires_at > %s"
    )
    return sql, [*sorted(task_ids), tx.now_us]


def remember_versions(versions: Mapping[int, str]) -> None:
    """Caches the versions of these handlers, so that the end of a task needs no query for its own."""
    if len(_versions) > _CACHE_SIZE_MAX:
        _versions.clear()
    _versions.update(versions)


def _version_of(tx: Tx, handler_ref: int) -> str:
    version = _versions.get(handler_ref)
    if version is None:
        ((version,),) = tx.rows("SELECT handler_version FROM orbit_handler WHERE handler_ref = %s", [handler_ref])
        remember_versions({handler_ref: version})
    return version
