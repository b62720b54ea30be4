"""Reads the recorded steps of tasks, for the next attempt and for people. `steps.py` writes them."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Mapping

from tasks_app import dialect
from tasks_app.attempt_items import RecordedStep
from tasks_app.domain.tasks.rows import require_own
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import format_rfc3339
from tasks_app.limits import FRAME_BYTES_MAX, KIB
from tasks_app.models import Step
from tasks_app.states import StepState
from tasks_app.transactions import Tx

STEPS_BYTES_MAX = FRAME_BYTES_MAX - 64 * KIB  # in one answer to `start`; the steps of a single task always fit
# The size of a step in a message, not counting escapes in its name.
ENTRY_BYTES_SQL = "size + LENGTH(HEX(name)) / 2 + 64"


def of_task(principal: Principal, task_id: str) -> list[Step]:
    """All steps of a task in the order in which they were first recorded. Raises NotFound, PermissionDenied."""
    require_own(principal, task_id)
    return list(Step.objects.filter(task_id=task_id).exclude(state=StepState.UNDONE).order_by("number"))


def beyond_a_frame(tx: Tx, sessions: Mapping[str, str]) -> set[str]:
    """The tasks in `sessions` (task -> session) whose steps do not fit into one answer to their session."""
    sizes = tx.rows(
        f"SELECT task_id, SUM({ENTRY_BYTES_SQL}) FROM orbit_step"
        f" WHERE task_id IN ({dialect.placeholders(sessions)}) AND state <> 'UNDONE' GROUP BY task_id",
        list(sessions),
    )
    taken: Counter[str] = Counter()
    beyond = set()
    for task_id, size in sorted(sizes):
        session_id = sessions[task_id]
        if taken[session_id] and taken[session_id] + size > STEPS_BYTES_MAX:
            beyond.add(task_id)
        else:
            taken[session_id] += int(size)
    return beyond


def for_workers(tx: Tx, task_ids: Collection[str]) -> dict[str, tuple[RecordedStep, ...]]:
    """The steps that a starting attempt receives, in order, by task."""
    found: dict[str, tuple[RecordedStep, ...]] = {}
    for task_id, name, state, result in tx.rows(
        "SELECT task_id, name, state, result FROM orbit_step"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)}) AND state <> 'UNDONE' ORDER BY task_id, number",
        sorted(task_ids),
    ):
        found[task_id] = (*found.get(task_id, ()), RecordedStep(name, state == StepState.OPEN, result))
    return found


def open_step(task_id: str) -> Step | None:
    return Step.objects.filter(task_id=task_id, state=StepState.OPEN).order_by("number").first()


def open_step_as_details(task_id: str) -> str | None:
    """Which step is open and since when, as JSON text for `error.details`."""
    step = open_step(task_id)
    if step is None or step.begun_at is None:
        return None
    return json.dumps({"step": step.name, "begun_at": format_rfc3339(step.begun_at)}, ensure_ascii=False)
