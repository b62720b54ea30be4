"""Runs every bulk action of the API and the admin site.

Every verb is idempotent, so a caller that was interrupted repeats the tasks that have no result.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import ClassVar, Final

from django.db.models import Q

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import (
    CommitOutcomeUnknown,
    is_database_unavailable,
    seconds_left,
    transaction_deadline,
)
from tasks_app.domain import unknown
from tasks_app.domain.audit import Actor
from tasks_app.domain.cancels.cancellation import CANCELABLE
from tasks_app.domain.controls import replays, run_now
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records import stopped
from tasks_app.domain.core.submission.submission import Receipt
from tasks_app.domain.merging.debounced_replays import IS_OUTDATED
from tasks_app.domain.queries.tree_links import in_batches
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import trees
from tasks_app.domain.workflows.inheritance import Edits
from tasks_app.domain.workflows.trees import Cancellations, Outcome
from tasks_app.errors import OrbitError, Unauthenticated, Unavailable
from tasks_app.models import Operation, Task
from tasks_app.states import REPLAYABLE, TaskState

TRANSACTION_TASKS_MAX: Final = 50

Selection = Mapping[str, int | None]  # each task's expected revision by its ID; None accepts any revision
Result = Receipt | Outcome | OrbitError | None  # of a replay, of a cancel, of a refusal, and of any other success
IsOver = Callable[[], bool]


@dataclass(slots=True)
class Report:
    results: dict[str, Result] = field(default_factory=dict)
    cancellations: Cancellations = field(default_factory=Cancellations)
    failure: Exception | None = None  # It ended the run.
    last_tried: Sequence[str] = ()  # the tasks of the transaction that failed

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

    @abstractmethod
    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        """Changes the tasks. A refusal that it raises is the result of them all."""


class SelectiveVerb(Verb):
    """A verb that changes *ordinary* tasks, the simple cases, in a shared transaction, and the others one by one.

    An ordinary task meets `ORDINARY` and has the expected revision.
    """

    ORDINARY: ClassVar[Q]

    @abstractmethod
    def apply_together(self, principal: Principal, batch: Selection) -> Mapping[str, Result]:
        """Changes as many of the first tasks as it can in one transaction, after checking them again.

        `apply` gets the remaining tasks, or all of them after an error.
        """


def run(principal: Principal, verb: Verb, selection: Selection, *, is_over: IsOver) -> Report:
    """Applies the verb to the tasks in their order, until `is_over()` or a failure. It always makes some progress.

    A refusal is the result of its task. Nothing is raised, because that would hide what has been committed.
    """
    runner = _Runner(principal, verb, is_over, Report())
    try:
        runner.run(selection)
    except Exception as error:
        runner.report.failure = error
    return runner.report


@dataclass(frozen=True, slots=True)
class _Runner:
    principal: Principal
    verb: Verb
    is_over: IsOver
    report: Report

    def run(self, selection: Selection) -> None:
        for batch in self._batches(selection):
            if self.report.results and self.is_over():
                return
            self.report.last_tried = list(batch)
            self._apply(batch)

    def _batches(self, selection: Selection) -> Iterator[Selection]:
        for task_ids in in_batches(list(selection), TRANSACTION_TASKS_MAX):
            page = _subset(selection, task_ids)
            if isinstance(self.verb, SelectiveVerb) and len(page) > 1:
                self.report.last_tried = task_ids[:1]
                yield from self._split(self.verb, page)
            else:
                yield page

    def _split(self, verb: SelectiveVerb, page: Selection) -> Iterator[Selection]:
        """Yields neighboring ordinary tasks as one batch, and every other task alone. This keeps their order."""
        found = with_ids(Task, list(page)).filter(verb.ORDINARY).values_list("task_id", "revision")
        ordinary = {task_id for task_id, revision in found if page[task_id] in (None, revision)}
        for is_ordinary, task_ids in groupby(page, key=ordinary.__contains__):
            neighbors = _subset(page, task_ids)
            if is_ordinary:
                yield neighbors
            else:
                yield from ({task_id: revision} for task_id, revision in neighbors.items())

    def _apply(self, batch: Selection) -> None:
        if isinstance(self.verb, SelectiveVerb) and len(batch) > 1:
            self._apply_together(self.verb, batch)
            for task_id, revision in batch.items():
                if task_id not in self.report.results:
                    self.run({task_id: revision})
            return
        try:
            done = self.verb.apply(self.principal, batch, self.is_over)
        except Unavailable, Unauthenticated:
            raise
        except OrbitError as refusal:
            done = Report(dict.fromkeys(batch, refusal))
        self.report.results |= done.results
        self.report.cancellations.update(done.cancellations)

    def _apply_together(self, verb: SelectiveVerb, batch: Selection) -> None:
        if not self.report.results and self.is_over():  # A single task is enough to make progress.
            return
        try:
            # If a lock makes this time out, half of the time remains for trying the tasks one by one.
            with transaction_deadline(time.monotonic() + seconds_left() / 2):
                self.report.results |= verb.apply_together(self.principal, batch)
        except Unavailable, CommitOutcomeUnknown:  # Every task of the batch may have been changed.
            raise
        except Exception as error:
            log_fallback("bulk action", error)


@dataclass(frozen=True, slots=True)
class Cancel(Verb):
    """Cancels the tasks, whatever their revisions are."""

    STATES = CANCELABLE

    cancel: trees.Cancel

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        done = trees.cancel_tasks(principal, dict.fromkeys(batch, self.cancel), is_over=is_over)
        return Report(dict(done.outcomes), done)


@dataclass(frozen=True, slots=True)
class Replay(SelectiveVerb):
    STATES = REPLAYABLE
    # `WAS_UNDONE` matches a replay that was taken back, whose original can be replayed instead.
    ELIGIBLE = Q(replayed_as=None, dismissed_at=None, superseded_by=None) & ~(
        replays.WAS_UNDONE | IS_OUTDATED | stopped.WAS_DISMISSED
    )
    ORDINARY = replays.IS_ORDINARY

    actor: Actor | None
    reason: str | None
    key_prefix: str
    priority: int | None = None
    operation: Operation = Operation.TASK_REPLAY
    skip_changed_calls: bool = False

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        ((task_id, revision),) = batch.items()
        receipt = replays.replay(
            principal,
            task_id,
            key=self.key_prefix + task_id,
            priority=self.priority,
            edits=Edits(skip_changed_calls=self.skip_changed_calls),
            revision=revision,
            reason=self.reason,
            actor=self.actor,
            operation=self.operation,
        )
        return Report({task_id: receipt})

    def apply_together(self, principal: Principal, batch: Selection) -> Mapping[str, Result]:
        return replays.replay_together(
            principal,
            batch,
            key_prefix=self.key_prefix,
            priority=self.priority,
            skip_changed_calls=self.skip_changed_calls,
            reason=self.reason,
            actor=self.actor,
            operation=self.operation,
        )


@dataclass(frozen=True, slots=True)
class RunNow(Verb):
    STATES = frozenset({TaskState.SCHEDULED})
    ELIGIBLE = run_now.CAN_RUN_EARLY

    actor: Actor
    reason: str | None

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        return Report(dict(run_now.run_many_now(principal, _revisions(batch), reason=self.reason, actor=self.actor)))


@dataclass(frozen=True, slots=True)
class Dismiss(SelectiveVerb):
    STATES = frozenset({TaskState.FAILED, TaskState.CANCELED})
    ELIGIBLE = Q(attention="DEAD") | stopped.IS_STOPPED
    ORDINARY = Q(state=TaskState.FAILED, replayed_as=None, sequence_key=None) | stopped.IS_STOPPED

    actor: Actor
    reason: str

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        return Report(dict(self.apply_together(principal, batch)))

    def apply_together(self, principal: Principal, batch: Selection) -> Mapping[str, Result]:
        replays.dismiss_together(principal, _revisions(batch), reason=self.reason, actor=self.actor)
        return dict.fromkeys(batch)


@dataclass(frozen=True, slots=True)
class Reconcile(SelectiveVerb):
    STATES = frozenset({TaskState.UNKNOWN})
    ORDINARY = unknown.IS_ORDINARY

    actor: Actor
    reason: str
    decision: Decision

    def apply(self, principal: Principal, batch: Selection, is_over: IsOver) -> Report:
        ((task_id, revision),) = _revisions(batch).items()
        unknown.resolve_in_bulk(
            principal, task_id, self.decision, revision=revision, reason=self.reason, actor=self.actor
        )
        return Report({task_id: None})

    def apply_together(self, principal: Principal, batch: Selection) -> Mapping[str, Result]:
        unknown.resolve_together(principal, _revisions(batch), self.decision, reason=self.reason, actor=self.actor)
        return dict.fromkeys(batch)


def _subset(selection: Selection, task_ids: Iterable[str]) -> Selection:
    return {task_id: selection[task_id] for task_id in task_ids}


def _revisions(batch: Selection) -> dict[str, int]:
    revisions = {task_id: revision for task_id, revision in batch.items() if revision is not None}
    assert len(revisions) == len(batch)
    return revisions
