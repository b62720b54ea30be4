"""Locks tasks and reads their rows as plain values.

A running task has three time limits. `lease_until` is when its lease expires unless the worker renews it. `stop_by` is
its deadline or timeout, whichever comes first, plus a grace period. `granted_until` is when the worker must stop it.

Most leases end by `stop_by`, so that `granted_until` equals `lease_until`. Only the lease of a task that `keeps_place`
is extended further. That keeps the task RUNNING until its code has stopped, but does not allow the worker more time.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, fields
from operator import attrgetter

from django.conf import settings

from tasks_app.contract.limits import NO_SUCH_TASK
from tasks_app.contract.retries import RetryPolicy, mode_of
from tasks_app.contract.rulings import Running
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Preparable, Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, NotFound, RevisionConflict, first_or_not_found
from tasks_app.instants import NEVER_AT, US_PER_MS, US_PER_SECOND
from tasks_app.limits import AGED_STEP_SECONDS
from tasks_app.models import Task
from tasks_app.rules.attempt_items import Answer, AttemptRef, Result
from tasks_app.states import Lane, Steps, TaskState


@dataclass(slots=True)
class TaskRow:
    """A task without its payload, result and error, which are large and seldom needed."""

    task_id: str
    namespace_id: str
    application_id: str
    queue_id: str
    handler_ref: int
    state: TaskState
    lane: int
    revision: int
    priority: int
    tier: int
    attempts: int
    max_attempts: int
    losses: int  # how often its attempts were lost; a wait resets it
    retry_mode: str
    initial_backoff_ms: int
    max_backoff_ms: int
    multiplier: int
    available_at: int
    visible_at: int | None  # in the lane YIELDED: when claims see the task again
    deadline_at: int | None
    attempt_timeout_ms: int | None
    resource_ref: int | None
    fencing_token: int
    attempt_id: str | None
    session_id: str | None
    lease_until: int | None
    started_at: int | None
    cancel_requested_at: int | None
    yields: int  # how often its reservation has yielded
    yieldable: bool  # False once it has yielded `max_yields` times
    replayed_as: str | None
    created_at: int
    steps: int  # a value of `Steps`, which summarizes the task's recorded steps
    parent_task_id: str | None
    fairness_key: str | None
    replayed_from: str | None
    origin: str | None
    is_sensitive: bool | None
    retry_on_request: bool | None  # The retry mode ON_REQUEST is stored as NEVER with this flag.
    tags: str | None = None
    sequence_key: str | None = None
    sequence_continues: bool | None = None  # whether its sequence continues if it fails
    first_task_id: str | None = None  # for a replay that inherits steps and children: the task that began its work
    unique_key: str | None = None
    is_debounced: bool | None = None
    follows_id: str | None = None  # the started task with its debounce key that must end before it starts
    restored_at: int | None = None

    @property
    def may_have_run(self) -> bool:
        return self.restored_at is not None

    @property
    def dispatch_at(self) -> int:
        """The value that the database computes for the column of this name."""
        return self.available_at - (self.priority + self.tier) * AGED_STEP_SECONDS * US_PER_SECOND

    @property
    def has_exclusive_key(self) -> bool:
        return self.resource_ref is not None or self.unique_key is not None or bool(self.is_debounced)

    @property
    def excludes_others(self) -> bool:
        """Whether a key or a sequence makes other tasks wait until its code has stopped."""
        return self.has_exclusive_key or self.sequence_key is not None

    @property
    def keeps_place(self) -> bool:
        """Whether it stays RUNNING after `stop_by`, for as long as its worker reports that its code runs.

        A task that excludes others does, so that none of them starts beside it. So does a task whose deadline has
        passed by `stop_by`, which would otherwise be EXPIRED although it may still succeed. All other tasks end at
        their timeout, because programs rely on that to get past a function that hangs.
        """
        return self.excludes_others or self.is_past_deadline(self.stop_by)

    @property
    def attempt_timeout_at(self) -> int | None:
        if self.started_at is None or self.attempt_timeout_ms is None:
            return None
        return self.started_at + self.attempt_timeout_ms * US_PER_MS

    @property
    def stop_by(self) -> int:
        limits = [limit for limit in (self.deadline_at, self.attempt_timeout_at) if limit is not None]
        return min(limits) + settings.ORBIT.finish_grace_ms * US_PER_MS if limits else NEVER_AT

    @property
    def granted_until(self) -> int:
        lease_until = self.lease_until or 0
        lease_may_pass_limits = self.state is TaskState.RUNNING and self.keeps_place
        return min(lease_until, self.stop_by) if lease_may_pass_limits else lease_until

    def is_past_deadline(self, now_us: int) -> bool:
        return self.deadline_at is not None and self.deadline_at <= now_us

    def has_lease(self, now_us: int) -> bool:
        """An expired lease does not count, even before a sweep has processed it."""
        return self.lease_until is not None and self.lease_until > now_us

    def yield_has_ended(self, now_us: int) -> bool:
        return self.lane == Lane.YIELDED and self.visible_at is not None and self.visible_at <= now_us

    def is_held_by(self, ref: AttemptRef, state: TaskState) -> bool:
        if self.state is not state or self.namespace_id != ref.namespace_id:
            return False
        return self.attempt_id == ref.attempt_id and self.fencing_token == ref.fencing_token

    def as_running(self) -> Running:
        mode = mode_of(self.retry_mode, self.retry_on_request)
        return Running(
            retry=RetryPolicy(mode, self.max_attempts, self.initial_backoff_ms, self.max_backoff_ms, self.multiplier),
            attempts=self.attempts,
            max_attempts=self.max_attempts,
            losses=self.losses,
            deadline_at=self.deadline_at,
            attempt_timeout_at=self.attempt_timeout_at,
            cancel_requested=self.cancel_requested_at is not None,
            has_open_step=self.steps == Steps.OPEN,
        )


TASK_FIELDS = tuple(field.name for field in fields(TaskRow))
TASK_COLUMNS = ", ".join(TASK_FIELDS)


def from_columns(values: Sequence[object]) -> TaskRow:
    row = TaskRow(*values)  # type: ignore[arg-type]
    row.state = TaskState(row.state)
    row.yieldable = bool(row.yieldable)
    return row


def lock(tx: Tx, task_ids: Collection[str], *, skip_locked: bool = False) -> dict[str, TaskRow]:
    """Locks tasks in ID order, and leaves out missing or skipped ones."""
    rows = tx.rows(*_lock_query(tx, task_ids, skip_locked)) if task_ids else []
    return {values[0]: from_columns(values) for values in rows}


def _lock_query(tx: Tx, task_ids: Collection[str], skip_locked: bool) -> Query:
    sql = (
        f"SELECT {TASK_COLUMNS} FROM orbit_task{tx.dialect.force_primary_key()}"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)}) ORDER BY task_id"
        f"{tx.dialect.for_update(skip_locked=skip_locked)}"
    )
    return Preparable(sql), sorted(task_ids)


class LockedTasks:
    """Locks the tasks that workers' messages name. The clock is read in the same round trip, after the locks.

    `with_clock` is a list of the caller's queries that read the clock too. They replace the query for the clock, their
    results are in `also_read`, and the caller must set the transaction's time from them.
    With `wait=False`, tasks that another transaction has locked are skipped and listed in `busy`.
    """

    def __init__(self, tx: Tx, task_ids: Collection[str], *, wait: bool, with_clock: Sequence[Query] = ()) -> None:
        locks = [_lock_query(tx, task_ids, not wait)] if task_ids else []
        results = tx.queries(*locks, *(with_clock or [tx.now_query()]))
        locked, self.also_read = results[0] if locks else [], results[len(locks) :]
        if not with_clock:
            (((now_us,),),) = self.also_read  # one query, with one row and one column
            tx.set_now(now_us)
        self._tx = tx
        self.rows: dict[str, TaskRow] = {values[0]: from_columns(values) for values in locked}
        self.busy: set[str] = set()
        if not wait:
            not_locked = [task_id for task_id in task_ids if task_id and task_id not in self.rows]
            self.busy = _existing(tx, not_locked)

    def running(self, ref: AttemptRef) -> TaskRow | None:
        row = self.rows.get(ref.task_id)
        is_running = row is not None and row.is_held_by(ref, TaskState.RUNNING) and row.has_lease(self._tx.now_us)
        return row if is_running else None

    def refusal(self, ref: AttemptRef) -> Result:
        return Result(ref.attempt_id, Answer.LOCKED if ref.task_id in self.busy else Answer.LOST)


def _existing(tx: Tx, task_ids: Sequence[str]) -> set[str]:
    if not task_ids:
        return set()
    index = tx.dialect.force_primary_key()
    sql = f"SELECT task_id FROM orbit_task{index} WHERE task_id IN ({dialect.placeholders(task_ids)})"
    return {task_id for (task_id,) in tx.rows(sql, task_ids)}


def held_by_session(tx: Tx, session_id: str, queue_ids: Sequence[str]) -> tuple[TaskRow, ...]:
    index = tx.dialect.force_index("task_to_claim")
    # Each state has its own SELECT, because with `state IN`, old statistics can make MariaDB read the whole queue.
    in_state = (
        f"SELECT {TASK_COLUMNS} FROM orbit_task{index} WHERE queue_id IN ({dialect.placeholders(queue_ids)})"
        " AND state = %s AND session_id = %s AND lease_until > %s"
    )
    params = [value for state in ("RESERVED", "RUNNING") for value in (*queue_ids, state, session_id, tx.now_us)]
    rows = tx.rows(tx.dialect.union_all([in_state, in_state]), params)
    granted = [task for task in map(from_columns, rows) if task.granted_until > tx.now_us]
    return tuple(sorted(granted, key=attrgetter("attempt_id")))


def lock_own(tx: Tx, principal: Principal, task_id: str) -> TaskRow:
    return require_visible(principal, lock(tx, [task_id]).get(task_id))


def require_visible(principal: Principal, row: TaskRow | None) -> TaskRow:
    if row is None or row.namespace_id != principal.namespace_id:
        raise NotFound(NO_SUCH_TASK)
    principal.require_queue(row.queue_id)
    return row


def require_own(principal: Principal, task_id: str) -> None:
    """Like `require_visible`, but reads the task's queue itself, without a lock."""
    own = Task.objects.filter(task_id=task_id, namespace_id=principal.namespace_id)
    principal.require_queue(first_or_not_found(own.values_list("queue_id", flat=True), NO_SUCH_TASK))


def require_revision(row: TaskRow, revision: int) -> None:
    if row.revision != revision:
        raise RevisionConflict.about(
            "revision", "the task has changed since the given revision", current=str(row.revision)
        )


def wrong_state(row: TaskRow, reason: str, message: str) -> FailedPrecondition:
    return FailedPrecondition.about("state", reason, message, state=row.state.value)
