"""Tracks debounced submits, so that only the last task of each debounce group runs.

A group's submits have the same queue, handler and debounce key. The group is *open* until its newest task starts or
ends, and each submit meanwhile replaces that task. A later submit begins the next group, which reuses the row.

Two tasks with one key must not overlap. So a new task *follows* the one that last started: claims wait for that one's
end. This also applies to an ended task with `losses` (expired leases), whose worker may still be running it.

A submit locks the row of its group and then the group's newest task. The first lock serializes the submits, and the
second decides the race with a worker that starts the task.

Calls can commit out of order, so each from an outbox brings its *position* there. A call is *late* if it was
written before the call of the waiting task. Its own task is then canceled, and the waiting task stays.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from tasks_app.contract.outbox.rows import Position
from tasks_app.contract.start_times import OpenGroup, start_of_group
from tasks_app.databases import dialect
from tasks_app.databases.dialect import insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.core.submission.values import KeyTaken, NewTask
from tasks_app.domain.merging.merged_calls import MergingCall
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.runtime.hints import HintKind
from tasks_app.states import NOT_STARTED, UNFINISHED, EventType, TaskState


class GroupRow(NamedTuple):
    """A row of `orbit_burst`. The last three fields are the position of the newest call from an outbox."""

    burst_id: str
    task_id: str  # the group's newest task
    began_at: int  # the time of its first call, from which `max_wait` counts
    outbox_id: str | None = None
    outbox_position: int | None = None
    written_at: int | None = None

    @property
    def position(self) -> Position | None:
        if self.outbox_id is None or self.outbox_position is None or self.written_at is None:
            return None
        return Position(self.outbox_id, self.outbox_position, self.written_at)


class _Replacement(NamedTuple):
    successor_id: str
    actor: Actor | None  # who made the arriving call; None for the credential


class DebounceGroups:
    """One transaction's groups. Pass each new task to `add`, then write with `store` and `cancel_replaced`."""

    def __init__(self, locked: Iterable[GroupRow], tasks: Mapping[str, TaskRow]) -> None:
        self.replaced: dict[str, _Replacement] = {}  # by the ID of the task to cancel
        self.merging_calls: list[MergingCall] = []  # tells `merged_calls.py` which task now does each call's work
        self.follows: dict[str, str | None] = {}  # by new task: the task that it follows
        self._tasks = tasks  # the locked newest tasks, by ID
        self._last_started: dict[str, str | None] = {}  # by group: the task that a new one must follow
        self._stored: set[str] = set()  # the groups that have a row already
        self._open: dict[str, OpenGroup] = {}
        self._changed: dict[str, GroupRow] = {}
        self._positions: dict[str, Position | None] = {}
        self._replayable: set[str] = set()  # the groups whose newest task has not succeeded, and so may need a replay
        for row in locked:
            group_id, task_id, began_at, *_ = row
            self._positions[group_id] = row.position
            self._stored.add(group_id)
            task = tasks.get(task_id)
            if task is None:
                continue
            self._last_started[group_id] = to_follow_after(task)
            if task.state is not TaskState.SUCCEEDED:
                self._replayable.add(group_id)
            if task.state in NOT_STARTED and task.attempts == 0:
                self._open[group_id] = OpenGroup(task_id, began_at, task.available_at)

    def open_for(self, request: SubmitRequest) -> OpenGroup | None:
        group_id = _group_id(request)
        return None if group_id is None else self._open.get(group_id)

    def add(self, new: NewTask) -> None:
        """Makes a new task its group's newest, in place of the waiting one. A late call is itself replaced instead."""
        group_id = _group_id(new.submission.request)
        debounce = new.submission.request.debounce
        if group_id is None or debounce is None:
            return
        submission, task, _ = new
        group, latest_position = self._open.get(group_id), self._positions.get(group_id)
        # The call is late.
        if group is not None and submission.precedes(latest_position):
            self.replaced[task.task_id] = _Replacement(group.task_id, submission.actor)
            self.merging_calls.append(MergingCall(group.task_id, group.task_id, task.task_id, task.tags))
            return
        began_at = start_of_group(submission.request, task.created_at, group, enqueued_at=submission.periods_start_at)
        if group is not None:
            self.replaced[group.task_id] = _Replacement(task.task_id, submission.actor)
            self.merging_calls.append(MergingCall(group.task_id, task.task_id, task.task_id, task.tags))
        # A call without an outbox keeps the group's position, so that late calls are still recognized.
        position = self._positions[group_id] = submission.position or latest_position
        self.follows[task.task_id] = self._last_started.get(group_id)
        self._open[group_id] = OpenGroup(task.task_id, began_at, task.available_at)
        self._changed[group_id] = GroupRow(group_id, task.task_id, began_at, *(position or ()))

    def add_ended(self, new: NewTask) -> None:
        """Makes a task that ends on arrival its group's newest, so that it can be replayed. It replaces no task.

        A canceled call does not take that place from a task that may need it.
        """
        submission, task, canceled_by = new
        group_id = _group_id(submission.request)
        if group_id is None or group_id in self._open or submission.precedes(self._positions.get(group_id)):
            return
        if canceled_by is not None and group_id in self._replayable:
            return
        position = self._positions[group_id] = submission.position or self._positions.get(group_id)
        self.follows[task.task_id] = self._last_started.get(group_id)
        self._changed[group_id] = GroupRow(group_id, task.task_id, task.created_at, *(position or ()))

    def store(self, tx: Tx) -> None:
        """Raises KeyTaken if another submit inserted a group first: an absent row cannot be locked."""
        changed = sorted(self._changed.values())
        absent = [row for row in changed if row.burst_id not in self._stored]
        if absent:
            insert = tx.dialect.insert_ignore(insert_statement("orbit_burst", GroupRow._fields, absent))
            if tx.execute(*insert) != len(absent):
                raise KeyTaken
        update = (
            f"UPDATE orbit_burst SET {', '.join(f'{name} = %s' for name in GroupRow._fields[1:])} WHERE burst_id = %s"
        )
        stored = [row for row in changed if row.burst_id in self._stored]
        tx.script([(update, [*row[1:], row.burst_id]) for row in stored])

    def cancel_replaced(self, ledger: Ledger, inserted: Mapping[str, TaskRow], credential: Actor) -> None:
        rows = {**self._tasks, **inserted}
        for task_id, (successor_id, actor) in self.replaced.items():
            row = rows[task_id]
            data = {"superseded_by": successor_id}
            # A worker that has reserved the task must drop it.
            ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "CANCELED")
            ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data, changes=data)
            ledger.write_audit(actor or credential, "task.superseded", row, revision=row.revision - 1, data=data)


def to_follow_after(newest: TaskRow) -> str | None:
    """Returns the task that the key's next task must follow, if any."""
    # A restore can make a task UNKNOWN without an attempt.
    if not newest.attempts and newest.state is not TaskState.UNKNOWN:
        return newest.follows_id
    may_still_run = newest.state in UNFINISHED or newest.losses > 0
    return newest.task_id if may_still_run else None


def lock_debounce_groups(tx: Tx, requests: Iterable[SubmitRequest]) -> list[GroupRow]:
    group_ids = sorted({group_id for group_id in map(_group_id, requests) if group_id is not None})
    if not group_ids:
        return []
    # Without the index hint, the database may scan a small table, and would then wait for the locks of other groups.
    index = tx.dialect.force_primary_key()
    rows = tx.rows(
        f"SELECT {', '.join(GroupRow._fields)} FROM orbit_burst{index} WHERE burst_id IN"
        f" ({dialect.placeholders(group_ids)}) ORDER BY burst_id{tx.dialect.for_update()}",
        group_ids,
    )
    return [GroupRow(*row) for row in rows]


def _group_id(request: SubmitRequest) -> str | None:
    """Leaves out the handler's version, so that a group outlasts a deploy. The stored format must never change."""
    if request.debounce is None:
        return None
    identity = json.dumps([request.queue_id, request.handler, request.debounce.key])
    return hashlib.sha256(identity.encode("ascii")).hexdigest()[:32]
