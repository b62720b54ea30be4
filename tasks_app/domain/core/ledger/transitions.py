"""Changes the state of a task. No other module does.

`add` creates tasks, `move` changes a task's state, `note` changes only other columns, and `also` adds any statement. A
flush writes them in the documented lock order:

    tasks (locked by the operation) -> sequences -> [inserts] -> resource keys -> queues -> count parts -> applications

A *count part* is a row in which one server counts a queue's tasks. The rows of fairness keys (`keys`) are protected by
the lock on their queue's row.

The ledger also sets each task's `Lane`. A READY task is in OPEN unless it has yielded or has a resource key. A
SCHEDULED task is in BACK_OFF if it waits for a retry or has snoozed. All other tasks are in the default lane, OPEN.

A new task is *unwritten* until the next flush, which inserts it with the changes that it has had by then.

A transaction can `flush` more than once, for example so that its claim sees the tasks that it has just requeued.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from django.conf import settings

from tasks_app import ids, states
from tasks_app.databases.columns import ATTEMPT_COLUMNS, AUDIT_COLUMNS, EVENT_COLUMNS, EventRow
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.core.ledger.statements import (
    TaskUpdate,
    UnwrittenTask,
    insert_tasks,
    update_attempts,
    update_tasks,
)
from tasks_app.domain.core.records import inquiry_rows, stopped, tags
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.fairness.ledger_keys import LedgerKeys
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.limits.holds import Holds
from tasks_app.domain.limits.quotas import Counters
from tasks_app.domain.sequences import sequences
from tasks_app.observability import tallies, telemetry
from tasks_app.observability.task_metrics import Ended, recorder
from tasks_app.rules.attempt_items import UNDECLARED, Declaration, Starter
from tasks_app.runtime.hints import DUE_SOON_US, Hint, HintKind, announcer, publish
from tasks_app.states import FINAL_STATES, LEASED, AttemptState, EventType, Lane, TaskState

_NO_LEASE: dict[str, Any] = {"attempt_id": None, "session_id": None, "lease_until": None, "started_at": None}


class IllegalMove(Exception):
    """A bug in the caller, never a bad request."""


class StaleGuard(Exception):
    """A guarded update matched fewer rows than were locked. The transaction is rolled back."""


class _Permit(NamedTuple):
    """The concurrency limits that a leased task counts against."""

    application_id: str
    namespace_id: str
    queue_id: str
    resource_ref: int | None


class _CountedEvent(NamedTuple):
    event: EventType
    queue_id: str
    handler_ref: int
    ran_us: int | None


class Ledger:
    def __init__(self, tx: Tx) -> None:
        self.tx = tx
        self.retry_priorities: dict[str, str | None] = {}  # by queue; a cache for finishing attempts
        self.checks_limits = True  # False for submissions that ignore the quotas
        self.counters = Counters()
        self._freed: Counter[_Permit] = Counter()  # how many were freed, less those that were taken
        self.keys = LedgerKeys()
        self.holds = Holds()  # the pauses that snoozing tasks ask for, which have nothing to do with the lane HELD
        self._added: list[TaskRow] = []
        self._reset()

    def _reset(self) -> None:
        """Empties the collections that each flush writes. Those in `__init__` wait for the last flush."""
        self.unwritten: dict[str, UnwrittenTask] = {}
        self._related_inserts: list[Query] = []  # the other rows of the unwritten tasks
        self._updates: dict[str, TaskUpdate] = {}
        # The changes of attempts, by column names and then by ID. Those with the same columns share one statement.
        self._attempts: dict[tuple[str, ...], dict[str, dict[str, Any]]] = defaultdict(dict)
        self._statements: list[Query] = []
        self._on_counts: dict[int, Callable[[int], None]] = {}  # by position in `_statements`
        self._audit_entries: list[Sequence[Any]] = []
        self._events: list[EventRow] = []
        self._begun: dict[str | None, Sequence[Any]] = {}  # the rows of new attempts, by ID
        self._resources = resource_keys.Changes()
        self.sequences = sequences.Changes()
        self._hints: list[Hint] = []
        self._ended: list[Ended] = []  # for metrics and the log
        self._failed: list[str] = []  # the IDs of unsuccessful tasks, for the endings that `on_failure` reads
        self._canceled_workflows: set[str] = set()  # those that may need an operator
        self._no_longer_unknown: list[str] = []
        # The events of ended and UNKNOWN tasks, each with its `handler_ref`, for the other kinds of ending. The module
        # `watches` records those that workers have asked for.
        self._endings: list[tuple[EventRow, int]] = []
        self._tag_rows: dict[str, dict[str, Any]] = {}  # the new columns for the tag index, by task
        self._counted: list[_CountedEvent] = []

    def move(
        self,
        task: TaskRow,
        to: TaskState,
        *,
        event: EventType | None = None,
        data: dict[str, Any] | None = None,
        changes: dict[str, Any] | None = None,
        is_lost: bool = False,
    ) -> None:
        """Moves a locked task to `to`, with further column `changes`, and updates `task` to match.

        Permits, counters, lease columns, lane and revision follow from the two states and the event.

        A task whose atomic work may have committed cannot end unsuccessfully. It becomes UNKNOWN instead, and an
        inquiry decides between SUCCEEDED and `to`. `is_lost` means that the running attempt ends without an outcome.
        """
        before = task.state
        if to not in states.TRANSITIONS[before]:
            raise IllegalMove(f"{before} -> {to}")
        if before is TaskState.UNKNOWN:
            self._no_longer_unknown.append(task.task_id)
        elif self._open_inquiry_before_ending(task, to, is_lost=is_lost):
            data = {**(data or {}), "ending": to.value}
            to, event = TaskState.UNKNOWN, EventType.UNKNOWN

        columns = _columns_of_move(task, to, changes)
        if to in FINAL_STATES:
            columns["finished_at"] = self.tx.now_us
            self._note_end(task, to, columns)
        if to in FINAL_STATES or to is TaskState.UNKNOWN:
            key = (task.queue_id, task.handler_ref)
            self._ended.append(Ended(key, task.task_id, to, task.attempts, columns.get("error_code")))

        self._write(task, columns, event, data)
        self._count(task, before, to)
        if task.resource_ref is not None:
            self._resources.note_move(task.resource_ref, (task.queue_id, task.handler_ref), before, to)
        self.keys.note_move(task, before, to)
        if to is TaskState.READY:
            self._hint_work_added(task)
        task.state = to

    def note(
        self,
        task: TaskRow,
        *,
        event: EventType | None = None,
        data: dict[str, Any] | None = None,
        changes: dict[str, Any] | None = None,
    ) -> None:
        """Changes other columns of a locked task, or records an event, and keeps the task's state."""
        self._write(task, dict(changes or {}), event, data)

    def add(self, tasks: Sequence[dict[str, Any]], related_inserts: Sequence[Query]) -> dict[str, TaskRow]:
        """Creates tasks from their columns, and returns them by ID. `flush` checks the quotas and assigns the lanes."""
        self._related_inserts += related_inserts
        added = {new.task.task_id: new for new in map(UnwrittenTask.of, tasks)}
        self.unwritten |= added
        for task, _ in added.values():
            self._added.append(task)
            self._events.append(_accepted_event(task))
            self.counters.add(task.queue_id, task.application_id, unfinished=1, running=0)
            self.keys.note_added(task)
            if task.state is TaskState.READY:
                self._note_waiting_for_resource_key(task)
        return {task_id: new.task for task_id, new in added.items()}

    def postpone(self, task: TaskRow, *, until: int) -> None:
        """Hides a READY task from claims, as after a yield. A sweep calls `requeue_yielded` at `until`."""
        if task.state is not TaskState.READY:
            raise IllegalMove(f"{task.state} cannot be postponed")
        self.note(task, changes={"lane": Lane.YIELDED.value, "visible_at": until})
        self._note_waiting_for_resource_key(task)
        self.keys.note_postponed(task)

    def requeue_yielded(self, task: TaskRow) -> None:
        if task.state is not TaskState.READY or task.lane != Lane.YIELDED:
            raise IllegalMove(f"{task.state} in lane {task.lane} is not yielded")
        self.note(task, changes={"lane": _ready_lane(task).value, "visible_at": None})
        self._note_waiting_for_resource_key(task)
        self.keys.note_ready(task)
        self._hint_work_added(task)

    def count_retry(self, task: TaskRow) -> None:
        """Counts a retry that has no event of its own."""
        self._counted.append(_CountedEvent(EventType.RETRY_SCHEDULED, task.queue_id, task.handler_ref, None))

    def note_undone(self, task: TaskRow) -> None:
        """Keeps a task that has just been canceled from counting as a stopped workflow."""
        self._canceled_workflows.discard(task.task_id)

    def also(self, sql: str, params: Sequence[Any], *, on_count: Callable[[int], None] | None = None) -> None:
        """Adds a statement to the next flush. `on_count` then gets the number of rows that it has matched."""
        if on_count is not None:
            self._on_counts[len(self._statements)] = on_count
        self._statements.append((sql, params))

    def write_audit(self, actor: Actor, action: str, row: TaskRow, *, revision: int | None = None, **more: Any) -> None:
        """Adds an audit entry, after `note` or `move`. `revision` is the earlier one; `more` goes to `audit.entry`."""
        if revision is not None:
            more |= {"revision_before": revision, "revision_after": row.revision}
        entry = audit.entry(self.tx, actor, action, "task", row.task_id, namespace_id=row.namespace_id, **more)
        self._audit_entries.append(entry)

    def begin_attempt(self, task: TaskRow, starter: Starter) -> None:
        attempt = (task.attempt_id, task.task_id, task.attempts, task.fencing_token)
        worker = (starter.session_id, starter.worker_name, settings.ORBIT.node_id)
        declared = starter.declarations.get(task.handler_ref, UNDECLARED)
        self._begun[task.attempt_id] = (*attempt, *worker, AttemptState.RUNNING.value, self.tx.now_us, *declared)

    def end_attempt(
        self, attempt_id: str, state: AttemptState, *, report_digest: bytes | None = None, error: str | None = None
    ) -> None:
        self.note_attempt(
            attempt_id, state=state.value, report_digest=report_digest, error=error, finished_at=self.tx.now_us
        )

    def note_attempt(self, attempt_id: str, **columns: Any) -> None:
        self._attempts[tuple(columns)][attempt_id] = columns

    def hint(self, hint: Hint) -> None:
        self._hints.append(hint)

    def notify_holder(self, task: TaskRow, kind: HintKind, reason: str) -> None:
        """Adds a hint for the session that has the lease, if any. Call it before the move that ends the lease."""
        if task.session_id is not None:
            self._hint_about(task, kind, session_id=task.session_id, attempt_id=task.attempt_id, detail=reason)

    @property
    def changed_queues(self) -> set[str]:
        return {*self.counters.queues, *self.keys.queues}

    @property
    def makes_tasks_claimable(self) -> bool:
        """Whether the next flush requeues a task, or may wake the next one of a resource key or sequence."""
        return bool(self._resources or self.sequences) or self._adds_work()

    def flush(self, *, is_last: bool = True) -> None:
        """Writes the collected changes.

        Counters and fairness keys come last in the lock order, so they wait for the transaction's last flush.

        Raises StaleGuard, RunningLimit, NoPermit, QueueFull, ApplicationFull or Restart.
        """
        if self.sequences:
            self._advance_sequences()
        if self._no_longer_unknown:
            self.also(*inquiry_rows.close_statement(self.tx, self._no_longer_unknown))
        if self._audit_entries:
            self.also(*insert_statement("orbit_audit_entry", AUDIT_COLUMNS, self._audit_entries))
        update = [update_tasks(self.tx, self._updates)] if self._updates else []
        first = [*update, *self._take_inserts()]
        row_counts = self._run([*first, *self._statements, *self._history_writes()], is_last=is_last)
        for position, on_count in self._on_counts.items():
            on_count(row_counts[len(first) + position])
        self.keys.note_tasks_written()  # From now on, a count of the task rows includes these changes.
        if is_last:
            self._hint_added_tasks()
            # Send no hint for a permit that this transaction took again: the woken claim would find nothing.
            self._hints += [_permit_freed(permit) for permit, count in self._freed.items() if count > 0]
            self._freed.clear()
            self.keys = LedgerKeys()
        self.tx.after_commit(partial(_announce, self._hints, self._ended, self._counted))
        if self._events or self._adds_work():
            self.tx.after_commit(partial(announcer.announce, adds_work=self._adds_work()))
        self._reset()

    def write_new_tasks(self) -> None:
        """Inserts the unwritten tasks now, and leaves all else to the flush."""
        self.tx.script(self._take_inserts())

    def _take_inserts(self) -> list[Query]:
        if not self.unwritten:
            return []
        inserts = [*self._related_inserts, insert_tasks(list(self.unwritten.values()))]
        self.unwritten, self._related_inserts = {}, []
        return self.tx.dialect.combine_writes(inserts)

    def _hint_added_tasks(self) -> None:
        """These hints wait for the last flush, because a task that this transaction claims is no work for others."""
        for task in self._added:
            if task.state is TaskState.READY:
                self._hint_work_added(task)
            elif task.state in LEASED:
                self._hint_about(task, HintKind.TASK_CHANGED, detail=TaskState.READY.value)
        scheduled = (task for task in self._added if task.state is TaskState.SCHEDULED)
        if any(task.available_at < task.created_at + DUE_SOON_US for task in scheduled):
            self.hint(Hint(HintKind.DUE_SOON))
        self._added = []

    def _advance_sequences(self) -> None:
        """Lets the next task of each changed sequence become its head, which makes it READY if it is due."""
        new_heads, writes = self.sequences.advance(self.tx)
        self._statements += writes
        for task, available_at, is_ready in new_heads:
            if is_ready:
                self.move(task, TaskState.READY, changes={"available_at": available_at})
            else:
                self.note(task, changes={"available_at": available_at})

    def _history_writes(self) -> list[Query]:
        writes: list[Query] = []
        if self._begun:
            columns = (*ATTEMPT_COLUMNS, *Declaration._fields)
            writes.append(insert_statement("orbit_attempt", columns, list(self._begun.values())))
        writes += [update_attempts(self.tx, rows) for rows in self._attempts.values()]
        if self._events:
            writes.append(insert_statement("orbit_event", EVENT_COLUMNS, self._events))
        writes += watches.record_statements(self.tx, self._endings, self._failed)
        if self._canceled_workflows:
            writes.append(stopped.record_statement(self.tx, self._canceled_workflows))
        if self._tag_rows:
            writes.append(tags.update_statement(self.tx, self._tag_rows))
        # Combined writes may run in any order, so they stay separate if two of them concern the same attempt.
        attempt_ids = list(self._begun)
        for rows in self._attempts.values():
            attempt_ids += rows.keys()
        writes_a_row_twice = len(set(attempt_ids)) < len(attempt_ids)
        return writes if writes_a_row_twice else self.tx.dialect.combine_writes(writes)

    def _run(self, writes: list[Query], *, is_last: bool) -> list[int]:
        """Sends the writes, and returns row counts that begin with theirs."""
        if is_last and not self._resources:
            return self._run_with_counters(writes)
        row_counts = self.tx.script(writes)
        self._check_guards(row_counts)
        if self._resources:  # They need further round trips, because they are locked and read after the tasks move.
            # Freed permits make waiting tasks claimable, and the fairness keys of those tasks must learn that.
            self.keys.note_opened(self._resources.update_permits(self.tx))
        if is_last:
            self._run_with_counters([])
        return row_counts

    def _run_with_counters(self, writes: list[Query]) -> list[int]:
        """Sends the last flush's `writes`, and updates the holds, the fairness keys and the counters."""
        if self.holds:
            self.holds.write(self.tx, lock=self.changed_queues)
            self.holds = Holds()
        counters = self.counters.take_writes(checks_limits=self.checks_limits)
        if self.keys:
            # The fairness keys choose the cheapest safe order for all statements, so they send the others too.
            row_counts = self.keys.write(self.tx, writes, counters)
        else:
            row_counts = self.tx.script([*writes, *counters.statements])
        if writes:
            self._check_guards(row_counts)
        # In both cases, the row counts begin with those of `writes`, and end with those of the counters.
        counters.check(row_counts[len(row_counts) - len(counters.statements) :])
        return row_counts

    def _check_guards(self, row_counts: list[int]) -> None:
        # `flush` puts the guarded update first.
        if self._updates and row_counts[0] != len(self._updates):
            raise StaleGuard(f"the guarded update matched {row_counts[0]} rows, {len(self._updates)} were locked")

    def _write(
        self, task: TaskRow, columns: dict[str, Any], event: EventType | None, data: dict[str, Any] | None
    ) -> None:
        """Collects a task's update and its event, and copies the new values, apart from the state, to `task`."""
        if event is not None:
            self._count_event(task, columns, event)
            self._add_event(task, columns, event, data)
        if columns:
            self._add_update(task, columns)
        for name, value in columns.items():
            if name != "state" and hasattr(task, name):
                setattr(task, name, value)
        is_rescheduled = "available_at" in columns and columns.get("state", task.state) == TaskState.SCHEDULED
        if is_rescheduled and task.available_at < self.tx.now_us + DUE_SOON_US:
            self.hint(Hint(HintKind.DUE_SOON))

    def _count_event(self, task: TaskRow, columns: Mapping[str, Any], event: EventType) -> None:
        if event is EventType.STARTED:
            return  # `starting.move_to_running` counts a start, with the time waited.
        # A release takes the attempt back if a claim has started the task, but no worker has run it.
        is_undone_start = event is EventType.RETRY_SCHEDULED and columns.get("attempts") == task.attempts - 1
        if is_undone_start:  # This is not a real retry.
            return
        now_us = self.tx.now_us
        ran_us = None
        # An attempt that ends clears `started_at`. If its lease has expired, its run time is not known.
        if "started_at" in columns and task.started_at is not None and task.has_lease(now_us):
            ran_us = now_us - task.started_at
        self._counted.append(_CountedEvent(event, task.queue_id, task.handler_ref, ran_us))

    def _add_event(self, task: TaskRow, columns: dict[str, Any], event: EventType, data: dict[str, Any] | None) -> None:
        now_us = self.tx.now_us
        if event not in states.EVENTS_WITHOUT_REVISION:
            columns["revision"] = task.revision + 1
            columns["updated_at"] = now_us
        row = EventRow(
            event_id=ids.new_id(now_us),
            namespace_id=task.namespace_id,
            task_id=task.task_id,
            queue_id=task.queue_id,
            type=event.value,
            revision=columns.get("revision", task.revision),
            state=columns.get("state", task.state.value),
            created_at=now_us,
            data=json.dumps(data, ensure_ascii=False, separators=(",", ":")) if data else None,
        )
        self._events.append(row)
        if row.state in FINAL_STATES or row.state == TaskState.UNKNOWN:
            self._endings.append((row, task.handler_ref))
        self._hint_about(task, HintKind.TASK_CHANGED, detail=row.state)
        if row.state in FINAL_STATES:
            self._erase_if_sensitive(task)

    def _add_update(self, task: TaskRow, columns: dict[str, Any]) -> None:
        """Merges a task's changes into one update, whose guard covers only the first. Later ones are checked here."""
        if task.task_id in self.unwritten:
            self.unwritten[task.task_id].columns.update(columns)
            return
        update = self._updates.setdefault(task.task_id, TaskUpdate(task.state, task.fencing_token, {}))
        expected_state = update.columns.get("state", update.state)
        expected_token = update.columns.get("fencing_token", update.fencing_token)
        if task.state != expected_state or task.fencing_token != expected_token:
            raise StaleGuard(f"task {task.task_id} was changed through another copy of its row")
        update.columns.update(columns)
        if task.sequence_key is not None:
            self.sequences.tasks[task.task_id] = task

    def _count(self, task: TaskRow, before: TaskState, to: TaskState) -> None:
        """Records how a move changes the numbers of unfinished and running tasks, and which permits it frees."""
        unfinished = -1 if to in FINAL_STATES else 0
        running = (to in LEASED) - (before in LEASED)
        if unfinished or running:
            self.counters.add(task.queue_id, task.application_id, unfinished=unfinished, running=running)
        permit = _Permit(task.application_id, task.namespace_id, task.queue_id, task.resource_ref)
        if running:
            self._freed[permit] -= running
        elif unfinished:  # The task ended without a lease. It still frees a place among the unfinished tasks.
            hint = _permit_freed(permit)
            repeats_last_hint = hint in self._hints[-1:]
            if not repeats_last_hint:
                self._hints.append(hint)

    def _hint_about(self, task: TaskRow, kind: HintKind, **more: Any) -> None:
        self.hint(Hint(kind, namespace_id=task.namespace_id, queue_id=task.queue_id, task_id=task.task_id, **more))

    def _hint_work_added(self, task: TaskRow) -> None:
        self._hint_about(task, HintKind.WORK_ADDED, handler_ref=task.handler_ref, priority=task.priority)

    def _adds_work(self) -> bool:
        return any(hint.kind is HintKind.WORK_ADDED for hint in self._hints)

    def _open_inquiry_before_ending(self, task: TaskRow, to: TaskState, *, is_lost: bool) -> bool:
        """Opens an inquiry if `to` is an unsuccessful end of work that may have committed. Returns whether it did."""
        if to not in states.REPLAYABLE:
            return False
        kind = inquiry_rows.kind_before_ending(task, is_being_lost=is_lost)
        if kind is None:
            return False
        inquiry_rows.open_inquiry(self.tx, task, kind, ending=to)
        return True

    def _note_end(self, task: TaskRow, to: TaskState, columns: Mapping[str, Any]) -> None:
        self.sequences.note_end(task, to)
        if task.tags is not None:
            self._tag_rows[task.task_id] = {"final_state": to.value, "handler_ref": task.handler_ref}
        if task.parent_task_id is not None:
            self.hint(Hint(HintKind.CHILD_ENDED, namespace_id=task.namespace_id, task_id=task.parent_task_id))
        # A task that a debounced call replaced has not failed.
        if to in states.REPLAYABLE and not columns.get("superseded_by"):
            self._failed.append(task.task_id)
        if stopped.may_apply(to, columns.get("steps", task.steps)):
            self._canceled_workflows.add(task.task_id)

    def _erase_if_sensitive(self, task: TaskRow) -> None:
        if task.is_sensitive:
            self.also("UPDATE orbit_erasure SET due_at = %s WHERE task_id = %s", [self.tx.now_us, task.task_id])

    def _note_waiting_for_resource_key(self, task: TaskRow) -> None:
        """Makes the flush review the lanes of the key's waiting tasks. With `held=0`, no permit changes hands."""
        if task.resource_ref is not None:
            self._resources.note(task.resource_ref, held=0, group=(task.queue_id, task.handler_ref))


def _accepted_event(task: TaskRow) -> EventRow:
    return EventRow(
        event_id=ids.new_id(task.created_at),
        namespace_id=task.namespace_id,
        task_id=task.task_id,
        queue_id=task.queue_id,
        type=EventType.ACCEPTED.value,
        revision=task.revision,
        state=task.state.value,
        created_at=task.created_at,
        data=json.dumps({"priority": task.priority}),
    )


def _columns_of_move(task: TaskRow, to: TaskState, changes: Mapping[str, Any] | None) -> dict[str, Any]:
    before = task.state
    columns: dict[str, Any] = {"state": to.value, **(changes or {})}
    if before is TaskState.UNKNOWN and to is not TaskState.CANCELED:
        # A newer debounced call marks an UNKNOWN task, so that a decision to retry cancels it instead. If the task
        # leaves UNKNOWN in any other way, it has not been replaced, and the mark must go.
        columns["superseded_by"] = None
    if before in LEASED and to not in LEASED:
        columns |= _NO_LEASE
    if to is TaskState.READY:
        columns.setdefault("lane", _ready_lane(task).value)
    elif before is TaskState.READY:
        columns |= {"lane": Lane.OPEN.value, "visible_at": None}
    elif to is TaskState.SCHEDULED:
        columns.setdefault("lane", Lane.BACK_OFF.value)
    elif before is TaskState.SCHEDULED:
        columns.setdefault("lane", Lane.OPEN.value)
    return columns


def _ready_lane(task: TaskRow) -> Lane:
    """A task with a resource key is hidden from claims (HELD) until `flush` finds a free permit for it."""
    return Lane.OPEN if task.resource_ref is None else Lane.HELD


def _announce(hints: list[Hint], ended: list[Ended], counted: list[_CountedEvent]) -> None:
    publish(*hints)
    for task in ended:
        recorder.ended(task)
    for counted_event in counted:
        tallies.count(*counted_event)
        if counted_event.event is EventType.RETRY_SCHEDULED:
            telemetry.RETRIES.inc()


def _permit_freed(permit: _Permit) -> Hint:
    application_id, namespace_id, queue_id, resource_ref = permit
    has_key = resource_ref is not None
    return Hint(HintKind.PERMIT_FREED, application_id, namespace_id, queue_id, resource_key=has_key)
