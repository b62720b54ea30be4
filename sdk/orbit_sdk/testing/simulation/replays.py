"""Decides which steps and children a replay inherits from its *originals*, the tasks that it repeats.

A *gather* submits child tasks and waits for them. Its *parts* are steps that list the children submitted so far.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from orbit_sdk.contract import gathers, record_names
from orbit_sdk.contract.calls import compare
from orbit_sdk.contract.limits import CALLS_PREFIX
from orbit_sdk.models.tasks import Receipt
from orbit_sdk.states import TaskState
from orbit_sdk.testing.simulation.rows import TaskRow, as_json
from orbit_sdk.testing.simulation.submissions import Refused, call_of_task
from orbit_sdk.worker.handling.flows import FLOW_HANDLER
from orbit_sdk.worker.workflows import step_codec

Records = Mapping[tuple[str, str], tuple[bytes, dict[str, Any]]]  # digests and receipts, by operation and key


def inherited_steps(tasks: Mapping[str, TaskRow], records: Records, source: TaskRow) -> dict[str, Any]:
    task_ids_by_key = {
        key: receipt["task_id"] for (operation, key), (_, receipt) in records.items() if operation == "task.submit"
    }
    # A gather may have submitted children without recording them. Parts keep the replay from submitting them again.
    steps = source.steps | gathers.unrecorded_parts(source.task_id, task_ids_by_key, source.steps, source.steps.get)
    if source.state is not TaskState.CANCELED or source.document["handler"] == FLOW_HANDLER:
        return steps
    # A gather that was waiting submits again the children that were canceled before they started.
    for name, gather in _waiting_gathers(source.steps).items():
        never_started = {task_id for task_id in gather.task_ids if _has_never_started(tasks[task_id])}
        if never_started:
            steps = {step: result for step, result in steps.items() if not gathers.is_record_of(name, step)}
            steps |= gathers.remaining_parts(name, gather.parent_id, gather.task_ids, without=never_started)
    return steps


def without_calls(steps: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the records of calls, which then match by their keys alone."""
    return {name: result for name, result in steps.items() if not name.startswith(CALLS_PREFIX)}


def _waiting_gathers(steps: Mapping[str, Any]) -> dict[str, step_codec.GatherRecord]:
    waiting = {}
    for name, result in steps.items():
        is_over = record_names.outcomes_name(name) in steps or record_names.result_marker_name(name) in steps
        if step_codec.is_wait_record(result) and not is_over:
            with suppress(step_codec.WrongFormat):  # It is a sleep or a wait for a signal.
                waiting[name] = step_codec.GatherRecord.decode(result)
    return waiting


def earlier_child(tasks: Mapping[str, TaskRow], records: Records, parent: TaskRow | None, key: str) -> TaskRow | None:
    """Return the child that an original of `parent` has submitted in the place of the one with this key."""
    if parent is None or not key.startswith(gathers.key_prefix(parent.task_id)):
        return None
    place = key.removeprefix(gathers.key_prefix(parent.task_id))
    original = parent
    while original.first_task_id is not None and original.replayed_from is not None:
        original = tasks[original.replayed_from]
        record = records.get(("task.submit", gathers.key_prefix(original.task_id) + place))
        if record is not None:
            _digest, receipt = record
            return tasks[receipt["task_id"]]
    return None


def is_submitted_again(child: TaskRow, replay: TaskRow) -> bool:
    """Whether the child had ended without a start when its parent was replayed."""
    return _has_never_started(child) and child.updated_at <= replay.created_at


def _has_never_started(child: TaskRow) -> bool:
    is_replaced = child.superseded_by is not None or child.replayed_as is not None
    return child.state in (TaskState.CANCELED, TaskState.EXPIRED) and not child.attempts and not is_replaced


def receipt_for_repeat(child: TaskRow, document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the receipt of an inherited child that a replay submits again. The call must be the same."""
    different = compare(call_of_task(child.document), call_of_task(document), document.get("aliases", ())).identity
    if set(different) - ({"payload"} if child.erased_at else set()):
        message = "the key was used with different content by the task that the parent replays"
        raise Refused("IDEMPOTENCY_CONFLICT", message, field="idempotency_key", task_id=child.task_id)
    return {**as_json(child, Receipt), "revision": "1", "deduplicated": True}
