"""Finds the sequences that disagree with their tasks, and has them repaired.

Only the first task of a sequence, its head, may run. When the head ends, the next task must become the head. A server
before 1.9.0 ends a task without doing that, and the sequence is then *outdated*: it would wait for ever.

`find_outdated` finds such sequences. `request_rechecks` then makes a sweep look at their heads again, and move on if
they have ended. Maintenance does this every few seconds while an older server runs, and retention does it in each
round. `check` only reports, for `orbit_check`.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain.tasks.ordering.sequences import IS_BEHIND_SQL, KEEPS_PLACE_SQL, recheck_expected
from tasks_app.domain.tasks.records import older_servers
from tasks_app.domain.tasks.records.placeholders import IS_PLACEHOLDER_SQL
from tasks_app.domain.upkeep.checks import Finding, walk

# These imported conditions are about the task `t`:
# - `KEEPS_PLACE_SQL`: it is unfinished, or it is a dead letter that halts its sequence.
# - `IS_BEHIND_SQL`: it still waits for an earlier task of its sequence.
# The sequence `s` with the head `t` is outdated if it has no recheck scheduled, and one of these is true:
# - The head should have left the sequence.
# - The head still waits, although no task is before it.
# - The head has failed and the sequence is not halted, or the reverse.
_IS_OUTDATED: Final = (
    f"(s.recheck_at IS NULL AND (NOT {KEEPS_PLACE_SQL} OR {IS_BEHIND_SQL}"
    " OR (t.state = 'FAILED') <> (s.halted_at IS NOT NULL)))"
)
_WITH_HEAD: Final = "LEFT JOIN orbit_task t ON t.task_id = s.head_id"
_PAGE_SEQUENCES: Final = 500


def check() -> Iterator[Finding]:
    """Checks that the right tasks have places, that only heads can run, and that no sequence waits for nothing."""
    yield from _check_tasks()
    yield from _check_heads()


def _check_tasks() -> Iterator[Finding]:
    # A placeholder never starts, so it needs no place.
    # `walk` runs the query for one range of IDs at a time, and fills the two `%s` with the bounds of the range.
    tasks = walk(
        f"SELECT t.task_id, t.state, {KEEPS_PLACE_SQL} AND NOT {IS_PLACEHOLDER_SQL}, s.head_id,"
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
        has_place = head_id is not None  # The query reaches the sequence only through the task's place.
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


def catch_up_with_older_servers() -> None:
    """Requests rechecks for the heads that an older server has ended, if one is running or has only just stopped."""
    after: str | None = ""
    while after is not None:
        with reading() as tx:
            if not tx.rows(older_servers.any_active_sql(tx)):
                return
            outdated, after = find_outdated(tx, after, cutoff=0, size=_PAGE_SEQUENCES)
        if outdated:
            run_idempotent_transaction(partial(request_rechecks, sequence_ids=outdated, cutoff=0))
            recheck_expected.set()  # Tells this process that there are rechecks to do.


def find_outdated(tx: Tx, after: str, cutoff: int, size: int) -> tuple[list[str], str | None]:
    """Returns the outdated ones among the next sequences, and the ID to continue after.

    Retention calls this and `request_rechecks` for its kind "sequences", which is why both take an unused `cutoff`.
    """
    rows = tx.rows(
        f"SELECT s.sequence_id, {_IS_OUTDATED} FROM (SELECT * FROM orbit_sequence WHERE sequence_id > %s"
        f" ORDER BY sequence_id LIMIT {size}) s {_WITH_HEAD} ORDER BY s.sequence_id",
        [after],
    )
    outdated = [sequence_id for sequence_id, is_outdated in rows if is_outdated]
    continue_after = rows[-1][0] if len(rows) == size else None
    return outdated, continue_after


def request_rechecks(tx: Tx, sequence_ids: Sequence[str], cutoff: int) -> int:
    """Schedules a recheck of the sequences, which deletes the places of ended tasks. Returns their number."""
    changes = [{"recheck_at": tx.now_us}] * len(sequence_ids)
    return tx.execute(*tx.dialect.update_by_id("orbit_sequence", "sequence_id", sequence_ids, changes))
