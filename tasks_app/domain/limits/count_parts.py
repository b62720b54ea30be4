"""Lets several servers count a queue's tasks without competing for its row (docs/internals/decisions/transactions.md).

A limit needs the whole count in one row, so setting one closes the parts. A queue has parts exactly when its
`parts_folded_at` is set. Parts are added and removed only while the queue's row is locked. A periodic job opens and
folds them.
"""

import threading
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from django.db.models import Exists, OuterRef, Q, QuerySet
from django.db.models.expressions import RawSQL

from tasks_app.databases.dialect import Preparable, Query, placeholders
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Application, CountPart, Node, NodeState, Queue

LIMITS: Final = ("max_unfinished", "max_running")
NODE_SILENCE_SECONDS_MAX: Final = 30
# The part that management commands and other processes without a server share.
_SHARED_WRITER: Final = ""
_IS_UNLIMITED: Final = Q(**{f"{owner}{name}": None for owner in ("", "application__") for name in LIMITS})


class Part(NamedTuple):
    queue_id: str
    application_id: str
    writer: str  # the incarnation (ID) of a server process, or `_SHARED_WRITER`


class ProcessParts:
    """What this process knows about its parts. If that is wrong, an update matches no row and is retried."""

    def __init__(self) -> None:
        self.incarnation = ""
        self.parts: dict[str, Part] = {}
        self._written: set[str] = set()
        self._lock = threading.Lock()

    def parts_in(self, queue_ids: Collection[str]) -> dict[str, Part]:
        parts = {}
        for queue_id in sorted(queue_ids):
            part = self.parts.get(queue_id)
            if part is not None:
                parts[queue_id] = part
        return parts

    def note_written(self, queue_ids: Collection[str]) -> None:
        """Records that the queues' counts have changed. The periodic job opens parts only in such queues."""
        with self._lock:
            self._written.update(queue_ids)

    def take_written(self) -> set[str]:
        with self._lock:
            written, self._written = self._written, set()
        return written


this_process = ProcessParts()


def add_statement(part: Part, unfinished: int, running: int) -> Query:
    """Returns the update that adds to a part's counts. It matches no row if the part is closed."""
    sql = (
        "UPDATE orbit_count_part SET unfinished = unfinished + %s, running = running + %s"
        " WHERE queue_id = %s AND writer = %s"
    )
    return Preparable(sql), [unfinished, running, part.queue_id, part.writer]


def eligible_queues(tx: Tx) -> QuerySet[Queue]:
    """Returns the queues that should have parts: those without limits, if another server competes for their rows."""
    servers = _recently_seen_servers(tx).exclude(state=NodeState.STOPPED)
    has_other_server = Exists(servers.exclude(incarnation=this_process.incarnation))
    return Queue.objects.filter(_IS_UNLIMITED, has_other_server)


def has_abandoned_part(tx: Tx) -> Exists:
    """Returns the condition that a queue has a part of a server without a recent heartbeat."""
    parts_of_servers = CountPart.objects.filter(queue=OuterRef("pk")).exclude(writer=_SHARED_WRITER)
    return Exists(parts_of_servers.exclude(writer__in=_recently_seen_servers(tx).values("incarnation")))


def _recently_seen_servers(tx: Tx) -> QuerySet[Node]:
    return Node.objects.filter(heartbeat_at__gte=seconds_ago(tx, NODE_SILENCE_SECONDS_MAX))


def seconds_ago(tx: Tx, seconds: int) -> RawSQL:
    return RawSQL(f"{tx.now_sql} - {seconds * US_PER_SECOND}", ())  # noqa: S611 - the dialect's clock


def open_own_parts(tx: Tx, queue_ids: Collection[str]) -> None:
    queues = lock_queues(tx, queue_ids)
    # Parts must not open while the application is getting a limit. The transaction that sets the limit locks the
    # application's queues, but misses a queue that is created meanwhile. So the application is locked here too.
    tx.rows(*lock_applications_query(tx, queues))
    eligible = list(eligible_queues(tx).filter(pk__in=queues).values_list("pk", flat=True))
    Queue.objects.filter(pk__in=eligible).filter(parts_folded_at=None).update(parts_folded_at=tx.now_us)
    _add_own_parts(tx, {queue_id: queues[queue_id] for queue_id in eligible})


def refresh_own_parts(queue_ids: Collection[str]) -> None:
    """Corrects what `this_process` knows. Unlike `open_own_parts`, it adds parts only to queues that have some."""
    _forget_own_parts(queue_ids)
    run_idempotent_transaction(lambda tx: _add_own_parts(tx, with_parts(lock_queues(tx, queue_ids))))


def _add_own_parts(tx: Tx, queues: LockedQueues) -> None:
    if not queues:
        return
    # Without a recent heartbeat, a part under this server's name would look abandoned, so it uses the shared part.
    has_heartbeat = _recently_seen_servers(tx).filter(incarnation=this_process.incarnation).exists()
    writer = this_process.incarnation if has_heartbeat else _SHARED_WRITER
    parts = {queue_id: Part(queue_id, queue.application_id, writer) for queue_id, queue in queues.items()}
    present = set(CountPart.objects.filter(queue_id__in=parts, writer=writer).values_list("queue_id", flat=True))
    missing = [(*part, 0, 0) for part in parts.values() if part.queue_id not in present]
    tx.insert("orbit_count_part", (*Part._fields, *Counts._fields), missing)
    tx.after_commit(partial(this_process.parts.update, parts))


def _forget_own_parts(queue_ids: Collection[str]) -> None:
    for queue_id in queue_ids:
        this_process.parts.pop(queue_id, None)


def fold(tx: Tx, queue_ids: Collection[str]) -> None:
    """Moves the parts' counts into the queues' rows.

    It skips locked queues and parts, and waits for no lock once it has locked a part.
    """
    queues = with_parts(lock_queues(tx, queue_ids, skip_locked=True))
    if not queues:
        return
    now_us = tx.now_us
    # Unlike `close`, this locks the applications first. That cannot deadlock, because locked parts are skipped.
    _, part_rows = tx.queries(lock_applications_query(tx, queues), lock_parts_query(tx, queues, skip_locked=True))
    parts = [LockedPart(*row) for row in part_rows]
    # A total can be negative if a skipped part has a task's submission and another has its end. A queue's row cannot
    # store that, so the queue waits for the next fold.
    totals = totals_by_queue(queues, parts)
    storable_totals = {queue_id: total for queue_id, total in totals.items() if min(total) >= 0}
    folded_refs = [part.part_ref for part in parts if part.queue_id in storable_totals]
    if folded_refs:
        zeros = [Counts()._asdict()] * len(folded_refs)
        reset_parts = tx.dialect.update_by_id("orbit_count_part", "part_ref", folded_refs, zeros)
        tx.script([reset_parts, *store_statements(tx, queues, storable_totals, folded_at=now_us)])


def close(tx: Tx, queue_ids: Collection[str]) -> None:
    """Folds and deletes the parts. Unlike `fold`, it waits for the transactions that have written them."""
    queues = with_parts(lock_queues(tx, queue_ids))
    if not queues:
        return
    part_rows, _ = tx.queries(lock_parts_query(tx, queues), lock_applications_query(tx, queues))
    parts = [LockedPart(*row) for row in part_rows]
    # Counts that have drifted can add up to less than zero, which a queue's row cannot store.
    sums = totals_by_queue(queues, parts)
    totals = {queue_id: Counts(max(0, total.unfinished), max(0, total.running)) for queue_id, total in sums.items()}

    statements: list[Query] = [("DELETE FROM orbit_count_part WHERE part_ref = %s", [part.part_ref]) for part in parts]
    statements += store_statements(tx, queues, totals, folded_at=None)
    tx.script(statements)
    tx.after_commit(partial(_forget_own_parts, queues))


def close_application(tx: Tx, application_id: str) -> None:
    """Closes the parts of all its queues, and locks the application so that no part can be opened."""
    queues = Queue.objects.filter(application_id=application_id).values_list("pk", flat=True)
    close(tx, list(queues))
    list(Application.objects.select_for_update().filter(pk=application_id).values_list("pk"))
    # A new queue may have been created, and have got parts, between the first `close` and the lock.
    close(tx, list(queues.exclude(parts_folded_at=None)))


def wait_for_writers(tx: Tx, queue_id: str) -> None:
    """Waits for the open transactions that have written the queue's parts. The caller must have locked the queue."""
    tx.rows(*lock_parts_query(tx, [queue_id]))


class Counts(NamedTuple):
    unfinished: int = 0
    running: int = 0

    def plus(self, unfinished: int, running: int) -> Counts:
        return Counts(self.unfinished + unfinished, self.running + running)


class LockedQueue(NamedTuple):
    """The `stored` counts do not include the parts."""

    application_id: str
    has_parts: bool
    stored: Counts


LockedQueues = Mapping[str, LockedQueue]


class LockedPart(NamedTuple):
    part_ref: int
    queue_id: str
    unfinished: int
    running: int


def lock_queues(tx: Tx, queue_ids: Collection[str], *, skip_locked: bool = False) -> dict[str, LockedQueue]:
    if not queue_ids:
        return {}
    rows = tx.rows(
        "SELECT queue_id, application_id, parts_folded_at, unfinished, running"
        f" FROM orbit_queue{tx.dialect.force_primary_key()} WHERE queue_id IN ({placeholders(queue_ids)})"
        f" ORDER BY queue_id{tx.dialect.for_update(skip_locked=skip_locked)}",
        sorted(queue_ids),
    )
    return {
        queue_id: LockedQueue(application_id, has_parts=folded_at is not None, stored=Counts(*counts))
        for queue_id, application_id, folded_at, *counts in rows
    }


def with_parts(queues: LockedQueues) -> dict[str, LockedQueue]:
    return {queue_id: queue for queue_id, queue in queues.items() if queue.has_parts}


def lock_parts_query(tx: Tx, queue_ids: Collection[str], *, skip_locked: bool = False) -> Query:
    return (
        "SELECT part_ref, queue_id, unfinished, running"
        f" FROM orbit_count_part{tx.dialect.force_unique_index('count_part_unique')}"
        f" WHERE queue_id IN ({placeholders(queue_ids)})"
        f" ORDER BY queue_id, writer{tx.dialect.for_update(skip_locked=skip_locked)}",
        list(queue_ids),
    )


def lock_applications_query(tx: Tx, queues: LockedQueues) -> Query:
    application_ids = sorted({queue.application_id for queue in queues.values()})
    return (
        f"SELECT 1 FROM orbit_application{tx.dialect.force_primary_key()}"
        f" WHERE application_id IN ({placeholders(application_ids)}) ORDER BY application_id{tx.dialect.for_update()}",
        application_ids,
    )


def totals_by_queue(queues: LockedQueues, parts: Sequence[LockedPart]) -> dict[str, Counts]:
    totals = {queue_id: queue.stored for queue_id, queue in queues.items()}
    for part in parts:
        totals[part.queue_id] = totals[part.queue_id].plus(part.unfinished, part.running)
    return totals


def store_statements(
    tx: Tx, queues: LockedQueues, totals: Mapping[str, Counts], *, folded_at: int | None
) -> list[Query]:
    """Sets the queues' counts and adjusts their applications'. `folded_at=None` marks them as having no parts."""
    application_changes: dict[str, Counts] = {}
    for queue_id, total in totals.items():
        application_id, _, stored = queues[queue_id]
        change = total.unfinished - stored.unfinished, total.running - stored.running
        application_changes[application_id] = application_changes.get(application_id, Counts()).plus(*change)
    columns = [{**total._asdict(), "parts_folded_at": folded_at} for total in totals.values()]
    add_sql = (
        "UPDATE orbit_application SET unfinished = GREATEST(0, unfinished + %s), running = GREATEST(0, running + %s)"
        " WHERE application_id = %s"
    )
    additions = [(add_sql, [*change, application_id]) for application_id, change in application_changes.items()]
    return [tx.dialect.update_by_id("orbit_queue", "queue_id", list(totals), columns), *additions]
