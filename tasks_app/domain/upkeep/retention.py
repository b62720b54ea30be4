"""Deletes rows that are older than their retention period, in small batches, while Orbit is running.

    kind       kept for                     counted from          never deleted before
    tasks      ORBIT_RETAIN_TASKS           the end of the task   the deletion of its replay (attempts go with it)
      dead     ORBIT_RETAIN_DEAD_LETTERS    the end of the task   (if that is longer; an audit entry records the count)
      succeeded  ORBIT_RETAIN_SUCCEEDED     the end of the task   (see `short_history`)
    events     ORBIT_RETAIN_EVENTS          the event             the end of the task
    task logs  ORBIT_RETAIN_TASK_LOGS       the start of the attempt
    receipts   ORBIT_RETAIN_RECEIPTS        acceptance            the end of the task
      generated  ORBIT_RETAIN_SUCCEEDED     acceptance            the deletion of the task
    firings    ORBIT_RETAIN_TASKS           the firing            the end of the task
    deleted plans  like dead tasks          the deletion          the deletion of its firings
    bursts     no time                      the end of the newest task of a debounced burst
    unique keys   no time                   the end of the task that held the key
    sequences  no time                      the end of a head on a server that does not know sequences
    joined calls  ORBIT_RETAIN_TASKS        the call              the deletion of the task
    audit      ORBIT_RETAIN_AUDIT           the entry
      submissions  ORBIT_RETAIN_SUBMISSION_AUDIT  the entry       (like `audit` if the task is unfinished by then)
    cancels    ORBIT_RETAIN_AUDIT           the creation of the standing cancel
    throughput two weeks at most            the span of time
    bulk       ORBIT_RETAIN_AUDIT           the confirmation of the bulk operation

Ids are time-ordered, so the rows that may be old enough are one range of the primary key. It is walked from its start:
no index on time is needed. One node at a time runs retention (`retention_progress`). A round continues where the last
one ended, and returns to the rows that had to stay only twice a day. It skips the start of a table as far as no row
there can ever expire under that period. The audit entries of submissions are read only once.

A batch is one transaction that deletes by primary key, at most 500 rows a statement. It is sized to work for
`BATCH_SECONDS_TARGET` at the speed of the previous batch, and is followed by a pause several times as long. Round trips
do not count as work, because a smaller batch needs just as many. On SQLite, where every write waits for the batch, each
one starts with a few rows: what takes long is reading pages from disk, which no earlier batch can predict.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.db.models import Q

from tasks_app import ids
from tasks_app.databases import crash_points, dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, database_now_us, reading, run_transaction
from tasks_app.databases.work_clock import WorkClock
from tasks_app.domain import audit
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.reports import throughput
from tasks_app.domain.tasks.ordering.stopping import with_key_of_stopping_task
from tasks_app.domain.tasks.queries.replay_order import in_batches
from tasks_app.domain.upkeep import (
    audit_position,
    deleted_plans,
    old_throughput,
    sequences,
    short_history,
    workflow_children,
)
from tasks_app.domain.upkeep.checks import Row
from tasks_app.domain.upkeep.retention_progress import LEASE_SECONDS, Lease, Progress
from tasks_app.instants import US_PER_MS, US_PER_SECOND, from_datetime
from tasks_app.limits import MS_PER_DAY
from tasks_app.models import Burst, Child, PlanFiring, SequencePlace, Task, UniqueKey
from tasks_app.observability import telemetry
from tasks_app.shared.generated_keys import is_direct_key
from tasks_app.states import UNFINISHED, TaskState

ROWS_MAX: Final = 500  # of one statement
ROWS_MIN: Final = 20  # of one batch
FIRST_BATCH_ROWS: Final = 100
BEHIND_BATCH_ROWS: Final = (ROWS_MIN, *[ROWS_MAX] * 10)  # of each read of `is_behind`
FIRST_STATEMENT_ROWS: Final = 5  # while the speed of the statements is not known
BATCH_SECONDS_MAX: Final = 0.025  # no statement of a batch starts after this time; a batch may hold its locks for 0.1 s
BATCH_SECONDS_TARGET: Final = 0.04
PAUSE_RATIO: Final = 4  # ratio of pause time to working time
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.01, 2.0
US_PER_DAY: Final = MS_PER_DAY * US_PER_MS
# A round starts this much before the last one's cutoff, because a task ends later than the time in its id.
OVERLAP_US: Final = 600 * US_PER_SECOND

Expired = tuple[Sequence[Any], Any]  # the first two fields of `Found`


class Found(NamedTuple):
    """The result of `Kind.find`: the keys to delete, and the key to continue after (None at the end).

    A kind whose rows lie among many with a longer period also sets `is_final`. The others return a plain pair.
    """

    keys: Sequence[Any]
    after: Any
    is_final: bool = False  # None of the other rows that were read can ever expire under this kind.


@dataclass(frozen=True, slots=True)
class Kind:
    """Rows with one retention period. A `cutoff` is the present less that period: older rows may have expired.

    `find(tx, after, cutoff, size)` reads `size` rows after a key. `delete(tx, keys, cutoff)` returns a row count.
    """

    name: str
    days: Callable[[], int]
    find: Callable[[Tx, Any, int, int], Expired | Found]
    delete: Callable[[Tx, Sequence[Any], int], int]
    start: Any = ""  # below every key
    save_position: Callable[[str], None] | None = None  # called with the key up to which nothing is left to delete
    resumes: bool = False  # Its keys are time-ordered ids, so a round can continue where the last one ended.
    scans_table: bool = False  # `find` reads the whole table, so it runs only twice a day.
    find_overdue: Callable[[Tx, Any, int, int], Expired | Found] | None = None  # replaces `find` in `is_behind`


_kinds: dict[str, Kind] = {}


def register(kind: Kind) -> None:
    """Adds a kind; apps above this one add their own rows."""
    _kinds[kind.name] = kind


def kinds() -> tuple[Kind, ...]:
    return tuple(_kinds.values())


def cutoff_of(days: int) -> int:
    return database_now_us() - days * US_PER_DAY


def aged(name: str, table: str, key: str, days: Callable[[], int], *, where: str = "1 = 1") -> Kind:
    """Defines a kind of row with a time-ordered id that is deleted once it is old enough and matches `where`."""

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
        rows, last = _oldest(tx, table, key, f"CASE WHEN {where} THEN 1 ELSE 0 END", after, cutoff, size)
        return [identity for identity, is_deletable in rows if is_deletable], last

    return Kind(name, days, find, lambda tx, keys, cutoff: _delete(tx, table, key, keys, where), resumes=True)


def with_task(name: str, table: str, key: str, days: Callable[[], int]) -> Kind:
    """Rows with a time-ordered id and a `task_id` that stay, however old, until that task has ended."""

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
        rows, last = _oldest(tx, table, key, "task_id", after, cutoff, size)
        return _of_ended_tasks(rows, as_of=cutoff + days() * US_PER_DAY), last

    return Kind(name, days, find, lambda tx, keys, cutoff: _delete(tx, table, key, keys), resumes=True)


def _oldest(tx: Tx, table: str, key: str, columns: str, after: str, cutoff: int, size: int) -> tuple[list[Row], Any]:
    """The next rows that were made before the cutoff, and the last key if there may be more."""
    rows = tx.rows(
        f"SELECT {key}, {columns} FROM {table} WHERE {key} > %s AND {key} < %s ORDER BY {key} LIMIT {size}",
        [after, ids.id_floor(max(0, cutoff))],
    )
    return rows, rows[-1][0] if len(rows) == size else None


def _of_ended_tasks(rows: Sequence[Row], *, as_of: int | None = None) -> list[Any]:
    """The keys of those (key, task id) pairs that name no unfinished task, and none that ended after `as_of`.

    Callers compute `as_of` as the cutoff plus the period, which normally gives the present. For `is_behind` it gives a
    day ago, so the old rows of a task that has only just ended are not overdue.
    """
    ended_later = Q() if as_of is None else Q(finished_at__gt=as_of)
    tasks = with_ids(Task, {task_id for _, task_id in rows}).filter(Q(state__in=sorted(UNFINISHED)) | ended_later)
    unfinished = set(tasks.values_list("pk", flat=True))
    return [key for key, task_id in rows if task_id not in unfinished]


def _delete(tx: Tx, table: str, key: str, keys: Sequence[Any], where: str = "1 = 1") -> int:
    return tx.execute(*_deletion(table, key, keys, where))


def _deletion(table: str, key: str, keys: Sequence[Any], where: str = "1 = 1") -> Query:
    return f"DELETE FROM {table} WHERE {key} IN ({dialect.placeholders(keys)}) AND {where}", sorted(keys)


def dead_letters_days() -> int:
    """How long a failed task is kept that was neither replayed nor dismissed."""
    return max(settings.ORBIT.retain_tasks_days, settings.ORBIT.retain_dead_letters_days)


def _find_tasks(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Tasks that ended before the cutoff; only so many that their attempts fit into one statement too."""
    # A dead letter is a task whose `attention` is set. Its period can be longer, so it has its own cutoff.
    dead_cutoff = cutoff - (dead_letters_days() - settings.ORBIT.retain_tasks_days) * US_PER_DAY
    columns = "finished_at, attempts, attention, sequence_key, replayed_as"
    rows, last = _oldest(tx, "orbit_task", "task_id", columns, after, cutoff, size)
    # A project deletes the completion records that are older than all of Orbit's tasks. A replay may need the record
    # of its original, so the original stays as long as the replay.
    replay_ids = [replay_id for *_, replay_id in rows if replay_id is not None]
    replays = set(with_ids(Task, replay_ids).values_list("pk", flat=True)) if replay_ids else set()
    dead_ids = [task_id for task_id, *_, attention, sequence_key, _ in rows if attention and sequence_key]
    halting_a_sequence = set(with_ids(SequencePlace, dead_ids).values_list("pk", flat=True)) if dead_ids else set()
    expired: list[str] = []
    attempts = 0
    for task_id, finished_at, starts, attention, _, replay_id in rows:
        if replay_id in replays or task_id in halting_a_sequence:
            continue
        own_cutoff = cutoff if attention is None else dead_cutoff
        if finished_at is None or finished_at >= own_cutoff:
            continue
        attempts += starts
        if attempts > ROWS_MAX and expired:
            last = expired[-1]
            break
        expired.append(task_id)
    # Children stay until their parent has ended: it may read their results again after any of its waits.
    parents = dict(Child.objects.filter(child_id__in=expired).values_list("child_id", "parent_id"))
    as_of = cutoff + settings.ORBIT.retain_tasks_days * US_PER_DAY
    of_ended_parents = _of_ended_tasks([(task_id, parents.get(task_id)) for task_id in expired], as_of=as_of)
    all_parents = workflow_children.parents_of_replays(expired) | parents
    return workflow_children.deletable_among(of_ended_parents, all_parents), last  # A replay may read the others.


def _find_overdue_tasks(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Like `_find_tasks`, for `is_behind`.

    Leaves out replayed tasks, because the replay that kept one may have been deleted only just now.
    """
    expired, last = _find_tasks(tx, after, cutoff, size)
    return list(with_ids(Task, expired).filter(replayed_as=None).values_list("pk", flat=True)), last


def _delete_tasks(tx: Tx, task_ids: Sequence[str], cutoff: int) -> int:
    """Deletes ended tasks, whose state is final. A task locked by another node or a replay is left for the next run."""
    free = with_ids(Task, task_ids).select_for_update(skip_locked=True).filter(finished_at__lt=cutoff)
    rows = free.order_by("pk").values_list("pk", "namespace_id", "attention", "tags")
    if not rows:
        return 0
    for owner, count in Counter(owner for _, owner, attention, _ in rows if attention is not None).items():
        data = {"tasks": count, "days": dead_letters_days()}
        audit.write(tx, SYSTEM, "dead_letters.prune", "namespace", owner, namespace_id=owner, data=data)
    tags_by_task = {task_id: tags for task_id, *_, tags in rows}
    return _delete_locked_tasks(tx, tags_by_task, [_deletion("orbit_failure", "task_id", list(tags_by_task))])


def _delete_locked_tasks(tx: Tx, tags_by_task: dict[str, str | None], others: Sequence[Query]) -> int:
    """Runs the `others` and deletes the tasks with their rows, in one round trip."""
    locked, statements = list(tags_by_task), list(others)
    if tagged := [task_id for task_id, tags in tags_by_task.items() if tags is not None]:
        statements.append(_deletion("orbit_task_tag", "task_id", tagged))
    for table in ("orbit_attempt", "orbit_step", "orbit_wait", "orbit_inquiry"):
        statements.append(_deletion(table, "task_id", locked))
    statements += [_deletion("orbit_child", "child_id", locked), _deletion("orbit_task", "task_id", locked)]
    return tx.script(statements)[-1]


def _find_succeeded(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the succeeded tasks that `short_history` covers, except those old enough for `_find_tasks`."""
    if (days := short_history.days()) is None:
        return Found([], None)
    tasks_cutoff = cutoff - (settings.ORBIT.retain_tasks_days - days) * US_PER_DAY
    rows, last = _oldest(tx, "orbit_task", "task_id", "state, finished_at, parent_task_id", after, cutoff, size)
    parents = {
        task_id: parent_id
        for task_id, state, finished_at, parent_id in rows
        if state == TaskState.SUCCEEDED and tasks_cutoff <= finished_at < cutoff
    }
    for task_id in short_history.exempt(parents):  # These were UNKNOWN or an operator acted, so they stay longer.
        del parents[task_id]
    needed = short_history.still_needed(tx, parents, cutoff)  # by a parent, a child or a webhook
    have_ended = all(finished_at is not None and finished_at < cutoff for _, _, finished_at, _ in rows)
    return Found(sorted(parents.keys() - needed), last, is_final=have_ended and not needed)


def _find_overdue_succeeded(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Like `_find_succeeded`, for `is_behind`.

    Starts after the newest deleted one. Before it lie weeks of failures, and tasks that had a reason to stay.
    """
    return _find_succeeded(tx, after or short_history.deleted_until(), cutoff, size)


def _delete_succeeded(tx: Tx, task_ids: Sequence[str], cutoff: int) -> int:
    tags_by_task = dict(with_ids(Task, task_ids).select_for_update(skip_locked=True).values_list("pk", "tags"))
    locked = list(tags_by_task)
    if not locked:
        return 0
    event_ids, audit_ids = short_history.history_ids(tx, locked)
    history = [_deletion("orbit_event", "event_id", keys) for keys in in_batches(event_ids, ROWS_MAX)]
    history += [_deletion("orbit_audit_entry", "audit_id", keys) for keys in in_batches(audit_ids, ROWS_MAX)]
    deleted = _delete_locked_tasks(tx, tags_by_task, history)
    short_history.note_deleted(max(locked))  # This comes last, because relays wait for the row that it locks.
    return deleted


def _find_generated_keys(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the idempotency records of generated keys whose tasks have been deleted.

    Those of outbox entries stay until their relay calls `short_history.release`.
    """
    if (days := short_history.key_days()) is None:
        return Found([], None)
    # A missing task with an ID above `first` must have succeeded, because other tasks of that age are still kept.
    first, columns = short_history.successes_from(days), "idempotency_key, task_id"
    rows, last = _oldest(tx, "orbit_idempotency_record", "record_id", columns, max(after, first), cutoff, size)
    generated = {record_id: task_id for record_id, key, task_id in rows if task_id and is_direct_key(key)}
    deleted = short_history.deleted_tasks(generated.values(), above=first)
    expired = [record_id for record_id, task_id in generated.items() if task_id in deleted]
    return Found(expired, last, is_final=len(expired) == len(generated))


def _find_firings(tx: Tx, after: int, cutoff: int, size: int) -> Expired:
    """Finds the old firings whose tasks have ended. Their IDs are numbers that rise with time."""
    rows = PlanFiring.objects.filter(id__gt=after).order_by("id").values_list("id", "task_id", "created_at")[:size]
    old = [(firing_id, task_id) for firing_id, task_id, created_at in rows if from_datetime(created_at) < cutoff]
    as_of = cutoff + settings.ORBIT.retain_tasks_days * US_PER_DAY
    return _of_ended_tasks(old, as_of=as_of), old[-1][0] if len(old) == size else None


def _delete_firings(tx: Tx, keys: Sequence[int], cutoff: int) -> int:
    return _delete(tx, "orbit_plan_firing", "id", keys)


def _keys_of_tasks(name: str, model: type[Burst | UniqueKey], table: str, key: str) -> Kind:
    """Rows that name the newest task of a key, and are deleted once it has ended."""

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
        """Their ids are hashes, so the whole table is walked. It holds little more than the keys that are in use."""
        rows = tx.rows(f"SELECT {key}, task_id FROM {table} WHERE {key} > %s ORDER BY {key} LIMIT {size}", [after])
        return _ended_keys(rows, cutoff), rows[-1][0] if len(rows) == size else None

    def delete(tx: Tx, keys: Sequence[str], cutoff: int) -> int:
        """Checks the rows again under their locks, because a submit may have reused one for a new task.

        A row also stays while a canceled task with its key is still running, so that the next task waits for that one.
        """
        free = with_ids(model, keys).select_for_update(skip_locked=True)
        rows = list(free.values_list("pk", "task_id"))
        needed = with_key_of_stopping_task(tx, [task_id for _, task_id in rows if task_id is not None])
        ended = _ended_keys([(key_id, task_id) for key_id, task_id in rows if task_id not in needed], cutoff)
        return _delete(tx, table, key, ended) if ended else 0

    return Kind(name, lambda: 0, find, delete)


def _ended_keys(rows: Sequence[Row], cutoff: int) -> list[str]:
    """The keys of those (key, newest task) pairs whose task ended before the cutoff or does not exist."""
    tasks = with_ids(Task, [task_id for _, task_id in rows if task_id is not None]).exclude(finished_at__lt=cutoff)
    kept = set(tasks.values_list("pk", flat=True))
    return [key for key, task_id in rows if task_id not in kept]


def _find_joined_calls(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Finds the old records of calls that joined an existing task, if that task has been deleted."""
    rows, last = _oldest(tx, "orbit_joined_call", "call_id", "task_id", after, cutoff, size)
    kept = set(with_ids(Task, {task_id for _, task_id in rows}).values_list("pk", flat=True))
    return [call_id for call_id, task_id in rows if task_id not in kept], last


def _delete_joined_calls(tx: Tx, keys: Sequence[str], cutoff: int) -> int:
    return _delete(tx, "orbit_joined_call", "call_id", keys)


def _find_submissions(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Finds the old audit entries of submissions whose tasks have ended.

    It continues from the stored position. Even a short batch returns its last key, so that the key is stored.
    No entry is read twice. An entry whose task is still unfinished therefore stays as long as the rest of the log.
    """
    after = after or audit_position.read()
    rows, _ = _oldest(tx, "orbit_audit_entry", "audit_id", "object_id, actor_kind, action", after, cutoff, size)
    submissions = [
        (audit_id, task_id)
        for audit_id, task_id, actor_kind, action in rows
        if actor_kind in short_history.SUBMISSION_ACTORS and action in short_history.SUBMISSION_ACTIONS
    ]
    return _of_ended_tasks(submissions), rows[-1][0] if rows else None


def submissions_audited_from() -> int:
    """The time after which every submission has its audit entry, even if the period used to be shorter."""
    position = audit_position.read()
    searched_until = ids.time_of(position) + US_PER_MS if position else 0
    return max(searched_until, cutoff_of(settings.ORBIT.retain_submission_audit_days))


register(
    Kind(
        "tasks",
        lambda: settings.ORBIT.retain_tasks_days,
        _find_tasks,
        _delete_tasks,
        resumes=True,
        find_overdue=_find_overdue_tasks,
    )
)
register(
    Kind(
        "succeeded",
        lambda: short_history.days() or settings.ORBIT.retain_tasks_days,
        _find_succeeded,
        _delete_succeeded,
        resumes=True,
        find_overdue=_find_overdue_succeeded,
    )
)
register(with_task("events", "orbit_event", "event_id", lambda: settings.ORBIT.retain_events_days))
register(aged("task logs", "orbit_task_log", "attempt_id", lambda: settings.ORBIT.retain_task_logs_days))
register(with_task("receipts", "orbit_idempotency_record", "record_id", lambda: settings.ORBIT.retain_receipts_days))
register(
    Kind(
        short_history.GENERATED_KEYS,
        lambda: short_history.key_days() or settings.ORBIT.retain_receipts_days,
        _find_generated_keys,
        lambda tx, keys, cutoff: _delete(tx, "orbit_idempotency_record", "record_id", keys),
        resumes=True,
    )
)
register(Kind("firings", lambda: settings.ORBIT.retain_tasks_days, _find_firings, _delete_firings, start=0))
register(Kind("deleted plans", dead_letters_days, deleted_plans.find, deleted_plans.delete, scans_table=True))
register(_keys_of_tasks("bursts", Burst, "orbit_burst", "burst_id"))
register(_keys_of_tasks("unique keys", UniqueKey, "orbit_unique_key", "key_id"))
register(Kind("sequences", lambda: 0, sequences.find_outdated, sequences.request_rechecks))
register(
    Kind(
        "joined calls", lambda: settings.ORBIT.retain_tasks_days, _find_joined_calls, _delete_joined_calls, resumes=True
    )
)
register(aged("audit", "orbit_audit_entry", "audit_id", lambda: settings.ORBIT.retain_audit_days))
register(
    Kind(
        "submission audit",
        lambda: settings.ORBIT.retain_submission_audit_days,
        _find_submissions,
        lambda tx, keys, cutoff: _delete(tx, "orbit_audit_entry", "audit_id", keys),
        save_position=audit_position.advance,
    )
)
register(aged("cancels", "orbit_standing_cancel", "cancel_id", lambda: settings.ORBIT.retain_audit_days))
register(aged("bulk", "orbit_bulk_operation", "bulk_id", lambda: settings.ORBIT.retain_audit_days))
register(Kind("throughput", lambda: throughput.KEPT_DAYS, old_throughput.find, old_throughput.delete))


def is_behind(kind: Kind) -> bool:
    """Whether one of the oldest rows could have been deleted a day ago.

    The very oldest may belong to tasks that are due years later, so it reads past them, up to a limit.
    """
    cutoff, after = cutoff_of(kind.days() + 1), kind.start
    find = kind.find_overdue or kind.find
    for size in BEHIND_BATCH_ROWS:
        with reading() as tx:
            expired, after, _ = Found(*find(tx, after, cutoff, size))
        if expired or after is None:
            break
    return bool(expired)


@dataclass(frozen=True, slots=True)
class Batch:
    rows: int  # deleted, or in a dry run found
    seconds: float  # of work, including the read and the commit
    locked_seconds: float
    after: Any  # the key to continue after
    is_final: bool  # It left no row that can expire later.

    @property
    def is_last(self) -> bool:
        return self.after is None


@dataclass(frozen=True, slots=True)
class _Deleted:
    rows: int = 0
    keys_done: int = 0  # how many keys were tried before the time ran out
    work_seconds: float = 0.0
    locked_seconds: float = 0.0


def run(kind: Kind, *, cutoff: int | None = None, dry_run: bool = False) -> Iterator[Batch]:
    """Yields each batch of a kind once it is committed. The caller pauses between them, and may stop at any time."""
    if cutoff is None:
        cutoff = cutoff_of(kind.days())
    size, first_rows, after = FIRST_BATCH_ROWS, FIRST_STATEMENT_ROWS, kind.start
    while after is not None:
        clock = WorkClock()  # It leaves out the round trips of the statements that it is `counting`.
        with reading() as tx, clock.counting(tx):
            expired, after, is_final = Found(*kind.find(tx, after, cutoff, size))
            if expired and not dry_run:
                clock.calibrate(tx)  # Measures how long a round trip takes.
        deleted, seconds_for_all = _Deleted(len(expired)), 0.0
        if expired and not dry_run:
            deleted = run_transaction(partial(_delete_within_time_limit, kind, expired, cutoff, first_rows, clock))
            if deleted.keys_done < len(expired):
                after = expired[deleted.keys_done - 1]  # the next batch finds the rest again
            is_final = is_final and deleted.rows == deleted.keys_done  # Fewer rows mean that some were skipped.
            if not tx.dialect.has_single_writer:
                first_rows = _fitting_rows(deleted.keys_done, took=deleted.work_seconds, at_least=FIRST_STATEMENT_ROWS)
            seconds_for_all = deleted.work_seconds * len(expired) / deleted.keys_done
            telemetry.PRUNED.labels(kind=kind.name).inc(deleted.rows)
            crash_points.point("retention.committed")
        if kind.save_position and after is not None and not dry_run:
            kind.save_position(after)
        size = next_batch_size(size, took=seconds_for_all)
        yield Batch(deleted.rows, clock.seconds(), deleted.locked_seconds, after, is_final)


def _delete_within_time_limit(
    kind: Kind, keys: Sequence[Any], cutoff: int, size: int, clock: WorkClock, tx: Tx
) -> _Deleted:
    """Deletes `size` rows, and then more for as long as `BATCH_SECONDS_MAX` leaves time for them."""
    locked_at = time.monotonic()
    began = at = clock.seconds()
    rows = done = 0
    while True:
        chunk = keys[done : done + size]
        with clock.counting(tx):
            rows += kind.delete(tx, chunk, cutoff)
        done += len(chunk)
        ended = max(at, clock.seconds())
        left = BATCH_SECONDS_MAX - (ended - began)
        size = next_size(len(chunk), took=ended - at, left=left)
        is_worth_round_trips = 2 * size >= len(chunk)  # The next chunk must be at least half as large as this one.
        if done == len(keys) or left <= 0 or not is_worth_round_trips:
            return _Deleted(rows, done, ended - began, time.monotonic() - locked_at)
        at = ended


def next_size(rows: int, *, took: float, left: float) -> int:
    """How many rows fit into half of the seconds left, at the last statement's speed; at most twice as many."""
    fitting = int(rows * left / 2 / took) if took > 0 else ROWS_MAX
    return max(FIRST_STATEMENT_ROWS, min(ROWS_MAX, 2 * rows, fitting))


def next_batch_size(rows: int, *, took: float) -> int:
    """How many rows to read next, if deleting the expired ones among `rows` takes that long."""
    return _fitting_rows(rows, took=took, at_least=ROWS_MIN)


def _fitting_rows(rows: int, *, took: float, at_least: int) -> int:
    """How many rows fit into `BATCH_SECONDS_TARGET` at this speed; at most twice as many."""
    fitting = round(rows * BATCH_SECONDS_TARGET / took) if took > 0 else ROWS_MAX
    return max(at_least, min(ROWS_MAX, 2 * rows, fitting))


def pause_seconds(worked_seconds: float) -> float:
    """How long to pause after a batch. Unless batches are very slow, retention works for a fifth of the time."""
    return min(PAUSE_SECONDS_MAX, max(PAUSE_SECONDS_MIN, worked_seconds * PAUSE_RATIO))


class Retention:
    """Runs retention one batch at a time, for a maintenance loop."""

    def __init__(self, sleep: Callable[[float], object] = time.sleep, *, lease_seconds: float = LEASE_SECONDS) -> None:
        self._sleep = sleep
        self._batches: Iterator[Batch] | None = None
        self._lease = Lease(lease_seconds)

    def step(self) -> bool:
        """Runs one batch and its pause. Returns False at the end of a round. A failure also ends the round."""
        batches = self._batches or self._round()
        self._batches = None
        batch = next(batches, None)
        if batch is None:
            return False
        self._batches = batches
        self._sleep(pause_seconds(batch.seconds))
        return True

    def _round(self) -> Iterator[Batch]:
        progress = self._lease.take()
        if progress is None:  # Another process runs retention.
            return
        if progress.is_revisit_due():  # A revisit starts over, to read the rows that had to stay.
            progress.begin_revisit()
        for kind in kinds():
            for batch in resume(kind, progress):
                yield batch
                if not self._lease.renew_if_due(progress):
                    return
        self._lease.renew(progress)


def resume(kind: Kind, progress: Progress, *, dry_run: bool = False) -> Iterator[Batch]:
    """Like `run`, but skips what `progress` says is done for a kind that `resumes` or `scans_table`, and updates it."""
    name = kind.name
    if kind.scans_table:
        if name not in progress.starts:  # The entry only marks the scan as done. The next revisit removes it.
            yield from run(kind, dry_run=dry_run)
            progress.starts[name] = kind.start
        return
    if not kind.resumes:
        yield from run(kind, dry_run=dry_run)
        return
    cutoff, final_until = cutoff_of(kind.days()), progress.final.get(name, kind.start)
    start = max(final_until, progress.starts.get(name, kind.start))
    is_final = start == final_until  # whether no row before the current position can ever expire
    for batch in run(replace(kind, start=start), cutoff=cutoff, dry_run=dry_run):
        is_final = is_final and batch.is_final
        if is_final:
            progress.final[name] = batch.after or ids.id_floor(max(0, cutoff))
        progress.starts[name] = batch.after or ids.id_floor(max(0, cutoff - OVERLAP_US))
        yield batch
