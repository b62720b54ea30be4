"""Checks the consistency of the whole database while Orbit is running (`orbit_check`).

Each comparison is one statement, so it sees a consistent snapshot. To limit the load, checks take no locks and scan
tables in chunks. Only counters can be repaired. Any other finding indicates a bug or disk corruption.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.limits import count_parts
from tasks_app.models import Application, AuditEntry, Queue
from tasks_app.models.tenancy import count_sql
from tasks_app.states import HOLDS_RESOURCE_KEY, LEASED, UNFINISHED

CHUNK: Final = 1000
KEYS_PER_CHUNK: Final = 200
RESOURCE_KEY: Final = "resource_key"
_PRIMARY_KEYS: Final = {"application": "application_id", "queue": "queue_id", RESOURCE_KEY: "resource_ref"}

Row = tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class CounterDrift:
    kind: str  # "application", "queue" or RESOURCE_KEY
    identity: Any  # the row's primary key
    stored: dict[str, int]
    counted: dict[str, int]


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that a check has found. A note is harmless and goes away by itself, and a `drift` can be repaired."""

    check: str
    object_id: str
    text: str
    drift: CounterDrift | None = None
    is_note: bool = False


Check = Callable[[], Iterator[Finding]]
_checks: dict[str, Check] = {}


def register(name: str, check: Check) -> None:
    _checks[name] = check


def names() -> tuple[str, ...]:
    return tuple(_checks)


def run_check(name: str) -> Iterator[Finding]:
    return _checks[name]()


def walk(
    sql: str, *values: Any, table: str = "orbit_task", key: str = "task_id", after: Any = "", size: int | None = None
) -> Iterator[Row]:
    """Runs a query over a table in chunks. Its first two parameters must be for `key > %s` and `key <= %s`."""
    size = size or CHUNK
    chunk = f"SELECT {key} FROM {table} WHERE {key} > %s ORDER BY {key} LIMIT {size}"
    count = size
    while count == size:
        with reading() as tx:
            ((count, last),) = tx.rows(f"SELECT COUNT(*), MAX({key}) FROM ({chunk}) chunk", [after])
            rows = tx.rows(sql, [after, last, *values]) if count else []
        yield from rows
        after = last


def walk_resource_keys(sql: str) -> Iterator[Row]:
    return walk(sql, table="orbit_resource_key", key="resource_ref", after=0, size=KEYS_PER_CHUNK)


def sql_list(words: Iterable[str]) -> str:
    """Returns the words as an SQL list of literals. Pass only Orbit's own enum values, because nothing is escaped.

    With parameters instead of literals, a subquery would not use the index.
    """
    return "(" + ", ".join(f"'{word}'" for word in sorted(words)) + ")"


def counters() -> Iterator[Finding]:
    yield from _check_applications_and_queues()
    yield from _check_resource_keys()


def _check_applications_and_queues() -> Iterator[Finding]:
    for application_id in Application.objects.order_by("pk").values_list("pk", flat=True):
        queue_ids = Queue.objects.filter(application_id=application_id).order_by("pk").values_list("pk", flat=True)
        for kind, identity in [("application", application_id), *(("queue", queue_id) for queue_id in queue_ids)]:
            with reading() as tx:
                drift = drift_of(tx, kind, identity)
            if drift is not None:
                yield _finding(drift)


def _check_resource_keys() -> Iterator[Finding]:
    keys = walk_resource_keys(
        "SELECT k.resource_ref, k.held, n.resource_limit, (SELECT COUNT(*) FROM orbit_task t"
        f" WHERE t.resource_ref = k.resource_ref AND t.state IN {sql_list(HOLDS_RESOURCE_KEY)}),"
        " (SELECT COUNT(*) FROM orbit_task t JOIN orbit_inquiry i ON i.task_id = t.task_id"
        " WHERE t.resource_ref = k.resource_ref AND t.state = 'UNKNOWN')"
        " FROM orbit_resource_key k JOIN orbit_namespace n ON n.namespace_id = k.namespace_id"
        " WHERE k.resource_ref > %s AND k.resource_ref <= %s ORDER BY k.resource_ref"
    )
    for ref, held, limit, counted, with_inquiry in keys:
        if held != counted:
            yield _finding(CounterDrift(RESOURCE_KEY, ref, {"held": held}, {"held": counted}))
        # A task with an inquiry may have become UNKNOWN while it waited for a permit, so it may exceed the limit.
        if counted - with_inquiry > limit:
            yield Finding("counters", f"resource key {ref}", f"is held by {counted} tasks, the limit is {limit}")


def drift_of(tx: Tx, kind: str, identity: Any) -> CounterDrift | None:
    """Compares one row's stored counters with a count of its tasks. Returns None if they agree or the row is gone."""
    index = tx.dialect.force_index("task_to_claim")
    tasks_of_row = {
        "application": f"{index} WHERE queue_id IN (SELECT queue_id FROM orbit_queue WHERE application_id = %s)",
        "queue": f"{index} WHERE queue_id = %s",
        RESOURCE_KEY: " WHERE resource_ref = %s",
    }[kind]
    columns = {"held": HOLDS_RESOURCE_KEY} if kind == RESOURCE_KEY else {"unfinished": UNFINISHED, "running": LEASED}
    key = _PRIMARY_KEYS[kind]
    stored_sql = {name: name if kind == RESOURCE_KEY else count_sql(tx.connection, "o", key, name) for name in columns}
    pairs = ", ".join(
        f"{stored_sql[column]}, (SELECT COUNT(*) FROM orbit_task{tasks_of_row} AND state IN {sql_list(states)})"
        for column, states in columns.items()
    )
    row = tx.row(f"SELECT {pairs} FROM orbit_{kind} o WHERE {key} = %s", [identity] * (len(columns) + 1))
    if row is None:
        return None
    stored = dict(zip(columns, row[::2], strict=True))
    counted = dict(zip(columns, row[1::2], strict=True))
    return None if stored == counted else CounterDrift(kind, identity, stored, counted)


def _finding(drift: CounterDrift) -> Finding:
    wrong = [
        f"{column} is {stored}, but counting the tasks gives {drift.counted[column]}"
        for column, stored in drift.stored.items()
        if stored != drift.counted[column]
    ]
    return Finding("counters", f"{drift.kind.replace('_', ' ')} {drift.identity}", "; ".join(wrong), drift)


def repair(drift: CounterDrift, *, actor: Actor) -> bool:
    """Resets the counters, and returns False if they already match.

    No task may change between the count and the write. Closing the count parts forces every change to update the row
    itself, which is then locked.
    """
    table, where = f"orbit_{drift.kind}", f"WHERE {_PRIMARY_KEYS[drift.kind]} = %s"

    def run(tx: Tx) -> bool:
        if drift.kind == "queue":
            count_parts.close(tx, [drift.identity])
        elif drift.kind == "application":
            count_parts.close_application(tx, drift.identity)
        tx.row(f"SELECT 1 FROM {table} {where}{tx.dialect.for_update()}", [drift.identity])
        current = drift_of(tx, drift.kind, drift.identity)
        if current is None:
            return False
        columns = dict(current.counted)
        if drift.kind == RESOURCE_KEY:
            # A key's permits determine which of its waiting tasks are claimable, so maintenance must recheck them.
            columns["recheck_at"] = tx.now_us
        assignments = ", ".join(f"{column} = %s" for column in columns)
        tx.execute(f"UPDATE {table} SET {assignments} {where}", [*columns.values(), drift.identity])
        data = {"before": current.stored, "after": current.counted}
        audit.write(tx, actor, "counter.repair", drift.kind, str(drift.identity), data=data)
        return True

    return run_transaction(run)


def record_run(*, faults: int, notes: int, repaired: int, seconds: float, actor: Actor) -> None:
    data = {"faults": faults, "notes": notes, "repaired": repaired, "seconds": round(seconds, 3)}
    run_transaction(lambda tx: audit.write(tx, actor, "check.run", "database", "database", data=data))


def last_run() -> dict[str, Any]:
    entry = AuditEntry.objects.filter(object_id="database", action="check.run").order_by("-audit_id").first()
    return {} if entry is None else {"at": entry.created_at, **json.loads(entry.data or "{}")}


register("counters", counters)
