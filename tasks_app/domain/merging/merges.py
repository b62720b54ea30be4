"""Gives the transaction that accepts tasks its locked unique keys and debounce groups."""

from collections.abc import Collection, Sequence

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records import rows
from tasks_app.domain.core.records.references import reference_of
from tasks_app.domain.core.submission.values import NewTask, Receipt, Submission
from tasks_app.domain.merging import merged_calls
from tasks_app.domain.merging.debounce_groups import DebounceGroups, lock_debounce_groups
from tasks_app.domain.merging.merged_calls import MergingCall
from tasks_app.domain.merging.unique_keys import lock_unique_keys
from tasks_app.states import RetryMode, TaskState


class Merges:
    def __init__(self, tx: Tx, submissions: Sequence[Submission], *, also_lock: Collection[str]) -> None:
        """Locks the unique keys, the debounce groups, and then the groups' tasks together with those in `also_lock`."""
        self.unique_keys = lock_unique_keys(tx, submissions)
        groups = lock_debounce_groups(tx, [submission.request for submission in submissions])
        self.locked_tasks = rows.lock(tx, {*also_lock, *(group.task_id for group in groups)})
        if groups or self.unique_keys.has_locks:
            # The previous task of a group or key may have been created, or have ended, after we read the clock.
            ((now_us,),) = tx.rows(*tx.now_query())
            tx.set_now(now_us, again=True)
        self.debounce_groups = DebounceGroups(groups, self.locked_tasks)

    def add(self, new: NewTask, receipt: Receipt) -> None:
        """Adds an admitted task to its debounce group and its unique key, so that later submissions see it."""
        submission, task, canceled_by = new
        request = submission.request
        if canceled_by is not None:
            self.unique_keys.add(request, receipt, ends_at_once=True)
            self.debounce_groups.add_ended(new)
        elif new.has_expired:
            if self.debounce_groups.open_for(request) is not None:  # It can continue a group, but begins none.
                self.debounce_groups.add(new)
            else:
                self.debounce_groups.add_ended(new)
        else:
            self.debounce_groups.add(new)
            self.unique_keys.add(request, receipt, ends_at_once=False, may_borrow=submission.resumes_sequence)
            # Work that may have run before a restore, and is not safe to repeat, becomes UNKNOWN on arrival.
            is_in_doubt = submission.restored_at and task.retry.mode != RetryMode.SAFE
            if is_in_doubt and task.state is TaskState.READY:
                self.unique_keys.note_unknown(task.task_id)

    def record_calls(self, tx: Tx, namespace_id: str) -> None:
        """Records which calls share a task. Call it after the new tasks have been inserted."""
        joining = [
            MergingCall(receipt.task_id, receipt.task_id, reference_of(key), submission.request.tags)
            for key, (submission, receipt) in self.unique_keys.joined.items()
        ]
        merged_calls.record(tx, namespace_id, self.debounce_groups.merging_calls + joining)
