"""Records and reads the steps of tasks.

Workers report these events:

- BEGUN: a once-only step is about to start. Its work starts after the commit, and it is open until it has an outcome.
- DONE: the step completed with this result. A repeatable step reports only this event.
- UNDONE: the step definitely had no effect, so it may run again. Its row stays, but readers leave it out.
"""

import json
from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from operator import attrgetter
from typing import Any

from tasks_app import ids
from tasks_app.databases import crash_points, dialect
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.core.ledger import restored
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows
from tasks_app.domain.core.records.rows import LockedTasks, TaskRow, require_own
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows.step_records import Kind, conceal, decode, wait_kind_of_old_worker
from tasks_app.instants import format_rfc3339
from tasks_app.limits import FRAME_BYTES_MAX, KIB, NAME_LENGTH_MAX, STEP_RESULTS_BYTES_MAX, STEPS_MAX
from tasks_app.models import Step, Task
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Answer, RecordedStep, Result, StartItem, StepEvent, StepItem
from tasks_app.states import EventType, Steps, StepState

CONFLICT, LIMIT = "STEP_CONFLICT", "STEP_LIMIT"  # the codes of StepRefused
STEPS_BYTES_MAX = FRAME_BYTES_MAX - 64 * KIB  # per response to `start`; the steps of a single task always fit
_ENTRY_BYTES = 64  # overhead of a step in a message, excluding its name and result
_ENTRY_BYTES_MAX = _ENTRY_BYTES + 4 * NAME_LENGTH_MAX
# ends the name of an *outcome copy*, a step that caches the outcomes of a gather's children
_OUTCOMES_SUFFIX = ":ended"
FINISHED = (StepState.DONE, StepState.SIGNAL)
FRAME_FULL = f"a task's steps and signals must not exceed {STEPS_BYTES_MAX} bytes in total, including their names"


class StepRefused(Exception):
    """The step contradicts the record, or exceeds a limit. Nothing was changed."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code, self.message = code, message


def record(items: Sequence[StepItem], *, wait: bool = True) -> list[Result]:
    """Records the events in one transaction. Without `wait`, a task that another transaction has locked is skipped.

    Each answer is RECORDED, ALREADY (a repeat), LOST (the attempt no longer owns the task), LOCKED (skipped) or
    INVALID.
    """
    if not items:
        return []
    results = run_idempotent_transaction(lambda tx: _record_in(tx, items, wait=wait))
    crash_points.point("step.committed")
    for item, result in zip(items, results, strict=True):
        if result.answer is Answer.RECORDED:
            telemetry.STEPS.labels(event=item.event.value).inc()
    return results


def _record_in(tx: Tx, items: Sequence[StepItem], *, wait: bool) -> list[Result]:
    tasks = LockedTasks(tx, {item.ref.task_id for item in items}, wait=wait)
    by_task = load(tx, tasks.rows.values(), {item.name for item in items})
    ledger = Ledger(tx)
    results = []
    # After a restore, a once-only step may have run although its record is lost. If such a step begins here, its task
    # is *in doubt*: the worker is answered LOST, so that it does not run the step, and the task becomes UNKNOWN.
    in_doubt: set[str] = set()
    for item in items:
        row = tasks.running(item.ref)
        if row is None or row.task_id in in_doubt:
            # The report is refused, but it shows that the attempt's code still runs, so an inquiry must wait.
            inquiry_rows.restart_wait(tx, tasks.rows.get(item.ref.task_id), item.ref)
            results.append(tasks.refusal(item.ref))
            continue
        task_steps = by_task[row.task_id]
        may_be_repeat = task_steps.may_repeat_lost_step(item)
        try:
            answer = task_steps.report(item)
        except StepRefused as refused:
            results.append(Result(item.ref.attempt_id, Answer.INVALID, code=refused.code, message=refused.message))
            continue
        if may_be_repeat:
            in_doubt.add(row.task_id)
            results.append(Result(item.ref.attempt_id, Answer.LOST))
        else:
            # The answer reports a cancel too, because the message `cancel` may reach the worker after its next step has
            # begun.
            results.append(Result(item.ref.attempt_id, answer, cancel_requested=row.cancel_requested_at is not None))
        if answer is Answer.RECORDED:
            event = EventType(f"STEP_{item.event.value}")
            ledger.note(row, event=event, data={"attempt": row.attempts, "step": item.name})
    for task_id, changes in write(ledger, by_task.values()).items():
        ledger.note(tasks.rows[task_id], changes=changes)
    if in_doubt:
        _make_unknown(ledger, [tasks.rows[task_id] for task_id in sorted(in_doubt)])
    ledger.flush()
    crash_points.point("step.before_commit")
    return results


def _make_unknown(ledger: Ledger, rows: Sequence[TaskRow]) -> None:
    ledger.flush(is_last=False)  # `open_step_as_details` reads the open steps from the database.
    for row in rows:
        restored.make_unknown(ledger, row, step_details=open_step_as_details(row.task_id))


@dataclass(slots=True)
class _Step:
    task_id: str
    name: str
    step_id: str
    number: int
    state: str
    size: int = 0
    result: str | None = None
    attempt: int = 0
    begun_at: int | None = None
    done_at: int | None = None
    decided_by: str | None = None  # the operator who entered the result
    # For a step with a reconcile function: how long its effects may take to arrive, and what to ask the worker.
    reconcile_after_ms: int | None = None
    reconcile_call: str | None = None
    wait_kind: str | None = None  # for the record of a wait, whose result is its deadline: a sleep or a signal


_COLUMNS = tuple(_Step.__annotations__)


@dataclass(slots=True)
class TaskSteps:
    """The steps of one locked task that this transaction refers to, and the count and size of all its steps."""

    tx: Tx
    row: TaskRow
    steps: dict[str, _Step] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    sizes: Counter[str] = field(default_factory=Counter)  # bytes of results, by state
    last_number: int = 0
    changed: set[str] = field(default_factory=set)
    copies: list[_Step] | None = None  # the cache of `_outcome_copies`; loaded only at a limit

    def report(self, item: StepItem) -> Answer:
        """Applies a worker's event, and returns RECORDED or ALREADY. Raises StepRefused."""
        step = self.steps.get(item.name)
        before = StepState.UNDONE if step is None else step.state
        after = StepState.OPEN if item.event is StepEvent.BEGUN else StepState(item.event.value)
        result = (item.result or "null") if item.event is StepEvent.DONE else None
        if step is not None and (step.state, step.result, step.attempt) == (after, result, self.row.attempts):
            return Answer.ALREADY
        if item.event is StepEvent.UNDONE and before != StepState.OPEN:
            raise StepRefused(CONFLICT, f"step {item.name!r} is not open")
        if before == StepState.DONE:
            raise StepRefused(CONFLICT, f"step {item.name!r} is done")
        if item.event is StepEvent.BEGUN and self.counts[StepState.OPEN]:
            raise StepRefused(CONFLICT, "another step is open: report its outcome first")
        step = self.put(item.name, after, result)
        step.reconcile_after_ms, step.reconcile_call = item.reconcile_after_ms, item.reconcile_call
        step.wait_kind = item.wait_kind or wait_kind_of_old_worker(result)
        return Answer.RECORDED

    def may_repeat_lost_step(self, item: StepItem) -> bool:
        """Whether this begins a once-only step that may already have run, before the database was restored.

        If the step has begun before, that doubt has already been settled.
        """
        step = self.steps.get(item.name)
        is_first_start = item.event is StepEvent.BEGUN and (step is None or step.begun_at is None)
        return is_first_start and self.row.may_have_run

    def put(self, name: str, state: StepState, result: str | None) -> _Step:
        """Creates or changes a record in memory, for `write` to store. Raises StepRefused at a limit."""
        step, now_us = self.steps.get(name), self.tx.now_us
        size = result_bytes(result)
        is_new = step is None or step.state == StepState.UNDONE
        added_bytes = size if step is None else max(0, size - step.size)
        if state in (StepState.OPEN, StepState.DONE):
            is_outcome_copy = name.endswith(_OUTCOMES_SUFFIX)
            if not is_outcome_copy:  # One copy does not displace another.
                self._make_room(added_bytes, is_new=is_new)
            self._require_budget(added_bytes, is_new=is_new)
        if state is not StepState.UNDONE:
            self._require_room_in_frame(entry_bytes(name, size) if is_new else added_bytes)
        if step is None:
            self.last_number += 1
            step = _Step(self.row.task_id, name, ids.new_id(now_us), self.last_number, state.value)
            self.steps[name] = step
        else:
            self.counts[step.state] -= 1
            self.sizes[step.state] -= step.size
        self.counts[state] += 1
        self.sizes[state] += size
        if state is StepState.OPEN:
            step.begun_at = now_us
        step.state = state.value
        step.size = size
        step.result = result
        step.wait_kind = None
        step.attempt = self.row.attempts
        step.done_at = now_us if state in FINISHED else None
        self.changed.add(name)
        return step

    def _make_room(self, added_bytes: int, *, is_new: bool) -> None:
        """Drops outcome copies, if that lets a step fit within the limits. A worker then reads the outcomes again."""
        added_steps = 1 if is_new else 0
        excess_steps = self.counts[StepState.OPEN] + self.counts[StepState.DONE] + added_steps - STEPS_MAX
        excess_bytes = self.sizes[StepState.DONE] + added_bytes - STEP_RESULTS_BYTES_MAX
        if excess_steps <= 0 and excess_bytes <= 0:
            return
        copies = [copy for copy in self._outcome_copies if copy.state == StepState.DONE]
        for count, freed_bytes in enumerate(accumulate(copy.size for copy in copies), start=1):
            if count >= excess_steps and freed_bytes >= excess_bytes:
                for copy in copies[:count]:
                    self.put(copy.name, StepState.UNDONE, None)
                return

    @property
    def _outcome_copies(self) -> list[_Step]:
        """The outcome copies, in the order in which to drop them.

        The largest come first. Those with a failure come last, because a child's replay can change its outcome.
        """
        if self.copies is None:
            activities = decode(Step.objects.filter(task_id=self.row.task_id, state=StepState.DONE))
            names = [
                activity.last.name
                for activity in activities
                if activity.kind is Kind.GATHER and activity.last is not None
            ]
            if names:
                # The steps that are already loaded take precedence, because this transaction may have changed them.
                self.steps = load(self.tx, [self.row], names)[self.row.task_id].steps | self.steps
            copies = [self.steps[name] for name in names]
            self.copies = sorted(copies, key=lambda copy: (_has_failure(copy), -copy.size))
        return self.copies

    def _require_budget(self, added_bytes: int, *, is_new: bool) -> None:
        """Enforces the limits on steps. Signals do not count, because other clients send them, and have their own."""
        if is_new and self.counts[StepState.OPEN] + self.counts[StepState.DONE] >= STEPS_MAX:
            raise StepRefused(LIMIT, f"a task can have at most {STEPS_MAX} steps")
        if self.sizes[StepState.DONE] + added_bytes > STEP_RESULTS_BYTES_MAX:
            message = f"the results of a task's steps must not exceed {STEP_RESULTS_BYTES_MAX} bytes in total"
            raise StepRefused(LIMIT, message)

    def _require_room_in_frame(self, added_bytes: int) -> None:
        # The query is skipped if the steps fit even with the longest names.
        upper_bound = self.sizes.total() + _ENTRY_BYTES_MAX * self.counts.total()
        if not added_bytes or upper_bound + added_bytes <= STEPS_BYTES_MAX:
            return
        sql = f"SELECT COALESCE(SUM({_entry_bytes_sql(self.tx)}), 0) FROM orbit_step WHERE task_id = %s"
        ((stored_bytes,),) = self.tx.rows(sql, [self.row.task_id])
        if int(stored_bytes) + added_bytes + self._unwritten_bytes() > STEPS_BYTES_MAX:
            raise StepRefused(LIMIT, FRAME_FULL)

    def _unwritten_bytes(self) -> int:
        return sum(entry_bytes(name, self.steps[name].size) for name in self.changed)


def _has_failure(copy: _Step) -> bool:
    outcomes = json.loads(copy.result or "null", parse_int=float)  # `int` refuses very long numbers.
    if not isinstance(outcomes, list):
        return False
    return any(isinstance(outcome, dict) and outcome.get("state") != "SUCCEEDED" for outcome in outcomes)


def result_bytes(result: str | None) -> int:
    return 0 if result is None or result == "null" else len(result.encode())


def _entry_bytes_sql(tx: Tx) -> str:
    # JSON escapes each quote and backslash in the name, which adds a byte.
    quote, backslash = tx.dialect.character(34), tx.dialect.character(92)
    escapes = f"LENGTH(name) - LENGTH(REPLACE(REPLACE(name, {quote}, ''), {backslash}, ''))"
    return f"size + {tx.dialect.byte_length('name')} + {escapes} + {_ENTRY_BYTES}"


def entry_bytes(name: str, size: int) -> int:
    """Returns the size of a record in a frame. This must agree with `_entry_bytes_sql`."""
    return size + len(name.encode()) + name.count('"') + name.count("\\") + _ENTRY_BYTES


def bytes_of_signals(tx: Tx, task_id: str) -> int:
    sql = f"SELECT COALESCE(SUM({_entry_bytes_sql(tx)}), 0) FROM orbit_step WHERE task_id = %s AND state = 'SIGNAL'"
    return int(tx.rows(sql, [task_id])[0][0])


def load(tx: Tx, rows: Iterable[TaskRow], names: Iterable[str]) -> dict[str, TaskSteps]:
    """Reads each task's totals, and its steps with these `names`."""
    by_task = {row.task_id: TaskSteps(tx, row) for row in rows}
    if not by_task:
        return by_task
    names = sorted(names)
    in_order, by_name = _of_tasks(tx, by_task), _of_tasks(tx, by_task, by_name=True)
    totals, named = tx.queries(
        (f"SELECT task_id, state, COUNT(*), SUM(size), MAX(number) {in_order} GROUP BY task_id, state", [*by_task]),
        (f"SELECT {', '.join(_COLUMNS)} {by_name} AND name IN ({dialect.placeholders(names)})", [*by_task, *names]),
    )
    for task_id, state, count, size, number in totals:
        task_steps = by_task[task_id]
        task_steps.counts[state] = int(count)
        task_steps.sizes[state] = int(size)
        task_steps.last_number = max(task_steps.last_number, int(number))
    for values in named:
        step = _Step(*values)
        by_task[step.task_id].steps[step.name] = step
    return by_task


def write(ledger: Ledger, tasks: Iterable[TaskSteps]) -> dict[str, dict[str, Any]]:
    """Writes the changed steps, and returns the columns of each task that change with them."""
    changed = [task for task in tasks if task.changed]
    values_of = attrgetter(*_COLUMNS)
    rows = [values_of(task.steps[name]) for task in changed for name in sorted(task.changed)]
    if rows:
        ledger.also(*ledger.tx.dialect.insert_or_replace("orbit_step", "step_id", _COLUMNS, rows))
    task_changes = {}
    for task in changed:
        states = {state for state, count in task.counts.items() if count > 0}
        task_changes[task.row.task_id] = _task_changes(ledger.tx, task.row, status_of(states))
    return task_changes


def status_of(states: Container[str]) -> Steps:
    if StepState.OPEN in states:
        return Steps.OPEN
    if StepState.DONE in states:
        return Steps.RECORDED
    return Steps.SIGNALS if StepState.SIGNAL in states else Steps.NONE


def _task_changes(tx: Tx, row: TaskRow, status: Steps) -> dict[str, Any]:
    """Returns the task's columns that change with the status of its steps.

    Only a worker that supports steps may resume a task that has some. Claims select by handler, so such a task moves to
    a second row of its handler, which has `with_steps` set.
    """
    if row.steps == status:
        return {}
    changes: dict[str, Any] = {"steps": status.value}
    had_steps = row.steps >= Steps.RECORDED
    has_steps = status >= Steps.RECORDED
    if has_steps != had_steps:
        changes["handler_ref"] = _handler_variant(tx, row.handler_ref, with_steps=has_steps)
    return changes


def _handler_variant(tx: Tx, handler_ref: int, *, with_steps: bool) -> int:
    find = (
        "SELECT other.handler_ref FROM orbit_handler one JOIN orbit_handler other"
        " ON other.namespace_id = one.namespace_id AND other.handler = one.handler"
        " AND other.handler_version = one.handler_version AND other.with_steps = %s WHERE one.handler_ref = %s"
    )
    variants = tx.rows(find, [with_steps, handler_ref])
    if not variants:
        insert = (
            "INSERT INTO orbit_handler (namespace_id, handler, handler_version, with_steps)"
            " SELECT namespace_id, handler, handler_version, %s FROM orbit_handler WHERE handler_ref = %s",
            [with_steps, handler_ref],
        )
        tx.execute(*tx.dialect.insert_ignore(insert))
        variants = tx.rows(find, [with_steps, handler_ref])
    return int(variants[0][0])


def of_task(principal: Principal, task_id: str) -> list[Step]:
    require_own(principal, task_id)
    records = list(Step.objects.filter(task_id=task_id).exclude(state=StepState.UNDONE).order_by("number"))
    if records and Task.objects.filter(task_id=task_id, is_sensitive=True).exists():
        conceal(records)
    return records


class StartingSteps:
    """The recorded steps that workers receive with the starts of one transaction."""

    def __init__(self, tx: Tx, tasks: LockedTasks, items: Sequence[StartItem]) -> None:
        self._tx = tx
        self._items = items
        sessions: dict[str, str] = {}
        for item in items:
            row = tasks.rows.get(item.ref.task_id)
            if row is not None and row.steps and item.starter.supports_steps:
                sessions[row.task_id] = item.starter.session_id
        # The tasks whose steps do not fit into this response. The caller refuses their starts for now.
        self.too_large = _exceeding_frame_limit(tx, sessions) if sessions else set()
        self._fitting = sessions.keys() - self.too_large

    def add_to(self, results: list[Result]) -> list[Result]:
        if not self._fitting:
            return results
        by_task = _for_workers(self._tx, self._fitting)
        return [
            replace(result, steps=by_task.get(item.ref.task_id, ())) if result.answer is Answer.STARTED else result
            for item, result in zip(self._items, results, strict=True)
        ]


def _exceeding_frame_limit(tx: Tx, sessions: Mapping[str, str]) -> set[str]:
    """Returns the tasks whose steps do not fit into the response to a worker that starts several tasks at once.

    `sessions` maps each task to the session that starts it.
    """
    sizes = tx.rows(
        f"SELECT task_id, SUM({_entry_bytes_sql(tx)}) {_of_tasks(tx, sessions)} AND state <> 'UNDONE' GROUP BY task_id",
        list(sessions),
    )
    bytes_by_session: Counter[str] = Counter()
    exceeding = set()
    for task_id, size in sorted(sizes):
        session_id = sessions[task_id]
        if bytes_by_session[session_id] and bytes_by_session[session_id] + size > STEPS_BYTES_MAX:
            exceeding.add(task_id)
        else:
            bytes_by_session[session_id] += int(size)
    return exceeding


def _for_workers(tx: Tx, task_ids: Collection[str]) -> dict[str, tuple[RecordedStep, ...]]:
    found: dict[str, tuple[RecordedStep, ...]] = {}
    columns = "task_id, name, state, result, wait_kind"
    sql = f"SELECT {columns} {_of_tasks(tx, task_ids)} AND state <> 'UNDONE' ORDER BY task_id, number"
    for task_id, name, state, result, wait_kind in tx.rows(sql, sorted(task_ids)):
        found[task_id] = (*found.get(task_id, ()), RecordedStep(name, state == StepState.OPEN, result, wait_kind))
    return found


def _of_tasks(tx: Tx, task_ids: Collection[str], *, by_name: bool = False) -> str:
    if by_name:
        index = tx.dialect.force_unique_index("step_name_unique")
    else:
        index = tx.dialect.force_index("step_in_order")
    return f"FROM orbit_step{index} WHERE task_id IN ({dialect.placeholders(task_ids)})"


def open_step(task_id: str) -> Step | None:
    return Step.objects.filter(task_id=task_id, state=StepState.OPEN).order_by("number").first()


def open_step_as_details(task_id: str) -> str | None:
    step = open_step(task_id)
    if step is None or step.begun_at is None:
        return None
    return json.dumps({"step": step.name, "begun_at": format_rfc3339(step.begun_at)}, ensure_ascii=False)
