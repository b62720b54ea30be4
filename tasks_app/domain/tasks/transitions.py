"""Changes the state of a task. No other module does.

A verb decides and calls `Ledger.move`; the ledger collects guarded updates, events, attempts, permits and counters of
all tasks of the unit and writes them in the documented lock order:

    task rows (locked by the verb) -> resource keys -> [inserts] -> queue rows -> application rows

Rows that change alike are written by one statement, each guarded by id, expected state and fencing token; a row count
that differs from what was locked means that another actor was first although it could not be: the whole unit is
refused.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

from tasks_app import dialect, ids, tallies
from tasks_app.columns import ATTEMPT_COLUMNS, EVENT_COLUMNS
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.limits.quotas import counter_statements
from tasks_app.domain.tasks.rows import TaskRow
from tasks_app.hints import Hint, HintKind, publish
from tasks_app.states import (
    ENDS,
    EVENTS_WITHOUT_REVISION,
    HOLDS_RESOURCE_KEY,
    LEASED,
    AttemptState,
    EventType,
    Lane,
    TaskState,
    is_move,
)
from tasks_app.telemetry import task_ended
from tasks_app.transactions import Tx, insert_statement

_NO_HOLDER: dict[str, Any] = {"attempt_id": None, "session_id": None, "lease_until": None, "started_at": None}


class IllegalMove(Exception):
    """A move outside the table of states: a fault of the calling code, never of a request."""


class StaleGuard(Exception):
    """A guarded update matched fewer rows than were locked. The unit is rolled back."""


class Ledger:
    """The changes of one unit, written by `flush`."""

    def __init__(self, tx: Tx) -> None:
        self.tx = tx
        self._moves: dict[tuple[Any, ...], list[tuple[TaskRow, dict[str, Any]]]] = defaultdict(list)
        self._statements: list[tuple[str, Sequence[Any]]] = []
        self._events: list[Sequence[Any]] = []
        self._begun: list[Sequence[Any]] = []
        self._attempts: dict[tuple[str, ...], dict[str, Sequence[Any]]] = defaultdict(dict)  # columns -> id -> values
        self._queues: dict[str, list[int]] = defaultdict(lambda: [0, 0])
        self._applications: dict[str, list[int]] = defaultdict(lambda: [0, 0])
        self._resources = resource_keys.Changes()
        self._freed: Counter[tuple[str, str, int | None]] = Counter()  # namespace, queue, resource key -> permits
        self._hints: list[Hint] = []
        self._ended: list[TaskState] = []
        self._counted: list[tuple[EventType, str, int]] = []

    def move(
        self,
        task: TaskRow,
        to: TaskState,
        *,
        event: EventType | None = None,
        data: dict[str, Any] | None = None,
        changes: dict[str, Any] | None = None,
    ) -> TaskRow:
        """Moves a locked task to `to`. `changes` are further columns. Returns the row as it will be.

        Permits, counters, lease columns, lane, revision and the event follow from the two states; nobody else sets
        them.
        """
        before = task.state
        if not is_move(before, to):
            raise IllegalMove(f"{before} -> {to}")
        columns: dict[str, Any] = {"state": to.value, **(changes or {})}
        if before in LEASED and to not in LEASED:
            columns |= _NO_HOLDER
        if to is TaskState.READY:
            columns.setdefault("lane", (Lane.OPEN if task.resource_ref is None else Lane.HELD).value)
        elif before is TaskState.READY:
            columns |= {"lane": Lane.OPEN.value, "visible_at": None}
        elif TaskState.SCHEDULED in (before, to):  # scheduled again: it was tried, unless it waits on purpose
            columns.setdefault("lane", (Lane.BACK_OFF if to is TaskState.SCHEDULED else Lane.OPEN).value)
        if to in ENDS:
            columns["finished_at"] = self.tx.now_us
            if task.parent_task_id is not None:
                self._hints.append(
                    Hint(HintKind.CHILD_ENDED, namespace_id=task.namespace_id, task_id=task.parent_task_id)
                )
            self._ended.append(to)
        elif to is TaskState.UNKNOWN:
            self._ended.append(to)
        self._write(task, columns, event, data)
        self._count(task, before, to)
        task.state = to
        return task

    def note(
        self,
        task: TaskRow,
        *,
        event: EventType | None,
        data: dict[str, Any] | None = None,
        changes: dict[str, Any] | None = None,
    ) -> TaskRow:
        """Changes other columns of a locked task and keeps its state (a cancel request, a dismissal, a new lease)."""
        self._write(task, dict(changes or {}), event, data)
        return task

    def enter_line(self, task: TaskRow) -> TaskRow:
        """A yielded task whose delay is over stands in the line again, at the place that it never lost."""
        if task.state is not TaskState.READY or task.lane != Lane.YIELDED:
            raise IllegalMove(f"{task.state} in lane {task.lane} is not yielded")
        lane = Lane.OPEN if task.resource_ref is None else Lane.HELD
        self._write(task, {"lane": lane.value, "visible_at": None}, None, None)
        if task.resource_ref is not None:
            self._resources.note(task.resource_ref, held=0, group=(task.queue_id, task.handler_ref))
        self._hints.append(self._work_added(task))
        return task

    def also(self, sql: str, params: Sequence[Any]) -> None:
        """A further statement of this unit (attempts, audit), run after the tasks' own."""
        self._statements.append((sql, params))

    def write_audit(
        self,
        actor: Actor,
        action: str,
        row: TaskRow,
        *,
        revision: int | None = None,
        reason: str | None = None,
        data: dict[str, Any] | None = None,
    ) -> None:
        """An audit entry of what is done to a task, after its `note` or `move`; `revision` is the one before it."""
        self.also(
            *audit.statement(
                self.tx, actor, action, "task", row.task_id, namespace_id=row.namespace_id, reason=reason,
                revision_before=revision, revision_after=None if revision is None else row.revision, data=data,
            )
        )  # fmt: skip

    def begin_attempt(self, values: Sequence[Any]) -> None:
        """Records an attempt (`ATTEMPT_COLUMNS`); all of a unit are written by one statement."""
        self._begun.append(values)

    def end_attempt(
        self, attempt_id: str, state: AttemptState, *, report_digest: bytes | None = None, error: str | None = None
    ) -> None:
        """Ends a RUNNING attempt."""
        self.note_attempt(
            attempt_id, state=state.value, report_digest=report_digest, error=error, finished_at=self.tx.now_us
        )

    def note_attempt(self, attempt_id: str, **columns: Any) -> None:
        """Changes a RUNNING attempt; those of a unit that change alike are written by one statement."""
        self._attempts[tuple(columns)][attempt_id] = tuple(columns.values())

    def hint(self, hint: Hint) -> None:
        self._hints.append(hint)

    def running_change(self, queue_or_application_id: str) -> int:
        """By how much the unit will change the running tasks of a queue or an application, as far as it is known."""
        counters = self._queues if queue_or_application_id in self._queues else self._applications
        return counters[queue_or_application_id][1] if queue_or_application_id in counters else 0

    @property
    def changes_resource_keys(self) -> bool:
        return bool(self._resources)

    def flush(self, *, is_last: bool = True) -> None:
        """Writes everything collected so far. Raises StaleGuard, or QueueLimit / ApplicationLimit from the counters.

        The counters wait for the unit's last flush: they come last in the lock order.
        """
        updates = [self._update(shape, rows) for shape, rows in self._moves.items()]
        expected = [len(rows) for rows in self._moves.values()]
        script: list[tuple[str, Sequence[Any]]] = list(updates)
        keyed = bool(self._resources)
        rest: list[tuple[str, Sequence[Any]]] = list(self._statements)
        if self._begun:
            rest.append(insert_statement("orbit_attempt", ATTEMPT_COLUMNS, self._begun))
        rest += [_update_attempts(names, rows) for names, rows in self._attempts.items()]
        if self._events:
            rest.append(insert_statement("orbit_event", EVENT_COLUMNS, self._events))
        counters, check = counter_statements(*((self._queues, self._applications) if is_last else ({}, {})))
        if keyed:
            # The key's row decides lanes, and its waiters are looked at after the tasks moved: a round trip of its own.
            _expect(self.tx.script(script), expected)
            resource_keys.settle(self.tx, self._resources)
            check(self.tx.script([*rest, *counters])[len(rest) :])
        else:
            counts = self.tx.script([*script, *rest, *counters])
            _expect(counts[: len(expected)], expected)
            check(counts[len(expected) + len(rest) :])
        if is_last:
            # A permit that the unit took again is no news: whoever woke up for it would claim nothing.
            self._hints += [_permit_freed(*permit) for permit, count in self._freed.items() if count > 0]
            self._freed.clear()
            self._queues.clear()
            self._applications.clear()
        self._announce()
        self._moves.clear()
        self._attempts.clear()
        self._statements, self._begun, self._events = [], [], []
        self._hints, self._ended, self._counted = [], [], []
        self._resources = resource_keys.Changes()

    def _write(
        self, task: TaskRow, columns: dict[str, Any], event: EventType | None, data: dict[str, Any] | None
    ) -> None:
        if event is not None:
            if event is not EventType.STARTED:  # it is counted with its wait, by who starts it
                self._counted.append((event, task.queue_id, task.handler_ref))
            if event not in EVENTS_WITHOUT_REVISION:
                columns["revision"] = task.revision + 1
                columns["updated_at"] = self.tx.now_us
            state = columns.get("state", task.state.value)
            self._events.append(
                (
                    ids.new_id(self.tx.now_us),
                    task.namespace_id,
                    task.task_id,
                    task.queue_id,
                    event.value,
                    columns.get("revision", task.revision),
                    state,
                    self.tx.now_us,
                    json.dumps(data, ensure_ascii=False, separators=(",", ":")) if data else None,
                )
            )
            self._hints.append(
                Hint(
                    HintKind.TASK_CHANGED,
                    namespace_id=task.namespace_id,
                    queue_id=task.queue_id,
                    task_id=task.task_id,
                    detail=state,
                )
            )
        if columns:
            # The guard is what the row was when it was locked; what it becomes is remembered on the row object.
            self._moves[task.state, tuple(columns)].append((_guard(task), columns))
        for name, value in columns.items():
            if name != "state" and hasattr(task, name):
                setattr(task, name, value)

    def _update(self, shape: tuple[Any, ...], rows: list[tuple[TaskRow, dict[str, Any]]]) -> tuple[str, list[Any]]:
        before, names = shape
        rows.sort(key=lambda row: row[0].task_id)
        task_ids = [task.task_id for task, _ in rows]
        assignments: list[str] = []
        params: list[Any] = []
        for name in names:
            sql, column_params = _assign(name, "task_id", task_ids, [columns[name] for _, columns in rows])
            assignments.append(sql)
            params += column_params
        tokens = [task.fencing_token for task, _ in rows]
        if all(token == tokens[0] for token in tokens):
            guard, guard_params = "%s", [tokens[0]]
        else:
            guard, guard_params = dialect.case_by_id(
                "task_id", [(task.task_id, task.fencing_token) for task, _ in rows]
            )
        sql = (
            f"UPDATE orbit_task SET {', '.join(assignments)}"
            f" WHERE task_id IN ({dialect.placeholders(rows)}) AND state = %s AND fencing_token = {guard}"
        )
        return sql, [*params, *task_ids, before.value, *guard_params]

    def _count(self, task: TaskRow, before: TaskState, to: TaskState) -> None:
        unfinished = -1 if to in ENDS else 0
        running = (to in LEASED) - (before in LEASED)
        if unfinished or running:
            for counters in (self._queues[task.queue_id], self._applications[task.application_id]):
                counters[0] += unfinished
                counters[1] += running
        if task.resource_ref is not None:
            held = (to in HOLDS_RESOURCE_KEY) - (before in HOLDS_RESOURCE_KEY)
            self._resources.note(
                task.resource_ref,
                held=held,
                group=(task.queue_id, task.handler_ref) if TaskState.READY in (before, to) else None,
            )
        permit = (task.namespace_id, task.queue_id, task.resource_ref)
        if running:
            self._freed[permit] -= running
        elif unfinished:
            self._hints.append(_permit_freed(*permit))
        if to is TaskState.READY:
            self._hints.append(self._work_added(task))

    @staticmethod
    def _work_added(task: TaskRow) -> Hint:
        return Hint(
            HintKind.WORK_ADDED,
            namespace_id=task.namespace_id,
            queue_id=task.queue_id,
            task_id=task.task_id,
            handler_ref=task.handler_ref,
            priority=task.priority,
        )

    def _announce(self) -> None:
        hints, ended, counted = tuple(self._hints), tuple(self._ended), tuple(self._counted)

        def tell() -> None:
            publish(*hints)
            task_ended(ended)
            for one in counted:
                tallies.count(*one)

        if hints or ended or counted:
            self.tx.after_commit(tell)


def _permit_freed(namespace_id: str, queue_id: str, resource_ref: int | None) -> Hint:
    has_key = resource_ref is not None
    return Hint(HintKind.PERMIT_FREED, namespace_id=namespace_id, queue_id=queue_id, resource_key=has_key)


def _update_attempts(names: Sequence[str], rows: dict[str, Sequence[Any]]) -> tuple[str, list[Any]]:
    attempt_ids = sorted(rows)
    assignments: list[str] = []
    params: list[Any] = []
    for place, name in enumerate(names):
        sql, column_params = _assign(name, "attempt_id", attempt_ids, [rows[one][place] for one in attempt_ids])
        assignments.append(sql)
        params += column_params
    sql = (
        f"UPDATE orbit_attempt SET {', '.join(assignments)}"
        f" WHERE attempt_id IN ({dialect.placeholders(attempt_ids)}) AND state = %s"
    )
    return sql, [*params, *attempt_ids, AttemptState.RUNNING.value]


def _assign(column: str, key: str, keys: Sequence[str], values: Sequence[Any]) -> tuple[str, list[Any]]:
    """`column = …` for rows that are told apart by `key`; a CASE only where their values differ."""
    if all(value == values[0] for value in values):
        return f"{column} = %s", [values[0]]
    sql, params = dialect.case_by_id(key, list(zip(keys, values, strict=True)))
    return f"{column} = {sql}", params


def _guard(task: TaskRow) -> TaskRow:
    """The identity and token that the update is guarded by, as they are now."""
    copy = object.__new__(TaskRow)
    copy.task_id, copy.fencing_token = task.task_id, task.fencing_token
    return copy


def _expect(counts: Sequence[int], expected: Sequence[int]) -> None:
    if list(counts) != list(expected):
        raise StaleGuard(f"guarded updates matched {counts} rows, {expected} were locked")
