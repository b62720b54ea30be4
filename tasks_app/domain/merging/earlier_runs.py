"""Keeps a claim from starting a task beside another one with its debounce key or unique key.

A debounced task is a *follower* of the last task with its key that has started, and waits until that one has ended,
retries included. A unique key's newest task and borrower take turns. No task waits for an UNKNOWN one that only an
operator can resolve.

A claim locks the other task, so that no operator or other claim restarts it unseen.
"""

from collections.abc import Collection, Sequence

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import late_attempts
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.merging import unique_key_rows
from tasks_app.domain.merging.unique_key_rows import KeyUsers
from tasks_app.models import Task
from tasks_app.states import LEASED, WAITING, TaskState


def must_wait(ledger: Ledger, tasks: Sequence[TaskRow]) -> set[str]:
    """Returns the IDs of those locked tasks that must not start yet."""
    followers = [task for task in tasks if task.follows_id is not None and not task.attempts]
    unique = [task for task in tasks if task.unique_key is not None]
    users = unique_key_rows.users_of_keys([task.task_id for task in unique])
    other_ids = {task.follows_id for task in followers}
    for task_id, key in users.items():
        other_ids |= {key.newest_id, key.borrower_id} - {task_id}
    others = _Others(ledger.tx, [task_id for task_id in other_ids if task_id is not None])

    waiting = {task.task_id for task in unique if _waits_for_unique_key(ledger.tx, task, users[task.task_id], others)}
    for task in followers:
        earlier = others.unfinished.get(task.follows_id)
        is_awaited = earlier is not None and earlier.task_id == task.parent_task_id and earlier.state in WAITING
        if others.is_pending(task.follows_id) and not is_awaited:  # A parent that waits may be waiting for this child.
            waiting.add(task.task_id)
        elif earlier is not None and earlier.state is TaskState.UNKNOWN:
            # If an operator retries the earlier task, it is canceled instead: it would overwrite the newer call's work.
            ledger.note(earlier, changes={"superseded_by": task.task_id})
    return waiting


class _Others:
    """The tasks that the claimed ones may have to wait for."""

    def __init__(self, tx: Tx, task_ids: Collection[str]) -> None:
        self.unfinished: dict[str | None, TaskRow] = {}
        self._running: set[str] = set()
        if not task_ids:
            return
        unfinished_ids = set(with_ids(Task, task_ids).filter(finished_at=None).values_list("pk", flat=True))
        self.unfinished.update(lock(tx, unfinished_ids, skip_locked=True).items())
        self._running = unfinished_ids - self.unfinished.keys()  # Another transaction may be starting these.
        self._running.update(row.task_id for row in self.unfinished.values() if row.state in LEASED)
        # A task may also still act after its lease has ended, or while an inquiry about it is open.
        self._running |= late_attempts.may_still_act(task_ids)

    def may_be_running(self, task_id: str | None) -> bool:
        return task_id in self._running

    def is_pending(self, task_id: str | None, *, if_started: bool = False) -> bool:
        """Whether the task may be running, or will run without an operator. `if_started` leaves out a first run."""
        row = self.unfinished.get(task_id)
        will_run = row is not None and row.state in WAITING and (row.attempts > 0 or not if_started)
        return will_run or self.may_be_running(task_id)


def _waits_for_unique_key(tx: Tx, task: TaskRow, key: KeyUsers, others: _Others) -> bool:
    """Whether it is another task's turn. The borrower goes first, unless the newest task has started."""
    if task.task_id == key.newest_id:
        if key.borrower_id == task.task_id:
            return False
        return others.may_be_running(key.borrower_id) if task.attempts else others.is_pending(key.borrower_id)
    if task.task_id == key.borrower_id:
        return others.is_pending(key.newest_id, if_started=True)
    # The task was UNKNOWN and has lost its key. It must first borrow it and commit, so that other claims see it.
    if not others.is_pending(key.borrower_id):
        unique_key_rows.try_to_borrow(tx, key, task.task_id)
    return True
