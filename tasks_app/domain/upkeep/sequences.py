"""Finds the sequences that disagree with their tasks, for `orbit_check`."""

from collections.abc import Iterator
from typing import Final

from tasks_app.domain.sequences.sequences import IS_BEHIND_SQL, KEEPS_PLACE_SQL
from tasks_app.domain.upkeep.checks import Finding, walk

# The sequence `s` with the head `t` is outdated if it has no recheck scheduled, and one of these is true:
# - The head should have left the sequence.
# - The head still waits, although no task is before it.
# - The head has failed and the sequence is not halted, or the reverse.
_IS_OUTDATED: Final = (
    f"(s.recheck_at IS NULL AND (NOT {KEEPS_PLACE_SQL} OR {IS_BEHIND_SQL}"
    " OR (t.state = 'FAILED') <> (s.halted_at IS NOT NULL)))"
)
_WITH_HEAD: Final = "LEFT JOIN orbit_task t ON t.task_id = s.head_id"


def check() -> Iterator[Finding]:
    yield from _check_tasks()
    yield from _check_heads()


def _check_tasks() -> Iterator[Finding]:
    tasks = walk(
        f"SELECT t.task_id, t.state, {KEEPS_PLACE_SQL}, s.head_id,"
        f" {IS_BEHIND_SQL} OR t.state = 'FAILED', s.recheck_at FROM orbit_task t"
        " LEFT JOIN orbit_sequence_place p ON p.task_id = t.task_id"
        " LEFT JOIN orbit_sequence s ON s.sequence_id = p.sequence_id"
        " WHERE t.task_id > %s AND t.task_id <= %s AND t.sequence_key IS NOT NULL"
    )
    # `cannot_start` is true if the task waits for an earlier one or has failed. All but the head must be like that.
    for task_id, state, needs_place, head_id, cannot_start, recheck_at in tasks:
        if task_id == head_id and recheck_at is not None:
            # A head can keep its place after it has ended, while its code still runs. The recheck will remove it.
            continue
        has_place = head_id is not None
        if bool(needs_place) != has_place:
            text = f"is {state}, but has {'no' if needs_place else 'a'} place in its sequence"
            yield Finding("sequences", f"task {task_id}", text)
        elif has_place and task_id != head_id and not cannot_start:
            yield Finding("sequences", f"task {task_id}", f"is {state}, and does not wait for the head {head_id}")


def _check_heads() -> Iterator[Finding]:
    heads = walk(
        f"SELECT s.sequence_key, s.head_id, t.state, {_IS_OUTDATED}, (SELECT p.task_id FROM orbit_sequence_place p"
        f" WHERE p.sequence_id = s.sequence_id ORDER BY p.position LIMIT 1) FROM orbit_sequence s {_WITH_HEAD}"
        " WHERE s.sequence_id > %s AND s.sequence_id <= %s",
        table="orbit_sequence",
        key="sequence_id",
    )
    for key, head_id, state, is_outdated, first_id in heads:
        if head_id != first_id:
            yield Finding("sequences", f"sequence {key}", f"has the head {head_id}, but its first task is {first_id}")
        elif is_outdated:
            yield Finding("sequences", f"sequence {key}", f"is stuck at {head_id}, which is {state or 'deleted'}")
