"""Runs every bulk action of the API and the admin site.

Every verb is idempotent, so a caller that was interrupted repeats the tasks that have no result.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar, Final

from django.db.models import Exists, OuterRef, Q

from tasks_app.databases.transactions import is_database_unavailable
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks.cancels.cancellation import CANCELABLE
from tasks_app.domain.tasks.controls import replays, run_now
from tasks_app.domain.tasks.queries.replay_order import in_batches
from tasks_app.domain.tasks.submission.submission import Receipt
from tasks_app.domain.tasks.unknown import bulk_reconciliation
from tasks_app.domain.tasks.unknown.reconciliation import Decision
from tasks_app.domain.tasks.workflows import trees
from tasks_app.domain.tasks.workflows.trees import Cancellations, Outcome
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError, Unauthenticated, Unavailable
from tasks_app.models import Burst, Operation, Task
from tasks_app.states import REPLAYABLE, TaskState

TRANSACTION_TASKS_MAX: Final = 50
# Retention keeps a debounce group's row while its newest task can be replayed, so any other task has had a later call.
_HAS_LATER_CALL: Final = Q(is_debounced=True) & ~Exists(Burst.objects.filter(task_id=OuterRef("pk")))
_REPLAYS_OUTDATED_CALL: Final = Q(first_task_id__isnull=False) & Exists(
    Task.objects.filter(_HAS_LATER_CALL, pk=OuterRef("first_task_id"))
)

Selection = Mapping[str, int | None]  # in order: each task's ID, and the revision that it must have, if any
Result = Receipt | Outcome | OrbitError | None  # of a replay, of a cancel, of a refusal, and of any other success
IsOver = Callable[[], bool]


@dataclass(slots=True)
class Report:
    """A task that the run has not reached has no result."""

    results: dict[str, Result] = field(default_factory=dict)
    cancellations: Cancellations = field(default_factory=Cancellations)
    failure: Exception | None = None  # It ended the run in the first transaction that has no results.

    @property
    def is_outage(self) -> bool:
        failure = self.failure
        return failure is not None and (isinstance(failure, Unavailable) or is_database_unavailable(failure))

    def complete(self) -> Report:
        if self.failure is not None:
            raise self.failure
        return self


class Verb(ABC):
    STATES: ClassVar[frozenset[TaskState]]  # The action applies only to tasks in these states,
    ELIGIBLE: ClassVar[Q] = Q()  # and a filter selects only those of them that meet this condition.
    SHARES_TRANSACTIONS: ClassVar[bool] = False

    @abstractmethod
    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        """Changes the tasks. A verb that does not share transactions gets one task, and raises its refusal."""


def run(principal: Principal, verb: Verb, selection: Selection, *, is_over: IsOver) -> Report:
    """Applies the verb to the tasks in their order, until `is_over()` or a failure. It always makes some progress.

    A refusal is the result of its task. Nothing is raised, because that would hide what has been committed.
    """
    report = Report()
    for task_ids in in_batches(list(selection), TRANSACTION_TASKS_MAX if verb.SHARES_TRANSACTIONS else 1):
        if report.results and is_over():
            break
        try:
            done = verb.apply(principal, {task_id: selection[task_id] for task_id in task_ids}, is_over)
        except Exception as error:
            if not isinstance(error, OrbitError) or isinstance(error, Unavailable | Unauthenticated):
                report.failure = error
                break
            done = Report(dict.fromkeys(task_ids, error))
        report.results |= done.results
        report.cancellations.update(done.cancellations)
    return report


@dataclass(frozen=True, slots=True)
class Cancel(Verb):
    """Cancels the tasks, whatever their revisions. A task that is DEFERRED or UNFINISHED has to be repeated."""

    STATES = CANCELABLE
    SHARES_TRANSACTIONS = True

    cancel: trees.Cancel

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        done = trees.cancel_tasks(principal, dict.fromkeys(batch, self.cancel), is_over=is_over)
        return Report(dict(done.outcomes), done)


@dataclass(frozen=True, slots=True)
class Replay(Verb):
    """Replays the tasks. The idempotency key of each replay is `key_prefix` and the ID of its original."""

    STATES = REPLAYABLE
    # Replaying an earlier call of a debounce group would overwrite the work of the latest one.
    ELIGIBLE = Q(replayed_as=None, dismissed_at=None, superseded_by=None) & ~(
        replays.WAS_UNDONE | _HAS_LATER_CALL | _REPLAYS_OUTDATED_CALL
    )

    actor: Actor | None
    reason: str | None
    key_prefix: str
    priority: int | None = None
    operation: Operation = Operation.TASK_REPLAY

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        ((task_id, revision),) = batch.items()
        receipt = replays.replay(
            principal,
            task_id,
            key=self.key_prefix + task_id,
            priority=self.priority,
            revision=revision,
            reason=self.reason,
            actor=self.actor,
            operation=self.operation,
        )
        return Report({task_id: receipt})


@dataclass(frozen=True, slots=True)
class RunNow(Verb):
    STATES = frozenset({TaskState.SCHEDULED})
    ELIGIBLE = run_now.CAN_RUN_EARLY
    SHARES_TRANSACTIONS = True

    actor: Actor
    reason: str | None

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        return Report(dict(run_now.run_many_now(principal, _revisions(batch), reason=self.reason, actor=self.actor)))


@dataclass(frozen=True, slots=True)
class Dismiss(Verb):
    STATES = frozenset({TaskState.FAILED})
    ELIGIBLE = Q(attention="DEAD")

    actor: Actor
    reason: str

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        ((task_id, revision),) = _revisions(batch).items()
        replays.dismiss(principal, task_id, revision=revision, reason=self.reason, actor=self.actor)
        return Report({task_id: None})


@dataclass(frozen=True, slots=True)
class Reconcile(Verb):
    STATES = frozenset({TaskState.UNKNOWN})

    actor: Actor
    reason: str
    decision: Decision

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        ((task_id, revision),) = _revisions(batch).items()
        bulk_reconciliation.resolve(
            principal, task_id, self.decision, revision=revision, reason=self.reason, actor=self.actor
        )
        return Report({task_id: None})


def _revisions(batch: Selection) -> dict[str, int]:
    revisions = {task_id: revision for task_id, revision in batch.items() if revision is not None}
    assert len(revisions) == len(batch)
    return revisions
