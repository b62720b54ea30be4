"""Records the steps of tasks.

Workers report these events:

- BEGUN: a once-only step is about to start. Its work starts after the commit, and it is open until it has an outcome.
- DONE: the step completed with this result. A repeatable step reports only this event.
- UNDONE: the step definitely had no effect, so it may run again. Its row stays, but readers leave it out.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from operator import attrgetter
from typing import Any

from tasks_app import ids
from tasks_app.contract.record_names import OUTCOMES_SUFFIX, RecordKind, kind_of, result_marker_name
from tasks_app.databases import crash_points
from tasks_app.databases.dialect import Preparable
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.core.ledger import restored
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows
from tasks_app.domain.core.records.rows import LockedTasks, TaskRow
from tasks_app.domain.workflows import step_records, step_totals
from tasks_app.domain.workflows.step_records import Kind
from tasks_app.domain.workflows.step_totals import Totals
from tasks_app.instants import format_rfc3339
from tasks_app.limits import (
    STEP_OVERRUN_BYTES_MAX,
    STEP_RESULTS_BYTES_MAX,
    STEP_VALUE_BYTES_MAX,
    STEPS_MAX,
    UNPAGED_STEP_RESULTS_BYTES_MAX,
    UNPAGED_STEPS_MAX,
    step_entry_bytes,
)
from tasks_app.models import Step
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Answer, Result, StepEvent, StepItem
from tasks_app.states import EventType, Steps, StepState

CONFLICT, LIMIT = "STEP_CONFLICT", "STEP_LIMIT"  # the codes of StepRefused
_COPIES_PER_READ = 16
_BATCH_LENGTH_MAX = 3_000_000  # At four bytes for each character, it fits MySQL's `max_allowed_packet` of 16 MiB.
_UNPAGED = ", unless its worker reads steps in pages, as the latest SDK does"
FINISHED = (StepState.DONE, StepState.SIGNAL)


class StepRefused(Exception):
    """The step contradicts the record, or exceeds a limit. Nothing was changed."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code, self.message = code, message


def record(items: Sequence[StepItem], *, wait: bool = True) -> list[Result]:
    """Records the events, together if they fit. Without `wait`, a task that another transaction has locked is skipped.

    Each answer is RECORDED, ALREADY (a repeat), LOST (the attempt no longer owns the task), LOCKED (skipped) or
    INVALID.
    """
    results: list[Result] = []
    for part in _within_packet(items):
        results += run_idempotent_transaction(partial(_record_in, items=part, wait=wait))
        crash_points.point("step.committed")
    for item, result in zip(items, results, strict=True):
        if result.answer is Answer.RECORDED:
            telemetry.STEPS.labels(event=item.event.value).inc()
    return results


def _within_packet(items: Sequence[StepItem]) -> list[list[StepItem]]:
    parts: list[list[StepItem]] = []
    length = 0
    for item in items:
        added = len(item.result or item.reconcile_call or "")
        if not parts or length + added > _BATCH_LENGTH_MAX:
            parts.append([])
            length = 0
        parts[-1].append(item)
        length += added
    return parts


def _record_in(tx: Tx, items: Sequence[StepItem], *, wait: bool) -> list[Result]:
    tasks = LockedTasks(tx, {item.ref.task_id for item in items}, wait=wait)
    by_task = load(tx, [(tasks.rows[item.ref.task_id], item.name) for item in items if item.ref.task_id in tasks.rows])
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
        if answer is Answer.RECORDED and kind_of(item.name) is not RecordKind.CALLS:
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
    is_atomic: bool | None = None


_COLUMNS = tuple(_Step.__annotations__)


@dataclass(slots=True)
class TaskSteps:
    """The steps of one locked task that this transaction refers to, and the count and size of all its steps."""

    tx: Tx
    row: TaskRow
    totals: Totals
    steps: dict[str, _Step] = field(default_factory=dict)
    changed: set[str] = field(default_factory=set)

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
        if item.event is StepEvent.BEGUN and self.totals.open:
            raise StepRefused(CONFLICT, "another step is open: report its outcome first")
        step = self.put(item.name, after, result, is_paged=item.reads_pages)
        step.reconcile_after_ms, step.reconcile_call = item.reconcile_after_ms, item.reconcile_call
        step.wait_kind = item.wait_kind
        step.is_atomic = item.is_atomic or None
        return Answer.RECORDED

    def may_repeat_lost_step(self, item: StepItem) -> bool:
        """Whether this begins a once-only step that may already have run, before the database was restored.

        If the step has begun before, that doubt has already been settled.
        """
        step = self.steps.get(item.name)
        is_first_start = item.event is StepEvent.BEGUN and (step is None or step.begun_at is None)
        return is_first_start and self.row.may_have_run

    def put(self, name: str, state: StepState, result: str | None, *, is_paged: bool = True) -> _Step:
        """Creates or changes a record in memory, for `write` to store. Raises StepRefused at a limit.

        Without `is_paged`, the lower limits of a worker that reads no pages apply.
        """
        step, now_us = self.steps.get(name), self.tx.now_us
        size = result_bytes(result)
        is_new = step is None or step.state == StepState.UNDONE
        added_bytes = size if step is None else max(0, size - step.size)
        if size > STEP_VALUE_BYTES_MAX:
            raise StepRefused(LIMIT, f"the result of a step must not exceed {STEP_VALUE_BYTES_MAX} bytes")
        if state in (StepState.OPEN, StepState.DONE):
            added_steps = int(is_new and kind_of(name) is not RecordKind.CALLS)
            self._require_budget(name, state, added_steps, added_bytes, is_paged=is_paged)
            if not is_paged:
                self._require_room_in_frame(step_entry_bytes(name, size) if is_new else added_bytes)
        if step is None:
            self.totals.last_number += 1
            step = _Step(self.row.task_id, name, ids.new_id(now_us), self.totals.last_number, state.value)
            self.steps[name] = step
        else:
            self.totals.add(name, step.state, step.size, times=-1)
        self.totals.add(name, state, size)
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

    def _require_budget(self, name: str, state: StepState, steps: int, added_bytes: int, *, is_paged: bool) -> None:
        """Enforces the limits on steps. Signals do not count, because other clients send them, and have their own."""
        if not is_paged:
            steps_max, bytes_max, advice = UNPAGED_STEPS_MAX, UNPAGED_STEP_RESULTS_BYTES_MAX, _UNPAGED
        else:
            steps_max, bytes_max, advice = STEPS_MAX, STEP_RESULTS_BYTES_MAX, ""
        allowed_bytes = bytes_max
        if is_paged and state is StepState.OPEN:
            allowed_bytes -= 1  # Its result is still to come.
        elif is_paged:
            allowed_bytes += STEP_OVERRUN_BYTES_MAX
        excess_steps = self.totals.steps + steps - steps_max if steps else 0
        excess_bytes = self.totals.done_bytes + added_bytes - allowed_bytes
        if excess_steps <= 0 and excess_bytes <= 0:
            return
        is_outcome_copy = name.endswith(OUTCOMES_SUFFIX)
        if not is_outcome_copy and self._make_room(excess_steps, excess_bytes):  # One copy does not displace another.
            return
        if excess_steps > 0:
            raise StepRefused(LIMIT, f"a task can have at most {steps_max} steps{advice}")
        raise StepRefused(LIMIT, f"the results of a task's steps must not exceed {bytes_max} bytes in total{advice}")

    def _make_room(self, excess_steps: int, excess_bytes: int) -> bool:
        """Drops gathers' records of their children's outcomes, and returns True, if that removes the excess.

        They are only copies, so workers can read the outcomes again.
        """
        dropped = []
        for copy in self._outcome_copies():
            dropped.append(copy.name)
            excess_bytes -= copy.size
            if len(dropped) >= excess_steps and excess_bytes <= 0:
                for name in dropped:
                    self.put(name, StepState.UNDONE, None)
                return True
        return False

    def _outcome_copies(self) -> Iterator[_Step]:
        """Yields those copies in the order in which to drop them, and reads only as many as are taken.

        The largest come first. Those with a failure come last, because a child's replay can change its outcome.
        """
        done = Step.objects.filter(task_id=self.row.task_id, state=StepState.DONE)
        candidates = done.filter(name__endswith=OUTCOMES_SUFFIX).order_by("-size", "number")
        with_failure = []
        for names in batched(candidates.values_list("name", flat=True), _COPIES_PER_READ, strict=False):
            gathers = [name.removesuffix(OUTCOMES_SUFFIX) for name in names]
            markers = map(result_marker_name, gathers)
            activities = step_records.decode(step_records.outline(done.filter(name__in=[*gathers, *markers])))
            real_gathers = {activity.first.name for activity in activities if activity.kind is Kind.GATHER}
            # The steps that are already loaded take precedence, because this transaction may have changed them.
            self.steps = load(self.tx, [(self.row, name) for name in names])[self.row.task_id].steps | self.steps
            for name, gather in zip(names, gathers, strict=True):
                copy = self.steps[name]
                if gather not in real_gathers or copy.state != StepState.DONE:
                    continue
                if _has_failure(copy):
                    with_failure.append(copy)
                else:
                    yield copy
        yield from with_failure

    def _require_room_in_frame(self, added_bytes: int) -> None:
        # The query is skipped if the steps fit even with the longest names.
        totals, bytes_max = self.totals, step_totals.UNPAGED_BYTES_MAX
        upper_bound = totals.done_bytes + totals.signal_bytes + step_totals.ENTRY_BYTES_MAX * totals.steps
        if not added_bytes or upper_bound + added_bytes <= bytes_max:
            return
        sql = f"SELECT COALESCE(SUM({step_totals.entry_bytes_sql(self.tx)}), 0) FROM orbit_step WHERE task_id = %s"
        ((stored_bytes,),) = self.tx.rows(sql, [self.row.task_id])
        if int(stored_bytes) + added_bytes + self._unwritten_bytes() > bytes_max:
            rule = f"a task's steps and signals must not exceed {bytes_max} bytes in total, including their names"
            raise StepRefused(LIMIT, f"{rule}{_UNPAGED}")

    def _unwritten_bytes(self) -> int:
        return sum(step_entry_bytes(name, self.steps[name].size) for name in self.changed)


def _has_failure(copy: _Step) -> bool:
    outcomes = json.loads(copy.result or "null", parse_int=float)  # `int` refuses very long numbers.
    if not isinstance(outcomes, list):
        return False
    return any(isinstance(outcome, dict) and outcome.get("state") != "SUCCEEDED" for outcome in outcomes)


def result_bytes(result: str | None) -> int:
    return 0 if result is None or result == "null" else len(result.encode())


def load(tx: Tx, wanted: Iterable[tuple[TaskRow, str]]) -> dict[str, TaskSteps]:
    """Reads the totals of the `wanted` tasks, and the step with the name that accompanies each."""
    wanted = list(wanted)
    tasks = {row.task_id: row for row, _ in wanted}
    if not tasks:
        return {}
    by_name = step_records.query_by_name(tx, _COLUMNS, [(row.task_id, name) for row, name in wanted])
    last_rows, named = tx.queries(step_totals.query(tx, tasks), by_name)
    totals = step_totals.from_rows(tx, tasks.values(), last_rows)
    by_task = {task_id: TaskSteps(tx, row, totals[task_id]) for task_id, row in tasks.items()}
    for values in named:
        step = _Step(*values)
        by_task[step.task_id].steps[step.name] = step
    return by_task


def write(ledger: Ledger, tasks: Iterable[TaskSteps]) -> dict[str, dict[str, Any]]:
    """Writes the changed steps, and returns the columns of each task that change with them."""
    values_of = attrgetter(*_COLUMNS)
    rows = []
    task_changes = {}
    for task in tasks:
        if not task.changed:
            continue
        changed = [task.steps[name] for name in sorted(task.changed)]
        rows += [(*values_of(step), *task.totals.stored) for step in changed]
        if all(step.number != task.totals.last_number for step in changed):
            ledger.also(*step_totals.update(task.row.task_id, task.totals))
        task_changes[task.row.task_id] = _task_changes(ledger.tx, task.row, task.totals.status)
    if rows:
        columns = (*_COLUMNS, *step_totals.COLUMNS)
        ledger.also(*ledger.tx.dialect.insert_or_replace("orbit_step", "step_id", columns, rows))
    return task_changes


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
    find = Preparable(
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


def open_step(task_id: str) -> Step | None:
    return Step.objects.filter(task_id=task_id, state=StepState.OPEN).order_by("number").first()


def open_step_as_details(task_id: str) -> str | None:
    step = open_step(task_id)
    if step is None or step.begun_at is None:
        return None
    return json.dumps({"step": step.name, "begun_at": format_rfc3339(step.begun_at)}, ensure_ascii=False)
