"""Opens, folds and closes the parts of a queue's counts (docs/internals/decisions/count-parts.md).

While a queue has parts, every transaction counts its tasks in its process's part, and `quotas.py` cannot update the
queue's row. Parts are added and removed only under the lock of that row.
"""

import threading
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from django.db.models import Exists, OuterRef, Q, QuerySet
from django.db.models.expressions import RawSQL

from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Application, CountPart, Node, NodeState, Queue
from tasks_app.models.counts import count_sql
from tasks_app.observability import telemetry
from tasks_app.states import LEASED, UNFINISHED

LIMITS: Final = ("max_unfinished", "max_running")
NODE_SILENCE_SECONDS_MAX: Final = 30
_VERSIONS_WITHOUT_PARTS: Final = [f"1.{minor}.0" for minor in range(8)]
_IS_UNLIMITED: Final = Q(**{f"{owner}{name}": None for owner in ("", "application__") for name in LIMITS})


class Counts(NamedTuple):
    unfinished: int = 0
    running: int = 0

    def plus(self, unfinished: int, running: int) -> "Counts":
        return Counts(self.unfinished + unfinished, self.running + running)


class Part(NamedTuple):
    queue_id: str
    application_id: str
    writer: str


class Writer:
    """What a process knows about its parts. If that is out of date, a guarded update fails and `join` corrects it."""

    def __init__(self) -> None:
        self.incarnation = ""  # Processes that are not nodes share one part.
        self.parts: dict[str, Part] = {}  # by queue
        self._written: set[str] = set()
        self._lock = threading.Lock()

    def parts_in(self, queue_ids: Collection[str]) -> dict[str, Part]:
        return {queue_id: part for queue_id in sorted(queue_ids) if (part := self.parts.get(queue_id))}

    def note_written(self, queue_ids: Collection[str]) -> None:
        with self._lock:
            self._written.update(queue_ids)

    def take_written(self) -> set[str]:
        """Returns the queues whose counts the process has changed since the last call."""
        with self._lock:
            written, self._written = self._written, set()
        return written


writer = Writer()


def add_statement(part: Part, unfinished: int, running: int) -> Query:
    """Matches no row if the part is closed, or if an older release has set a limit without closing it."""
    limit = (
        "SELECT COALESCE(q.max_unfinished, q.max_running, a.max_unfinished, a.max_running)"
        " FROM orbit_queue q, orbit_application a WHERE q.queue_id = %s AND a.application_id = %s"
    )
    sql = (
        "UPDATE orbit_count_part SET unfinished = unfinished + %s, running = running + %s"
        f" WHERE queue_id = %s AND writer = %s AND ({limit}) IS NULL"
    )
    return sql, [unfinished, running, part.queue_id, part.writer, part.queue_id, part.application_id]


# -- Which queues have parts


def deserving_parts(tx: Tx) -> QuerySet[Queue]:
    """The queues without limits, if another node could compete for their rows and every node knows parts."""
    nodes = _recent_nodes(tx).exclude(state=NodeState.STOPPED)
    has_other = Exists(nodes.exclude(incarnation=writer.incarnation))
    return Queue.objects.filter(_IS_UNLIMITED, has_other, ~Exists(nodes.filter(version__in=_VERSIONS_WITHOUT_PARTS)))


def needs_recount(tx: Tx) -> Q:
    """Whether an older release may have changed a queue that has parts, and stopped a decrement at zero.

    A part whose node is gone counts too: the release may have run under that node's name, and left no row.
    """
    is_alive = Q(heartbeat_at__gte=seconds_ago(tx, NODE_SILENCE_SECONDS_MAX)) & ~Q(state=NodeState.STOPPED)
    has_run_since = Q(heartbeat_at__gte=OuterRef("parts_folded_at"))
    older = Node.objects.filter(is_alive | has_run_since, version__in=_VERSIONS_WITHOUT_PARTS)
    of_nodes = CountPart.objects.filter(queue=OuterRef("pk")).exclude(writer="")
    abandoned = of_nodes.exclude(writer__in=_recent_nodes(tx).values("incarnation"))
    return ~_IS_UNLIMITED | Q(Exists(older)) | Q(Exists(abandoned))


def _recent_nodes(tx: Tx) -> QuerySet[Node]:
    return Node.objects.filter(heartbeat_at__gte=seconds_ago(tx, NODE_SILENCE_SECONDS_MAX))


def seconds_ago(tx: Tx, seconds: int) -> RawSQL:
    return RawSQL(f"{tx.now_sql} - {seconds * US_PER_SECOND}", ())  # noqa: S611 - the dialect's clock


# -- Opening


def open_for(tx: Tx, queue_ids: Collection[str]) -> None:
    """Gives this process a part in each of the queues that deserves parts."""
    queues = _lock_queues(tx, queue_ids)
    tx.rows(*_lock_applications(tx, queues))  # An application's limit also covers queues that it has not locked.
    deserving = list(deserving_parts(tx).filter(pk__in=queues).values_list("pk", flat=True))
    Queue.objects.filter(pk__in=deserving).filter(parts_folded_at=None).update(parts_folded_at=tx.now_us)
    _add_own_parts(tx, {queue_id: queues[queue_id] for queue_id in deserving})


def join(queue_ids: Collection[str]) -> None:
    """Finds out where this process must count the tasks of these queues, and adds its part where they have parts."""

    def run(tx: Tx) -> None:
        queues = _with_parts(_lock_queues(tx, queue_ids))
        limited = set(Queue.objects.filter(~_IS_UNLIMITED, pk__in=queues).values_list("pk", flat=True))
        close(tx, limited)
        _add_own_parts(tx, {queue_id: queue for queue_id, queue in queues.items() if queue_id not in limited})

    _forget(queue_ids)
    run_idempotent_transaction(run)


def _add_own_parts(tx: Tx, queues: "_Queues") -> None:
    if not queues:
        return
    # Without a heartbeat, a part of its own would look abandoned.
    name = writer.incarnation if _recent_nodes(tx).filter(incarnation=writer.incarnation).exists() else ""
    parts = {queue_id: Part(queue_id, queue.application_id, name) for queue_id, queue in queues.items()}
    present = set(CountPart.objects.filter(queue_id__in=parts, writer=name).values_list("queue_id", flat=True))
    missing = [(*part, 0, 0) for part in parts.values() if part.queue_id not in present]
    tx.insert("orbit_count_part", (*Part._fields, *Counts._fields), missing)
    tx.after_commit(partial(writer.parts.update, parts))


def _forget(queue_ids: Collection[str]) -> None:
    for queue_id in queue_ids:
        writer.parts.pop(queue_id, None)


# -- Folding and closing


def fold(tx: Tx, queue_ids: Collection[str]) -> None:
    """Moves the values of the parts into the rows. It waits for nothing while it holds a part."""
    queues = _with_parts(_lock_queues(tx, queue_ids, skip_locked=True))
    for queue_id in _to_recount(tx, queues):  # A later `parts_folded_at` could hide the reason.
        del queues[queue_id]
    if not queues:
        return
    now_us = tx.now_us
    _, parts = tx.queries(_lock_applications(tx, queues), _lock_parts(tx, queues, skip_locked=True))
    # A count is below zero if a skipped part has added the tasks that another has ended.
    totals = {queue_id: total for queue_id, total in _totals(queues, parts).items() if min(total) >= 0}
    if refs := [ref for ref, queue_id, *_ in parts if queue_id in totals]:
        emptied = tx.dialect.update_by_id("orbit_count_part", "part_ref", refs, [Counts()._asdict()] * len(refs))
        tx.script([emptied, *_store(tx, queues, totals, folded_at=now_us)])


def close(tx: Tx, queue_ids: Collection[str]) -> None:
    """Locks the queues, waits for their writers and removes the parts. The rows then have the whole counts."""
    queues = _with_parts(_lock_queues(tx, queue_ids))
    if not queues:
        return
    # Writers of parts leave an error as it is, so they need not wait while the tasks are counted.
    errors = {queue_id: _missing_from_counts(tx, queue_id) for queue_id in _to_recount(tx, queues)}
    parts, _ = tx.queries(_lock_parts(tx, queues), _lock_applications(tx, queues))
    totals = _totals(queues, parts)
    for queue_id, total in totals.items():
        totals[queue_id] = Counts(*(max(0, count) for count in total.plus(*errors.get(queue_id, Counts()))))
    _restore_if_deleted([queue_id for queue_id in errors if totals[queue_id].unfinished])
    removals = [("DELETE FROM orbit_count_part WHERE part_ref = %s", [ref]) for ref, *_ in parts]
    sums = map(_sum_queues, sorted({queues[queue_id].application_id for queue_id in errors}))
    tx.script([*removals, *_store(tx, queues, totals, folded_at=None), *sums])
    tx.after_commit(partial(_forget, queues))
    for queue_id, error in errors.items():
        if any(error):
            tx.after_commit(partial(telemetry.counters_corrected, queue_id, **error._asdict()))


def close_application(tx: Tx, application_id: str) -> None:
    """Closes the parts of all its queues and locks the application, so that none can be opened."""
    queues = Queue.objects.filter(application_id=application_id).values_list("pk", flat=True)
    close(tx, list(queues))
    list(Application.objects.select_for_update().filter(pk=application_id).values_list("pk"))
    close(tx, list(queues.exclude(parts_folded_at=None)))  # These were created meanwhile.


def wait_for_writers(tx: Tx, queue_id: str) -> None:
    """Locks the parts of a queue that the caller has locked."""
    tx.rows(*_lock_parts(tx, [queue_id]))


def _to_recount(tx: Tx, queue_ids: Collection[str]) -> list[str]:
    return list(Queue.objects.filter(needs_recount(tx), pk__in=queue_ids).values_list("pk", flat=True))


def _missing_from_counts(tx: Tx, queue_id: str) -> Counts:
    tasks = f"SELECT COUNT(*) FROM orbit_task{tx.dialect.force_index('task_to_claim')} WHERE queue_id = %s"
    differences, params = [], []
    for column, states in zip(Counts._fields, (UNFINISHED, LEASED), strict=True):
        stored = count_sql(tx.connection, "q", "queue_id", column)
        differences.append(f"({tasks} AND state IN ({placeholders(states)})) - {stored}")
        params += [queue_id, *sorted(state.value for state in states)]
    (row,) = tx.rows(f"SELECT {', '.join(differences)} FROM orbit_queue q WHERE q.queue_id = %s", [*params, queue_id])
    return Counts(*row)


def _restore_if_deleted(queue_ids: Sequence[str]) -> None:
    """An older release takes a queue for empty if only the parts count its tasks."""
    Queue.objects.filter(pk__in=queue_ids).exclude(deleted_at=None).update(deleted_at=None, max_unfinished=None)


# -- Rows


class _Queue(NamedTuple):
    application_id: str
    has_parts: bool
    stored: Counts


_Queues = Mapping[str, _Queue]


def _lock_queues(tx: Tx, queue_ids: Collection[str], *, skip_locked: bool = False) -> dict[str, _Queue]:
    if not queue_ids:
        return {}
    rows = tx.rows(
        "SELECT queue_id, application_id, parts_folded_at, unfinished, running"
        f" FROM orbit_queue{tx.dialect.force_primary_key()} WHERE queue_id IN ({placeholders(queue_ids)})"
        f" ORDER BY queue_id{tx.dialect.for_update(skip_locked=skip_locked)}",
        sorted(queue_ids),
    )
    return {pk: _Queue(owner, folded_at is not None, Counts(*counts)) for pk, owner, folded_at, *counts in rows}


def _with_parts(queues: _Queues) -> dict[str, _Queue]:
    return {queue_id: queue for queue_id, queue in queues.items() if queue.has_parts}


def _lock_parts(tx: Tx, queues: Collection[str], *, skip_locked: bool = False) -> Query:
    return (
        "SELECT part_ref, queue_id, unfinished, running"
        f" FROM orbit_count_part{tx.dialect.force_unique_index('count_part_unique')}"
        f" WHERE queue_id IN ({placeholders(queues)})"
        f" ORDER BY queue_id, writer{tx.dialect.for_update(skip_locked=skip_locked)}",
        list(queues),
    )


def _lock_applications(tx: Tx, queues: _Queues) -> Query:
    owners = sorted({queue.application_id for queue in queues.values()})
    return (
        f"SELECT 1 FROM orbit_application{tx.dialect.force_primary_key()}"
        f" WHERE application_id IN ({placeholders(owners)}) ORDER BY application_id{tx.dialect.for_update()}",
        owners,
    )


def _totals(queues: _Queues, parts: Sequence[tuple[int, str, int, int]]) -> dict[str, Counts]:
    totals = {queue_id: queue.stored for queue_id, queue in queues.items()}
    for _, queue_id, unfinished, running in parts:
        totals[queue_id] = totals[queue_id].plus(unfinished, running)
    return totals


def _store(tx: Tx, queues: _Queues, totals: Mapping[str, Counts], *, folded_at: int | None) -> list[Query]:
    """Sets the queues' counts, and changes their applications' by as much."""
    changes: dict[str, Counts] = {}
    for queue_id, total in totals.items():
        owner, _, stored = queues[queue_id]
        change = total.unfinished - stored.unfinished, total.running - stored.running
        changes[owner] = changes.get(owner, Counts()).plus(*change)
    columns = [{**total._asdict(), "parts_folded_at": folded_at} for total in totals.values()]
    add = (
        "UPDATE orbit_application SET unfinished = GREATEST(0, unfinished + %s), running = GREATEST(0, running + %s)"
        " WHERE application_id = %s"
    )
    additions = [(add, [*change, owner]) for owner, change in changes.items()]
    return [tx.dialect.update_by_id("orbit_queue", "queue_id", list(totals), columns), *additions]


def _sum_queues(application_id: str) -> Query:
    """A transaction that has yet to commit a queue's row waits for the application's, and then adds its change."""
    sums = (
        f"{name} = (SELECT SUM(q.{name}) FROM orbit_queue q WHERE q.application_id = %s)" for name in Counts._fields
    )
    return f"UPDATE orbit_application SET {', '.join(sums)} WHERE application_id = %s", [application_id] * 3
