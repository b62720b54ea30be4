"""Keeps the number and size of a task's steps and signals, against which its limits are checked.

The totals are stored in the task's last row, so reading them takes the same time however many rows it has. The rows
are counted only if that row lacks them, as when an earlier release has written it.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from tasks_app.contract.limits import CALLS_PREFIX
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.limits import (
    FRAME_BYTES_MAX,
    KIB,
    NAME_LENGTH_MAX,
    STEP_ENTRY_BYTES,
    UNPAGED_STEP_RESULTS_BYTES_MAX,
    UNPAGED_STEPS_MAX,
    step_entry_bytes,
)
from tasks_app.states import Steps, StepState

COLUMNS: Final = ("total_steps", "total_step_bytes", "total_signals", "total_signal_bytes")
ENTRY_BYTES_MAX: Final = STEP_ENTRY_BYTES + 4 * NAME_LENGTH_MAX  # for a step with the longest name, and no result
UNPAGED_BYTES_MAX: Final = FRAME_BYTES_MAX - 64 * KIB  # of the steps and signals in a reply without pages


@dataclass(slots=True)
class Totals:
    done: int = 0  # without the records of calls, so that a loop of calls is limited only by their size
    done_bytes: int = 0  # of the results
    signals: int = 0
    signal_bytes: int = 0  # in a frame
    open: int = 0
    last_number: int = 0

    @property
    def stored(self) -> tuple[int, int, int, int]:
        """The values of COLUMNS."""
        return self.done, self.done_bytes, self.signals, self.signal_bytes

    @property
    def steps(self) -> int:
        return self.done + self.open

    @property
    def status(self) -> Steps:
        if self.open:
            return Steps.OPEN
        if self.done or self.done_bytes:
            return Steps.RECORDED
        return Steps.SIGNALS if self.signals else Steps.NONE

    @property
    def exceed_unpaged_limits(self) -> bool:
        return self.steps > UNPAGED_STEPS_MAX or self.done_bytes > UNPAGED_STEP_RESULTS_BYTES_MAX

    def add(self, name: str, state: str, size: int, *, times: int = 1) -> None:
        """Counts a record. With `times=-1`, it is taken out again."""
        if state == StepState.DONE:
            if not name.startswith(CALLS_PREFIX):
                self.done += times
            self.done_bytes += times * size
        elif state == StepState.SIGNAL:
            self.signals += times
            self.signal_bytes += times * step_entry_bytes(name, size)
        elif state == StepState.OPEN:
            self.open += times


def query(tx: Tx, task_ids: Collection[str]) -> Query:
    """Returns the query whose rows `from_rows` takes."""
    last_row = (
        f"SELECT task_id, number, {', '.join(COLUMNS)} FROM orbit_step{tx.dialect.force_index('step_in_order')}"
        " WHERE task_id = {task_id} ORDER BY number DESC LIMIT 1"
    )
    return tx.dialect.for_each(last_row, ["task_id"], [[task_id] for task_id in task_ids])


def from_rows(tx: Tx, tasks: Iterable[TaskRow], last_rows: Iterable[tuple[str, *tuple[int, ...]]]) -> dict[str, Totals]:
    by_task = {task_id: values for task_id, *values in last_rows}
    return {task.task_id: _totals(tx, task, by_task.get(task.task_id)) for task in tasks}


def _totals(tx: Tx, task: TaskRow, last_row: list[int] | None) -> Totals:
    if last_row is None:
        return Totals()
    last_number, done, done_bytes, signals, signal_bytes = last_row
    if done is not None:
        totals = Totals(done, done_bytes, signals, signal_bytes, int(task.steps == Steps.OPEN), last_number)
        if totals.status == task.steps:  # Otherwise a server of an earlier release has changed a row since.
            return totals
    totals = Totals(last_number=last_number)
    for name, state, size in tx.rows("SELECT name, state, size FROM orbit_step WHERE task_id = %s", [task.task_id]):
        totals.add(name, state, size)
    return totals


def update(task_id: str, totals: Totals) -> Query:
    assignments = ", ".join(f"{column} = %s" for column in COLUMNS)
    sql = f"UPDATE orbit_step SET {assignments} WHERE task_id = %s AND number = %s"
    return sql, [*totals.stored, task_id, totals.last_number]


def entry_bytes_sql(tx: Tx) -> str:
    """Returns the SQL for `step_entry_bytes`."""
    # JSON escapes each quote and backslash in the name, which adds a byte.
    quote, backslash = tx.dialect.character(34), tx.dialect.character(92)
    escapes = f"LENGTH(name) - LENGTH(REPLACE(REPLACE(name, {quote}, ''), {backslash}, ''))"
    return f"size + {tx.dialect.byte_length('name')} + {escapes} + {STEP_ENTRY_BYTES}"
