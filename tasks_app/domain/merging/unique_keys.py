"""Decides whether a submission takes its unique key, joins the holder or is refused.

A key applies within a queue and a handler. Only the keys' rows need a lock, because a task that has ended never becomes
unfinished again.

A task that is UNKNOWN, is being canceled, or has passed its deadline unstarted, holds no key, because a call that
joined it might not run.

Claims never run a key's newest task and its borrower at once. There are two kinds of borrower:

- An older task that may still be running when a new task takes its key. It does not hold the key.
- The replay of a failed task that halts its sequence, if the key's holder waits in a sequence. The holder may be
  waiting for this very replay, so a refusal could be a deadlock. Only in this case does a key have two holders.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records import late_attempts, rows
from tasks_app.domain.core.records.references import reference_of
from tasks_app.domain.core.submission import duplicates
from tasks_app.domain.core.submission.values import IfHeld, Receipt, Submission
from tasks_app.domain.merging import unique_key_rows
from tasks_app.domain.merging.stopping_tasks import next_check_at, with_key_of_stopping_task
from tasks_app.domain.merging.unique_key_rows import borrower_row_id
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.sequences import sequences
from tasks_app.errors import FailedPrecondition
from tasks_app.models import Operation
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.states import UNFINISHED, Policy, TaskState

SUFFIX_DIGITS: Final = 8
# The task is being canceled, or has passed its deadline without starting.
_IS_ENDING: Final = (
    "cancel_requested_at IS NOT NULL OR (state IN ('SCHEDULED', 'READY', 'RESERVED') AND deadline_at <= %s)"
)


class UniqueKeyHeld(FailedPrecondition):
    default_message = "an unfinished task has the same unique key"


class _Task(NamedTuple):
    receipt: Receipt
    holds_key: bool
    is_interrupted: bool = False  # it is UNKNOWN or stopping
    may_still_act: bool = False  # it is an interrupted borrower that the next task must wait for
    delays_next: bool = False  # this task, or an earlier one with its key, is still stopping


class UniqueKeys:
    """The unique keys that a transaction has locked.

    For each submission, the caller first asks for `receipt_to_join` and `refusal`. It puts a call that joins into
    `joined`, and passes a new task to `add`. At the end, `store` writes both.
    """

    def __init__(self, task_ids: Mapping[str, str | None], tasks: Mapping[str, _Task]) -> None:
        self.joined: dict[str, tuple[Submission, Receipt]] = {}  # by idempotency key
        self._task_ids = dict(task_ids)  # the task that each row of a key names, by the row's ID
        self._tasks = dict(tasks)
        self._taken: set[str] = set()  # the IDs of the keys with a new newest task
        self._lent: set[str] = set()  # the IDs of the keys with a new borrower

    @property
    def has_locks(self) -> bool:
        return bool(self._task_ids)

    def receipt_to_join(self, submission: Submission, *, is_canceled: bool) -> Receipt | None:
        """Returns the task to join. A call that arrives canceled joins no holder, or it would cancel others' work."""
        # After a restore has erased a task, the outbox resends every call that shared it, each with the task's id as
        # `recovered_id`. The first call creates the task again, and the others join it.
        recovered = self._tasks.get(submission.recovered_id or "")
        if recovered is not None and recovered.receipt.queue_id == submission.request.queue_id:
            return recovered.receipt
        if submission.if_held is not IfHeld.JOIN or is_canceled:
            return None
        return self._holder(submission.request)

    def refusal(self, tx: Tx, submission: Submission) -> UniqueKeyHeld | None:
        """Returns the error for a submission that may not join the holder of its key, if the key has one."""
        if submission.if_held is not IfHeld.REFUSE:
            return None
        for holder in self._holders(submission.request):
            may_borrow = submission.resumes_sequence and _waits_in_sequence(tx, holder.task_id)
            if not may_borrow:
                return UniqueKeyHeld.about("unique_key", "is held by an unfinished task", task_id=holder.task_id)
        return None

    def delayed_for_stopping_task(self, request: SubmitRequest, task: TaskView, now_us: int) -> TaskView:
        """Returns the new task, made SCHEDULED if it must wait for a task with its key that is still stopping.

        This keeps the task from becoming READY. The borrower is checked only later, by a claim.
        """
        if not any(earlier.delays_next for earlier in self._tasks_with_key(request)):
            return task
        available_at = max(task.available_at, next_check_at(now_us, task.deadline_at))
        return replace(task, state=TaskState.SCHEDULED, available_at=available_at)

    def add(self, request: SubmitRequest, receipt: Receipt, *, ends_at_once: bool, may_borrow: bool = False) -> None:
        """Makes a new task its key's holder or borrower, unless the task ends on arrival."""
        key_id = _key_id(request)
        if key_id is None:
            return
        self._tasks[receipt.task_id] = _Task(replace(receipt, deduplicated=True), holds_key=not ends_at_once)
        if ends_at_once:
            return
        if may_borrow and self._holder(request) is not None:
            self._lend(key_id, receipt.task_id)
            return
        previous = self._tasks.get(self._task_ids[key_id] or "")
        borrower = self._tasks.get(self._task_ids.get(borrower_row_id(key_id)) or "")
        # An interrupted task may still be running, so it becomes the borrower. But a key has only one, and a
        # borrower that may still be running stays. Claims have then kept `previous` from running.
        if previous is not None and previous.is_interrupted and not (borrower and borrower.may_still_act):
            self._lend(key_id, previous.receipt.task_id)
        self._task_ids[key_id] = receipt.task_id
        self._taken.add(key_id)

    def note_unknown(self, task_id: str) -> None:
        """Keeps later submissions from joining a new task that becomes UNKNOWN at once."""
        if task_id in self._tasks:
            self._tasks[task_id] = self._tasks[task_id]._replace(holds_key=False, is_interrupted=True)

    def _lend(self, key_id: str, task_id: str) -> None:
        self._task_ids[borrower_row_id(key_id)] = task_id
        self._lent.add(key_id)

    def store(self, tx: Tx, namespace_id: str, policy: Policy) -> None:
        update = "UPDATE orbit_unique_key SET task_id = %s WHERE key_id = %s"
        statements: list[Query] = [(update, [self._task_ids[key_id], key_id]) for key_id in self._taken]
        for key_id in self._lent:
            statements += unique_key_rows.borrower_statements(key_id, self._task_ids[borrower_row_id(key_id)])
        statements += self._inserts_for_joined(tx, namespace_id, policy)
        if statements:
            tx.script(statements)

    def _inserts_for_joined(self, tx: Tx, namespace_id: str, policy: Policy) -> list[Query]:
        """Returns the inserts that let the idempotency key and the reference of each joined call lead to its task."""
        statements: list[Query] = []
        records, calls = [], []
        for key, (submission, receipt) in sorted(self.joined.items()):
            identity = (ids.new_id(tx.now_us), namespace_id)
            content = (submission.operation.value, key, submission.digest)
            call_digest = duplicates.call_digest_of(submission, policy)
            records.append((*identity, *content, receipt.task_id, receipt.queue_id, receipt.created_at, call_digest))
            if submission.operation is Operation.TASK_SUBMIT:
                calls.append((*identity, reference_of(key), receipt.task_id))
        if records:
            statements.append(insert_statement("orbit_idempotency_record", duplicates.INSERT_COLUMNS, records))
        if calls:
            columns = ("call_id", "namespace_id", "reference", "task_id")
            statements.append(insert_statement("orbit_joined_call", columns, calls))
        return statements

    def _holder(self, request: SubmitRequest) -> Receipt | None:
        return next(iter(self._holders(request)), None)

    def _holders(self, request: SubmitRequest) -> list[Receipt]:
        return [task.receipt for task in self._tasks_with_key(request) if task.holds_key]

    def _tasks_with_key(self, request: SubmitRequest) -> list[_Task]:
        key_id = _key_id(request)
        if key_id is None:
            return []
        task_ids = [self._task_ids[key_id], self._task_ids.get(borrower_row_id(key_id))]
        return [self._tasks[task_id] for task_id in task_ids if task_id in self._tasks]


def _waits_in_sequence(tx: Tx, task_id: str) -> bool:
    """Locks the task, so that no claim takes it before its key's new borrower is committed."""
    task = rows.lock(tx, [task_id]).get(task_id)
    return task is not None and sequences.is_behind(task)


def lock_unique_keys(tx: Tx, submissions: Sequence[Submission]) -> UniqueKeys:
    ids_or_none = {_key_id(submission.request) for submission in submissions}
    key_ids = sorted(key_id for key_id in ids_or_none if key_id is not None)
    if not key_ids:
        return UniqueKeys({}, {})
    # Unlike a locking read, this upsert also locks new keys. It changes no existing row.
    insert, params = insert_statement("orbit_unique_key", ["key_id"], [[key_id] for key_id in key_ids])
    tx.execute(f"{insert} {tx.dialect.on_conflict('orbit_unique_key', ['key_id'], {'task_id': '{old}'})}", params)
    row_ids = [*key_ids, *map(borrower_row_id, key_ids)]
    key_rows = tx.rows(
        f"SELECT key_id, task_id FROM orbit_unique_key{tx.dialect.force_primary_key()}"
        f" WHERE key_id IN ({dialect.placeholders(row_ids)}){tx.dialect.for_update()}",
        row_ids,
    )
    newest = dict(key_rows)
    task_ids = {*newest.values(), *(submission.recovered_id for submission in submissions)}
    borrower_ids = {newest.get(borrower_row_id(key_id)) for key_id in key_ids}
    return UniqueKeys(newest, _read_tasks(tx, [task_id for task_id in task_ids if task_id is not None], borrower_ids))


def new_task_id(submission: Submission, now_us: int) -> str:
    """Returns a new ID. For a unique task, it ends with a *suffix*, a short hash of the idempotency key.

    A recovery from a backup can thus tell which call created the task.
    """
    task_id = ids.new_id(now_us)
    if submission.request.unique_key is None:
        return task_id
    return task_id[:-SUFFIX_DIGITS] + suffix_of(submission.key)


def suffix_of(idempotency_key: str) -> str:
    """Outboxes store these digits, so they must never change."""
    return reference_of(idempotency_key)[:SUFFIX_DIGITS]


def _read_tasks(tx: Tx, task_ids: Collection[str], borrower_ids: Collection[str | None]) -> dict[str, _Task]:
    if not task_ids:
        return {}
    task_rows = tx.rows(
        f"SELECT task_id, queue_id, created_at, state, {_IS_ENDING} FROM orbit_task t{tx.dialect.force_primary_key()}"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)})",
        [tx.now_us, *sorted(task_ids)],
    )
    unknown = [task_id for task_id, *_, state, _is_ending in task_rows if state == TaskState.UNKNOWN]
    acting = late_attempts.may_still_act([task_id for task_id in unknown if task_id in borrower_ids])
    tasks = {}
    for task_id, queue_id, created_at, state, is_ending in task_rows:
        is_stopping = state == TaskState.RUNNING and bool(is_ending)
        tasks[task_id] = _Task(
            Receipt(task_id, queue_id, created_at, deduplicated=True),
            holds_key=state in UNFINISHED and state != TaskState.UNKNOWN and not is_ending,
            is_interrupted=is_stopping or state == TaskState.UNKNOWN,
            may_still_act=is_stopping or task_id in acting,
        )
    # The stopping task need not be the newest one. For example, A is still stopping, and B, which waited for A, was
    # canceled too. The key's row names B, but the next task must wait for A.
    given_up = [task_id for task_id, *_, state, is_ending in task_rows if is_ending or state in ("CANCELED", "EXPIRED")]
    for task_id in with_key_of_stopping_task(tx, given_up):
        tasks[task_id] = tasks[task_id]._replace(delays_next=True)
    return tasks


def _key_id(request: SubmitRequest) -> str | None:
    if request.unique_key is None:
        return None
    return unique_key_rows.key_id(request.queue_id, request.handler, request.unique_key)
