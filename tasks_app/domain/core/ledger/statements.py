"""Builds the statements with which the ledger writes the tasks and attempts of a transaction."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from tasks_app.databases import dialect
from tasks_app.databases.dialect import Preparable, Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TASK_FIELDS, TaskRow, from_columns
from tasks_app.states import AttemptState, Steps, TaskState


class TaskUpdate(NamedTuple):
    """New `columns` for a task, which are written only if it still has this state and fencing token."""

    state: TaskState
    fencing_token: int
    columns: dict[str, Any]


class UnwrittenTask(NamedTuple):
    task: TaskRow
    columns: dict[str, Any]

    @classmethod
    def of(cls, columns: dict[str, Any]) -> Self:
        stored = {"steps": Steps.NONE.value, **columns}
        return cls(from_columns([stored.get(name) for name in TASK_FIELDS]), columns)


def insert_tasks(tasks: Sequence[UnwrittenTask]) -> Query:
    # Most columns are NULL in every row, and are left out.
    names = dict.fromkeys(name for _, columns in tasks for name, value in columns.items() if value is not None)
    rows = [[columns.get(name) for name in names] for _, columns in tasks]
    return dialect.insert_statement("orbit_task", list(names), rows)


def update_tasks(tx: Tx, updates: Mapping[str, TaskUpdate]) -> Query:
    task_ids = sorted(updates)
    by_state: dict[TaskState, dict[str, dict[str, Any]]] = defaultdict(dict)
    for task_id in task_ids:
        by_state[updates[task_id].state][task_id] = updates[task_id].columns
    names = {name for update in updates.values() for name in update.columns}
    # The other values depend on the old `state`. MySQL assigns from left to right, and later expressions see the new
    # values, so `state` is assigned last.
    ordered_names = sorted(names, key=lambda name: (name == "state", name))
    assignments: list[str] = []
    change_params: list[Any] = []
    for name in ordered_names:
        value, params = _value_by_state(name, by_state)
        assignments.append(f"{name} = {value}")
        change_params += params
    changes = ", ".join(assignments)

    expected_states = [updates[task_id].state.value for task_id in task_ids]
    expected_tokens = [updates[task_id].fencing_token for task_id in task_ids]
    state, state_params = dialect.value_by_id("task_id", task_ids, expected_states)
    token, token_params = dialect.value_by_id("task_id", task_ids, expected_tokens)
    sql = (
        f"UPDATE orbit_task{tx.dialect.force_primary_key()} SET {changes}"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)}) AND state = {state} AND fencing_token = {token}"
    )
    return Preparable(sql), [*change_params, *task_ids, *state_params, *token_params]


def _value_by_state(name: str, by_state: Mapping[TaskState, Mapping[str, dict[str, Any]]]) -> Query:
    """Builds a column's new value. Tasks that leave the same state mostly get the same one, which is then sent once."""
    arms: dict[TaskState, Query] = {}
    for state, tasks in by_state.items():
        values = {task_id: columns[name] for task_id, columns in tasks.items() if name in columns}
        # If only some of these tasks change the column, a CASE must let the others keep their stored value.
        if len(values) == len(tasks):
            arms[state] = dialect.value_by_id("task_id", list(values), list(values.values()))
        elif values:
            arms[state] = dialect.case_by_id("task_id", list(values.items()), otherwise=name)
    if len(by_state) == 1:
        return next(iter(arms.values()))
    cases = " ".join(f"WHEN '{state.value}' THEN {value}" for state, (value, _) in arms.items())
    return f"CASE state {cases} ELSE {name} END", [param for _, params in arms.values() for param in params]


def update_attempts(tx: Tx, rows: Mapping[str, dict[str, Any]]) -> Query:
    attempt_ids = sorted(rows)
    columns = [rows[attempt_id] for attempt_id in attempt_ids]
    sql, params = tx.dialect.update_by_id("orbit_attempt", "attempt_id", attempt_ids, columns)
    return Preparable(f"{sql} AND state = %s"), [*params, AttemptState.RUNNING.value]
