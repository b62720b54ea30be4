"""Tracks the bursts of debounced submits, so that only the last task of each runs.

A submit locks the row of its burst and then the burst's newest task. The first lock serializes the submits, and the
second decides the race with a worker that starts the task. Nothing else updates a burst: it is over as soon as its
newest task has started or ended. See docs/internals/decisions/debounce.md.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.dialect import insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.records.rows import TaskRow
from tasks_app.domain.tasks.submission.values import KeyTaken, NewTask
from tasks_app.instants import US_PER_MS
from tasks_app.rules.debounce import OpenBurst
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.runtime.hints import HintKind
from tasks_app.states import NOT_STARTED, EventType, TaskState


class BurstRow(NamedTuple):
    burst_id: str
    task_id: str
    began_at: int


class Bursts:
    """The bursts that one transaction has locked, and the changes that its new tasks make to them."""

    def __init__(self, locked: Iterable[BurstRow], tasks: Mapping[str, TaskRow]) -> None:
        """`tasks` has the locked rows of the bursts' newest tasks, except those that were pruned."""
        self.replaced: dict[str, NewTask] = {}  # id of a replaced task -> the task that replaces it
        self._tasks = tasks
        self._stored: set[str] = set()
        self._open: dict[str, OpenBurst] = {}
        self._changed: dict[str, BurstRow] = {}
        for burst_id, task_id, began_at in locked:
            self._stored.add(burst_id)
            task = tasks.get(task_id)
            if task is not None and task.state in NOT_STARTED and task.attempts == 0:
                self._open[burst_id] = OpenBurst(task_id, began_at, task.available_at)

    def open_for(self, request: SubmitRequest) -> OpenBurst | None:
        """Returns the burst whose newest task the request would replace, if any."""
        burst_id = _burst_id(request)
        return None if burst_id is None else self._open.get(burst_id)

    def add(self, new: NewTask) -> None:
        """Makes an admitted task the newest of its burst, if it is debounced."""
        burst_id, debounce = _burst_id(new.submission.request), new.submission.request.debounce
        if burst_id is None or debounce is None:
            return
        began_at = new.task.available_at - debounce.wait_ms * US_PER_MS  # Its wait may have begun in an outbox.
        if (burst := self._open.get(burst_id)) is not None:
            self.replaced[burst.task_id] = new
            began_at = burst.began_at
        self._open[burst_id] = OpenBurst(new.task.task_id, began_at, new.task.available_at)
        self._changed[burst_id] = BurstRow(burst_id, new.task.task_id, began_at)

    def store(self, tx: Tx) -> None:
        """Writes the changed bursts. Raises KeyTaken if a concurrent submit has inserted one of them first.

        That can happen because a locking read of an absent row locks nothing.
        """
        changed = sorted(self._changed.values())
        absent = [row for row in changed if row.burst_id not in self._stored]
        if absent:
            insert = tx.dialect.insert_ignore(insert_statement("orbit_burst", BurstRow._fields, absent))
            if tx.execute(*insert) != len(absent):
                raise KeyTaken
        update = "UPDATE orbit_burst SET task_id = %s, began_at = %s WHERE burst_id = %s"
        stored = [row for row in changed if row.burst_id in self._stored]
        tx.script([(update, [row.task_id, row.began_at, row.burst_id]) for row in stored])

    def cancel_replaced(self, ledger: Ledger, inserted: Mapping[str, TaskRow], credential: Actor) -> None:
        """Cancels the replaced tasks. Some may be among those that this transaction has `inserted`."""
        rows = {**self._tasks, **inserted}
        for task_id, (submission, successor, _) in self.replaced.items():
            row, data = rows[task_id], {"superseded_by": successor.task_id}
            ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "CANCELED")
            ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data, changes=data)
            actor = submission.actor or credential
            ledger.write_audit(actor, "task.superseded", row, revision=row.revision - 1, data=data)


def lock_bursts(tx: Tx, requests: Iterable[SubmitRequest]) -> list[BurstRow]:
    """Locks the stored bursts of the requests, in the order of their ids. Runs no statement if none is debounced."""
    burst_ids = sorted({burst_id for burst_id in map(_burst_id, requests) if burst_id is not None})
    if not burst_ids:
        return []
    # A scan of a small table would wait for unrelated bursts.
    index = tx.dialect.force_primary_key()
    rows = tx.rows(
        f"SELECT burst_id, task_id, began_at FROM orbit_burst{index} WHERE burst_id IN"
        f" ({dialect.placeholders(burst_ids)}) ORDER BY burst_id{tx.dialect.for_update()}",
        burst_ids,
    )
    return [BurstRow(*row) for row in rows]


def _burst_id(request: SubmitRequest) -> str | None:
    """The handler's version is left out, so that a burst continues through a deploy. The format must never change."""
    if request.debounce is None:
        return None
    identity = json.dumps([request.queue_id, request.handler, request.debounce.key])
    return hashlib.sha256(identity.encode("ascii")).hexdigest()[:32]
