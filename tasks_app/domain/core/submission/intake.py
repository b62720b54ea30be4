"""Accepts submissions in a transaction that the caller runs, which may also finish and claim tasks.

An `Intake` has the submissions, and outlasts the tries of their transaction. Each try has an `Admission`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from tasks_app.databases import crash_points
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.submission import admission, inserts, registry
from tasks_app.domain.core.submission.values import Accepted, BatchHooks, Candidate, NewTask, Outcome, Submission
from tasks_app.domain.tenants.credentials import Principal

# Adds writes to the transaction that accepts submissions. It gets the IDs of their tasks, by idempotency key.
OnAccept = Callable[[Ledger, Mapping[str, str]], None]


@dataclass(eq=False)
class Intake:
    principal: Principal
    candidates: Sequence[Candidate]
    hooks: BatchHooks | None = None
    on_accept: OnAccept | None = None
    # A cycle sets one of these two, unless it leaves the submissions to a transaction of their own.
    outcomes: list[Outcome] = field(default_factory=list)
    is_in_doubt: bool = False  # The cycle's COMMIT got no reply.

    @cached_property
    def submissions(self) -> list[Submission]:
        return [candidate.submission for candidate in self.candidates]

    @cached_property
    def is_plain(self) -> bool:
        """Whether it involves no other task. It can then share a cycle with finishes, and be claimed unwritten."""
        return not any(map(_involves_other_tasks, self.submissions))

    @cached_property
    def new_work(self) -> set[tuple[str, int]]:
        """Returns the queues and handlers of the tasks that a claim in the same transaction could take."""
        if self.hooks is not None or any(map(_forbids_claim, self.submissions)):
            return set()
        requests = [submission.request for submission in self.submissions if not _is_delayed(submission)]
        handlers = {(request.handler, request.handler_version) for request in requests}
        refs = registry.cached_handler_refs(self.principal.namespace_id, handlers)
        if len(refs) < len(handlers):  # A new handler must be registered first.
            return set()
        return {(request.queue_id, refs[request.handler, request.handler_version]) for request in requests}


def _involves_other_tasks(submission: Submission) -> bool:
    request = submission.request
    keys = (request.unique_key, request.debounce, request.sequence_key, request.resource_key)
    return any(key is not None for key in keys)


def _forbids_claim(submission: Submission) -> bool:
    # A hook runs after the last flush, and may still change its task. A child gets one during its admission.
    has_hook = submission.before_insert or submission.after_insert or submission.request.parent_task_id
    # A task with a fairness key becomes claimable only in the last flush, so a claim could pass it over.
    has_fairness_key = submission.request.fairness_key is not None
    # Ignoring quotas turns off the ledger's checks of limits, which a claim needs.
    return bool(has_hook) or has_fairness_key or submission.ignores_quotas


def _is_delayed(submission: Submission) -> bool:
    request = submission.request
    return bool(request.delay_ms) or request.available_at is not None or request.debounce is not None


class Admission:
    """Call `add_tasks`, flush the ledger, and call `complete`.

    Creating it sends nothing. Its reads go ahead of the transaction's next ones, because their locks come first.
    """

    def __init__(self, intake: Intake, ledger: Ledger) -> None:
        self._intake = intake
        self._ledger = ledger
        self._read_snapshot = admission.snapshot_reader(ledger.tx, intake.principal, intake.candidates)
        self.outcomes: list[Outcome] = []
        self.new_tasks: list[NewTask] = []

    @property
    def has_accepted(self) -> bool:
        return any(isinstance(outcome, Accepted) for outcome in self.outcomes)

    def add_tasks(self) -> None:
        intake, tx = self._intake, self._ledger.tx
        snapshot = self._snapshot = self._read_snapshot()
        self.outcomes, self.new_tasks = admission.admit(tx, snapshot, intake.candidates)
        snapshot.merges.unique_keys.store(tx, intake.principal.namespace_id, intake.principal.policy)
        if not self.new_tasks:
            return
        if intake.hooks is not None:
            intake.hooks.before_insert(tx, self.new_tasks)
        inserts.write_tasks(self._ledger, snapshot, self.new_tasks)
        on_accept, intake.on_accept = intake.on_accept, None
        if on_accept is not None:
            on_accept(self._ledger, self._task_ids())

    def complete(self) -> None:
        intake, tx = self._intake, self._ledger.tx
        for submission, task, _ in self.new_tasks:
            if submission.after_insert is not None:
                submission.after_insert(tx, task)
        if self.new_tasks:
            if intake.hooks is not None:
                intake.hooks.after_insert(tx, self.new_tasks)
            crash_points.point("accept.before_commit")
        self._snapshot.merges.record_calls(tx, intake.principal.namespace_id)

    def _task_ids(self) -> dict[str, str]:
        decided = zip(self._intake.submissions, self.outcomes, strict=False)
        return {
            submission.key: outcome.receipt.task_id for submission, outcome in decided if isinstance(outcome, Accepted)
        }
