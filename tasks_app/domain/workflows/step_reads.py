"""Reads a task's records for the worker that starts it, and for the API.

A worker that asks for *pages* gets the first with its start, and fetches the others. It can name an earlier attempt
whose records it has kept, and then gets only the changes since that attempt's start. Every write sets a row's `attempt`
to the task's latest, so these are the rows with that attempt's number or a higher one. A restore that has lost an
attempt's start has also lost its ID, and a replay is another task. In both cases, the worker gets all records.

Any other worker gets all records in one frame, and cannot start a task that has outgrown it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from django.db.models import QuerySet

from tasks_app.contract.record_names import RecordKind, kind_of
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.records.rows import TASK_COLUMNS, LockedTasks, TaskRow, from_columns, require_own
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import step_records, step_totals
from tasks_app.domain.workflows.step_totals import ENTRY_BYTES_MAX
from tasks_app.instants import US_PER_SECOND
from tasks_app.limits import (
    STEP_ENTRY_BYTES,
    STEP_LIST_BYTES_MAX,
    STEP_PAGE_BYTES_MAX,
    UNPAGED_STEP_RESULTS_BYTES_MAX,
    UNPAGED_STEPS_MAX,
)
from tasks_app.models import Step, Task
from tasks_app.rules.attempt_items import Answer, FetchItem, RecordedStep, Result, StartItem, error_json
from tasks_app.states import Lane, StepState, TaskState

PASSED_OVER_SECONDS: Final = 5  # before a task that was too long for its worker is offered again
_TOO_LONG: Final = (
    f"the task has more than {UNPAGED_STEPS_MAX} steps or {UNPAGED_STEP_RESULTS_BYTES_MAX} bytes of results, so it "
    "waits for a worker that reads steps in pages: upgrade the workers' SDK"
)


class _Position(NamedTuple):
    """Selects the rows that have changed since the start of the attempt `since`, and come after the number `after`."""

    since: int = 0
    after: int = 0

    @property
    def cursor(self) -> str:
        return f"{self.since}.{self.after}"


class StartingSteps:
    """The recorded steps that workers receive with the starts of one transaction."""

    def __init__(self, tx: Tx, tasks: LockedTasks, items: Sequence[StartItem]) -> None:
        self._tx = tx
        self._tasks = tasks.rows
        self._items = items
        self._sessions: dict[str, str] = {}  # by task, for the workers that read no pages
        for item in items:
            if self._has_steps(item) and not item.starter.reads_pages:
                self._sessions[item.ref.task_id] = item.starter.session_id
        self._too_long: set[str] = set()
        # The tasks whose steps do not fit into this response. The caller refuses their starts for now.
        self.too_large: set[str] = set()
        if self._sessions:
            self._find_too_large()

    def _has_steps(self, item: StartItem) -> bool:
        row = self._tasks.get(item.ref.task_id)
        return row is not None and bool(row.steps) and item.starter.supports_steps

    def _find_too_large(self) -> None:
        tx, task_ids = self._tx, list(self._sessions)
        frame_bytes = f"SUM({step_totals.entry_bytes_sql(tx)})"
        sizes, last_rows = tx.queries(
            (f"SELECT task_id, {frame_bytes} {_all_of(tx, task_ids)} GROUP BY task_id", task_ids),
            step_totals.query(tx, task_ids),
        )
        totals = step_totals.from_rows(tx, [self._tasks[task_id] for task_id in task_ids], last_rows)
        bytes_by_session: Counter[str] = Counter()
        for task_id, size in sorted(sizes):
            session_id = self._sessions[task_id]
            if size > step_totals.UNPAGED_BYTES_MAX or totals[task_id].exceed_unpaged_limits:
                self._too_long.add(task_id)
                self.too_large.add(task_id)
            elif bytes_by_session[session_id] + size > step_totals.UNPAGED_BYTES_MAX:
                self.too_large.add(task_id)
            else:
                bytes_by_session[session_id] += int(size)

    def changes_on_refusal(self, task_id: str) -> dict[str, Any] | None:
        """Returns the columns that make a task wait for another worker, if it is too long for this one.

        It does not fail, because during a deploy the next worker may be a newer one.
        """
        if task_id not in self._too_long:
            return None
        visible_at = self._tx.now_us + PASSED_OVER_SECONDS * US_PER_SECOND
        error = {"error": error_json("STEP_LIMIT", _TOO_LONG), "error_code": "STEP_LIMIT"}
        return {"lane": Lane.YIELDED.value, "visible_at": visible_at, **error}

    def add_to(self, results: list[Result]) -> list[Result]:
        started = {
            index: item
            for index, (item, result) in enumerate(zip(self._items, results, strict=True))
            if result.answer is Answer.STARTED and self._has_steps(item)
        }
        paged = {index: item for index, item in started.items() if item.starter.reads_pages}
        unpaged = {index: item.ref.task_id for index, item in started.items() if index not in paged}
        if paged:
            self._add_first_pages(results, paged)
        if unpaged:
            by_task = _all_steps(self._tx, sorted(set(unpaged.values())))
            for index, task_id in unpaged.items():
                results[index] = replace(results[index], steps=tuple(by_task[task_id]))
        return results

    def _add_first_pages(self, results: list[Result], items: Mapping[int, StartItem]) -> None:
        tx = self._tx
        known = _known_attempts(tx, [item.ref.steps_since for item in items.values() if item.ref.steps_since])
        starts = [_Position(known.get((item.ref.task_id, item.ref.steps_since), 0)) for item in items.values()]
        tasks = [self._tasks[item.ref.task_id] for item in items.values()]
        sizes = tx.queries(*(_sizes_query(tx, task.task_id, start) for task, start in zip(tasks, starts, strict=True)))
        pages = [
            _Page.of(start, rows, item.page_bytes, may_be_empty=True)
            for start, rows, item in zip(starts, sizes, items.values(), strict=True)
        ]
        contents = tx.queries(*(page.query(tx, task) for page, task in zip(pages, tasks, strict=True)))
        for index, page, rows in zip(items, pages, contents, strict=True):
            results[index] = replace(page.add_to(results[index], rows), has_only_changes=bool(page.start.since))


def fetch(item: FetchItem) -> Result:
    """Returns the next page of a running attempt's steps, or LOST."""
    ref = item.ref
    start = _Position(*map(int, item.cursor.split(".")))
    lost = Result(ref.attempt_id, Answer.LOST)
    task_query = (f"SELECT {TASK_COLUMNS} FROM orbit_task WHERE task_id = %s", [ref.task_id])
    with reading() as tx:
        task_rows, sizes = tx.queries(task_query, _sizes_query(tx, ref.task_id, start))
        task = from_columns(task_rows[0]) if task_rows else None
        if task is None or not task.is_held_by(ref, TaskState.RUNNING):
            return lost
        page = _Page.of(start, sizes, STEP_PAGE_BYTES_MAX, may_be_empty=False)
        # Nothing is locked. If the attempt has ended meanwhile, the page may mix in a later attempt's records, but then
        # the worker can record nothing either.
        return page.add_to(Result(ref.attempt_id, Answer.PAGE), tx.rows(*page.query(tx, task)))


def _known_attempts(tx: Tx, attempt_ids: Sequence[str]) -> dict[tuple[str, str | None], int]:
    """Returns the numbers of the attempts that exist, by their task's ID and their own."""
    if not attempt_ids:
        return {}
    attempts = f"orbit_attempt{tx.dialect.force_primary_key()}"
    sql = (
        f"SELECT task_id, attempt_id, number FROM {attempts} WHERE attempt_id IN ({dialect.placeholders(attempt_ids)})"
    )
    return {(task_id, attempt_id): number for task_id, attempt_id, number in tx.rows(sql, attempt_ids)}


def _sizes_query(tx: Tx, task_id: str, start: _Position) -> Query:
    """Selects the numbers of the rows that follow `start`, with an upper bound for their bytes in a frame."""
    select = f"SELECT number, size + {ENTRY_BYTES_MAX} FROM orbit_step"
    if start.since and not start.after:
        # This has no ORDER BY, for which the database might scan all the task's rows in order.
        changes = f"{tx.dialect.force_index('step_of_attempt')} WHERE task_id = %s AND attempt >= %s"
        return f"{select}{changes}", [task_id, start.since]
    more_than_a_page = STEP_PAGE_BYTES_MAX // ENTRY_BYTES_MAX + 1
    sql = f"{select}{_in_order(tx)} ORDER BY number LIMIT {more_than_a_page}"
    return sql, [task_id, start.after, start.since]


def _in_order(tx: Tx) -> str:
    is_changed = f"{tx.dialect.filter_only('attempt')} >= %s"
    return f"{tx.dialect.force_index('step_in_order')} WHERE task_id = %s AND number > %s AND {is_changed}"


class _Page(NamedTuple):
    start: _Position
    last_number: int
    has_more: bool

    @classmethod
    def of(cls, start: _Position, sizes: Iterable[tuple[Any, ...]], bytes_max: int, *, may_be_empty: bool) -> _Page:
        by_number: Counter[int] = Counter()
        for number, size in sizes:  # Rows of a replay can share a number.
            by_number[number] += size
        ordered = sorted(by_number.items())
        if ordered:  # The unchanged rows before the first change need not be scanned.
            start = start._replace(after=ordered[0][0] - 1)
        last_number, used_bytes = start.after, 0
        for number, size in ordered:
            used_bytes += size
            if used_bytes > bytes_max and (may_be_empty or last_number != start.after):
                return cls(start, last_number, has_more=True)
            last_number = number
        return cls(start, last_number, has_more=False)

    def query(self, tx: Tx, task: TaskRow) -> Query:
        # A signal that has arrived since this attempt started is left to the next. What the worker keeps is then the
        # state at that start, which a restore either has or lacks as a whole.
        was_there_at_start = "(state <> 'SIGNAL' OR attempt < %s)"
        rows = f"FROM orbit_step{_in_order(tx)} AND number <= %s AND {was_there_at_start}"
        params = [task.task_id, self.start.after, self.start.since, self.last_number, task.attempts]
        return f"SELECT name, state, result, wait_kind, number {rows} ORDER BY number", params

    def add_to(self, answer: Result, rows: Sequence[tuple[Any, ...]]) -> Result:
        steps = tuple(
            RecordedStep(name, state == StepState.OPEN, result, wait_kind, number, state == StepState.UNDONE)
            for name, state, result, wait_kind, number in rows
            if state != StepState.UNDONE or self.start.since
        )
        cursor = self.start._replace(after=self.last_number).cursor if self.has_more else None
        return replace(answer, steps=steps, steps_cursor=cursor)


def _all_steps(tx: Tx, task_ids: Sequence[str]) -> Mapping[str, list[RecordedStep]]:
    found = defaultdict(list)
    sql = f"SELECT task_id, name, state, result, wait_kind {_all_of(tx, task_ids)} ORDER BY task_id, number"
    for task_id, name, state, result, wait_kind in tx.rows(sql, task_ids):
        found[task_id].append(RecordedStep(name, state == StepState.OPEN, result, wait_kind))
    return found


def _all_of(tx: Tx, task_ids: Sequence[str]) -> str:
    index = tx.dialect.force_index("step_in_order")
    return f"FROM orbit_step{index} WHERE task_id IN ({dialect.placeholders(task_ids)}) AND state <> 'UNDONE'"


def of_task(principal: Principal, task_id: str, after: int | None = None) -> tuple[list[Step], int | None]:
    """Returns a page of the records that follow the number `after`, and the `after` of the next page, if any."""
    require_own(principal, task_id)
    records = Step.objects.filter(task_id=task_id).exclude(state=StepState.UNDONE).order_by("number")
    start = _Position(after=after or 0)
    following = records.filter(number__gt=start.after)
    sizes = [(number, size + STEP_ENTRY_BYTES) for number, size in following.values_list("number", "size")]
    page = _Page.of(start, sizes, STEP_LIST_BYTES_MAX, may_be_empty=False)
    if sizes and Task.objects.filter(task_id=task_id, is_sensitive=True).exists():
        steps = [step for step in _concealed(records) if start.after < step.number <= page.last_number]
    else:
        steps = list(following.filter(number__lte=page.last_number))
    shown = [step for step in steps if kind_of(step.name) is not RecordKind.CALLS]
    return shown, page.last_number if page.has_more else None


def _concealed(records: QuerySet[Step]) -> list[Step]:
    outline = step_records.outline(records)  # All records are needed to tell what each one is.
    step_records.conceal(outline)
    return outline
