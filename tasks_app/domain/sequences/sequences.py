"""Moves sequences forward when their tasks end.

If the next head cannot be woken yet, the sequence gets a `recheck_at` for a sweep. Places change only while the
sequence's row is locked, so a task that is accepted while the head ends is not missed.
"""

import hashlib
import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass, fields
from typing import Final, NamedTuple

from django.db.models import Q

from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records import late_attempts, rows
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.merging import stopping_tasks
from tasks_app.instants import NEVER_AT, from_datetime, to_datetime
from tasks_app.models import SequencePlace, Task
from tasks_app.states import FINAL_STATES, TaskState

# Matches the tasks behind a head. No other task is SCHEDULED for `NEVER_AT` before its first attempt.
IS_BEHIND: Final = Q(attempts=0, available_at=to_datetime(NEVER_AT), finished_at=None)
# The next two are SQL conditions on a task with the alias `t`. They are never NULL, even if an outer join finds none.
IS_BEHIND_SQL: Final = f"COALESCE(t.attempts = 0 AND t.available_at = {NEVER_AT} AND t.finished_at IS NULL, FALSE)"
# The task is unfinished, or it is a dead letter (which has an `attention`) that halts its sequence.
KEEPS_PLACE_SQL: Final = (
    "(t.task_id IS NOT NULL AND (t.finished_at IS NULL OR (t.attention IS NOT NULL AND t.sequence_continues IS NULL)))"
)

# Set when this process has given a sequence a `recheck_at`. The server's idle poll then runs the recheck job.
recheck_expected: Final = threading.Event()


@dataclass(slots=True)
class SequenceRow:
    sequence_id: str
    head_id: str
    head_position: int
    last_position: int
    halted_at: int | None  # since when its head has been FAILED
    recheck_at: int | None


_COLUMNS: Final = [field.name for field in fields(SequenceRow)]


class Place(NamedTuple):
    """`due_at` is the end of the task's own delay, if it has one."""

    task_id: str
    sequence_id: str
    position: int
    due_at: int | None


class NewHead(NamedTuple):
    """A locked task that has become the head. Unless it `is_ready`, a sweep handles it at `available_at`."""

    task: TaskRow
    available_at: int
    is_ready: bool


class Changes:
    """Collects the sequences whose tasks a transaction has ended or dismissed. The ledger then calls `advance`."""

    def __init__(self) -> None:
        self.sequence_ids: set[str] = set()
        self.leaving: set[str] = set()  # the tasks that give up their places
        self.rechecked: set[str] = set()  # the sequences that a sweep is rechecking
        self.tasks: dict[str, TaskRow] = {}  # the locked tasks whose changes the ledger has yet to write

    def __bool__(self) -> bool:
        return bool(self.sequence_ids)

    def note_end(self, task: TaskRow, state: TaskState) -> None:
        halts_sequence = state is TaskState.FAILED and not task.sequence_continues
        self._note(task, leaves=not halts_sequence)

    def note_dismissed(self, task: TaskRow) -> None:
        self._note(task, leaves=True)

    def _note(self, task: TaskRow, *, leaves: bool) -> None:
        if task.sequence_key is not None:
            self.sequence_ids.add(sequence_id(task.namespace_id, task.sequence_key))
            if leaves:
                self.leaving.add(task.task_id)

    def advance(self, tx: Tx) -> tuple[list[NewHead], list[Query]]:
        """Deletes the places that were given up. Returns the tasks to wake, and the writes of the new heads."""
        locked = lock(tx, self.sequence_ids)
        if not locked:
            return [], []
        still_running = _still_running_heads(tx, locked.values(), self)
        first_places = _first_remaining(tx, locked.values(), self.leaving - still_running)
        head_places = [place for place in first_places if _needs_update(locked[place.sequence_id], place, self)]

        # Tasks precede sequences in the lock order, so a head that another transaction has locked is left to a recheck.
        to_lock = {place.task_id for place in head_places} - self.tasks.keys()
        tasks = rows.lock(tx, to_lock, skip_locked=True) | self.tasks
        for place in head_places:
            head = tasks.get(place.task_id)
            _set_head(tx, locked[place.sequence_id], place, head, is_still_running=place.task_id in still_running)

        writes = []
        if head_places:
            writes.append(update_statement(tx, [locked[place.sequence_id] for place in head_places]))
        emptied = locked.keys() - {place.sequence_id for place in first_places}
        if emptied:
            writes.append(tx.dialect.delete_by_id("orbit_sequence", "sequence_id", emptied))

        heads = [(tasks[place.task_id], place.due_at) for place in head_places if place.task_id in tasks]
        has_skipped_head = len(heads) < len(head_places)
        if still_running or has_skipped_head:
            tx.after_commit(recheck_expected.set)
        return _new_heads(tx, [(task, due_at) for task, due_at in heads if is_behind(task)]), writes


def _set_head(tx: Tx, sequence: SequenceRow, place: Place, head: TaskRow | None, *, is_still_running: bool) -> None:
    """`head` is None if the task could not be locked."""
    sequence.head_id = place.task_id
    sequence.head_position = place.position
    is_halted = not is_still_running and head is not None and head.state is TaskState.FAILED
    sequence.halted_at = (sequence.halted_at or tx.now_us) if is_halted else None
    if is_still_running:
        sequence.recheck_at = tx.now_us + stopping_tasks.RECHECK_US
    else:
        sequence.recheck_at = tx.now_us if head is None else None


def _still_running_heads(tx: Tx, sequences: Collection[SequenceRow], changes: Changes) -> set[str]:
    """Returns the heads that keep their places although they have ended, because a worker still runs their code."""
    leaving = changes.leaving & changes.tasks.keys() & {sequence.head_id for sequence in sequences}
    return late_attempts.with_reported_run(tx, [changes.tasks[task_id] for task_id in leaving])


def _needs_update(sequence: SequenceRow, first: Place, changes: Changes) -> bool:
    """Whether the sequence's row must be written: its head is new or has changed, or a sweep is rechecking it."""
    is_new_head = first.task_id != sequence.head_id
    return is_new_head or first.task_id in changes.tasks or sequence.sequence_id in changes.rechecked


def _first_remaining(tx: Tx, sequences: Collection[SequenceRow], leaving: Collection[str]) -> list[Place]:
    """Deletes the places of `leaving`, and returns each sequence's first remaining place.

    The search starts at the old head's position, to skip the index entries of deleted places.
    """
    select = (
        f"SELECT {', '.join(Place._fields)} FROM orbit_sequence_place{tx.dialect.force_index('place_in_sequence')}"
        " WHERE sequence_id = {sequence} AND position >= {start} ORDER BY position LIMIT 1"
    )
    starts = [(sequence.sequence_id, sequence.head_position) for sequence in sequences]
    deletes = [tx.dialect.delete_by_id("orbit_sequence_place", "task_id", leaving)] if leaving else []
    _, (found,) = tx.script_then_queries(deletes, [tx.dialect.for_each(select, ("sequence", "start"), starts)])
    return [Place._make(row) for row in found]


def _new_heads(tx: Tx, heads: Sequence[tuple[TaskRow, int | None]]) -> list[NewHead]:
    # A task must wait while a canceled one with its unique key still runs. Admission gives such a task a `due_at`.
    must_wait = stopping_tasks.with_key_of_stopping_task(
        tx, [task.task_id for task, due_at in heads if due_at is not None]
    )
    new_heads = []
    for task, due_at in heads:
        now_us = max(tx.now_us, task.created_at)  # It may have been accepted after we read the clock.
        available_at = max(now_us, due_at or 0)
        # `may_have_run` is true for a task that may have run before a restore.
        needs_sweep = task.task_id in must_wait or task.is_past_deadline(now_us) or task.may_have_run
        is_ready = task.state is TaskState.SCHEDULED and available_at == now_us and not needs_sweep
        new_heads.append(NewHead(task, available_at, is_ready))
    return new_heads


def sequence_id(namespace_id: str, key: str) -> str:
    """The ID is stored, so the format must never change."""
    return hashlib.sha256(f"{namespace_id} {key}".encode()).hexdigest()[:32]


def is_behind(task: Task | TaskRow) -> bool:
    available_at = task.available_at if isinstance(task.available_at, int) else from_datetime(task.available_at)
    return available_at == NEVER_AT and not task.attempts and task.state not in FINAL_STATES


def require_turn(task: TaskRow, reason: str) -> None:
    """Raises FailedPrecondition for a task that would run ahead of the earlier ones of its sequence."""
    if is_behind(task):
        raise rows.wrong_state(task, reason, "the task waits for an earlier task of its sequence")


def with_successors(tx: Tx, tasks: Collection[TaskRow]) -> set[str]:
    """Returns the IDs of the tasks that are not the last of their sequence. Canceling one may let the next start."""
    task_ids = sorted(task.task_id for task in tasks if task.sequence_key is not None)
    if not task_ids:
        return set()
    last_position = "SELECT s.last_position FROM orbit_sequence s WHERE s.sequence_id = p.sequence_id"
    found = tx.rows(
        f"SELECT p.task_id FROM orbit_sequence_place p{tx.dialect.force_primary_key()}"
        f" WHERE p.task_id IN ({placeholders(task_ids)}) AND p.position < ({last_position})",
        task_ids,
    )
    return {task_id for (task_id,) in found}


def delay_turns(tasks: Collection[TaskRow], until: int) -> None:
    """Keeps the locked tasks that wait in a sequence from starting before `until`, even if they become the head."""
    places = with_ids(SequencePlace, [task.task_id for task in tasks if is_behind(task)])
    due_at = to_datetime(until)
    places.filter(Q(due_at=None) | Q(due_at__lt=due_at)).update(due_at=due_at)


def halts(task: Task) -> bool:
    is_dead = task.state == TaskState.FAILED and task.dismissed_at is None
    return task.sequence_key is not None and is_dead and not task.sequence_continues


def lock(tx: Tx, sequence_ids: Collection[str], *, after: Sequence[Query] = ()) -> dict[str, SequenceRow]:
    """Runs the statements in `after`, and then locks the sequences."""
    select = (
        f"SELECT {', '.join(_COLUMNS)} FROM orbit_sequence{tx.dialect.force_primary_key()}"
        f" WHERE sequence_id IN ({placeholders(sequence_ids)}) ORDER BY sequence_id{tx.dialect.for_update()}"
    )
    _, (found,) = tx.script_then_queries(after, [(select, sorted(sequence_ids))])
    return {row[0]: SequenceRow(*row) for row in found}


def update_statement(tx: Tx, sequences: Collection[SequenceRow]) -> Query:
    values = [{name: getattr(sequence, name) for name in _COLUMNS[1:]} for sequence in sequences]
    sequence_ids = [sequence.sequence_id for sequence in sequences]
    return tx.dialect.update_by_id("orbit_sequence", "sequence_id", sequence_ids, values)


def hand_over(tx: Tx, from_id: str, to_id: str, due_at: int | None = None) -> bool:
    """Gives one task's place in a locked sequence to another. Returns False if it has none."""
    sql = "UPDATE orbit_sequence_place SET task_id = %s, due_at = %s WHERE task_id = %s"
    return tx.execute(sql, [to_id, due_at, from_id]) > 0
