"""Cancels the tasks that match a filter, page by page. Every function here is safe to repeat."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Any, Final, NamedTuple, Self

from tasks_app.domain.tasks import reads, standing_cancels
from tasks_app.domain.tasks.cancel_effects import caused_by_cancel
from tasks_app.domain.tasks.cancellation import CANCELABLE
from tasks_app.domain.tasks.reads import TaskFilter
from tasks_app.domain.tasks.replay_order import in_batches
from tasks_app.domain.tasks.workflows import trees
from tasks_app.domain.tasks.workflows.trees import Cancel, Cancellations, Outcome
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.states import TaskState

PAGE_TASKS_MAX: Final = 500
COUNTED_TASKS_MAX: Final = 5000  # per page of a dry run
TRANSACTION_TASKS_MAX: Final = 50


class Stage(IntEnum):
    """Which of the two passes over the matching tasks is being made. Cursors contain these numbers."""

    FIRST = 0
    FIRST_OF_TWO = 1  # A task was deferred.
    SECOND = 2


class Position(NamedTuple):
    after: str | None = None
    stage: Stage = Stage.FIRST

    def encode(self) -> list[Any]:
        """Returns the values for a cursor. Until a task is deferred, servers before 1.10.0 can continue from it."""
        return [self.after] if self.stage is Stage.FIRST else [self.after, self.stage.value]

    @classmethod
    def decode(cls, values: Sequence[Any]) -> Self:
        return cls(*values[:1], *map(Stage, values[1:]))


def count_page(principal: Principal, wanted: TaskFilter, start: Position) -> tuple[int, Position | None]:
    """Counts the next cancelable tasks that match. Returns the count and the position to continue from, or None."""
    task_ids, after = reads.matching_ids(principal, _cancelable(wanted), limit=COUNTED_TASKS_MAX, after=start.after)
    return len(task_ids), None if after is None else Position(after)


def cancel_page(
    principal: Principal, wanted: TaskFilter, cancel: Cancel, start: Position, *, is_over: Callable[[], bool]
) -> tuple[Cancellations, Position | None]:
    """Cancels the next tasks that match. Returns the results and the position to continue from, or None at the end.

    The oldest go first, because they are closest to starting. A task that the first pass leaves alone still matches in
    the second, and has its result then. Raises NotFound or PermissionDenied for the queue of the filter.
    """
    is_second_pass = start.stage is Stage.SECOND
    done, rest = _cancel_next(principal, _cancelable(wanted), replace(cancel, is_final=is_second_pass), start, is_over)
    if is_second_pass:
        return done, rest

    postponed = done.task_ids(Outcome.DEFERRED) + done.task_ids(Outcome.REFUSED)
    for task_id in postponed:
        del done.outcomes[task_id]
    stage = Stage.FIRST_OF_TWO if postponed else start.stage
    if rest is not None:
        return done, Position(rest.after, stage)
    if stage is Stage.FIRST:
        return done, None
    second_pass = Position(None, Stage.SECOND)
    if start != Position() or is_over():
        return done, second_pass
    second, rest = cancel_page(principal, wanted, cancel, second_pass, is_over=is_over)  # One page takes one request.
    done.update(second)
    return done, rest


def _cancel_next(
    principal: Principal, wanted: TaskFilter, cancel: Cancel, start: Position, is_over: Callable[[], bool]
) -> tuple[Cancellations, Position | None]:
    """Continues one pass until `is_over()`, or for a page. It always makes some progress."""
    task_ids, after = reads.matching_ids(principal, wanted, limit=PAGE_TASKS_MAX, after=start.after)
    cancel = replace(cancel, stops_running=TaskState.RUNNING in wanted.states, is_resumable=True)
    spared: set[str] = set()
    if wanted.parent_task_id is None:
        spared = caused_by_cancel([principal.namespace_id], _criteria(principal, wanted), task_ids)
    done = Cancellations()
    for batch in in_batches(task_ids, TRANSACTION_TASKS_MAX):
        done.outcomes |= dict.fromkeys(
            spared.intersection(batch), Outcome.SKIPPED if cancel.is_final else Outcome.DEFERRED
        )
        cancels = {task_id: cancel for task_id in batch if task_id not in spared}
        done.update(trees.cancel_tasks(principal, cancels, is_over=is_over))
        if is_over():
            break
    handled = done.leading(task_ids)
    if len(handled) == len(task_ids):
        return done, None if after is None else Position(after, start.stage)
    for task_id in task_ids[len(handled) :]:
        if done.outcomes.get(task_id) is not Outcome.CANCELED:  # It will match again, and is counted then.
            done.outcomes.pop(task_id, None)
    return done, Position(handled[-1] if handled else start.after, start.stage)


def cancel_on_arrival(principal: Principal, wanted: TaskFilter, cancel: Cancel, *, before: int) -> None:
    """Covers the matching tasks that were written to an outbox before a time. Raises what `cancel_page` raises."""
    if wanted.parent_task_id is not None:  # Children do not pass through an outbox.
        return
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)
    order = standing_cancels.Order(before, _criteria(principal, wanted), cancel.actor, cancel.reason)
    standing_cancels.store([principal.namespace_id], order)


def _criteria(principal: Principal, wanted: TaskFilter) -> standing_cancels.Criteria:
    scope = None if principal.queue_scope is None else sorted(principal.queue_scope)
    return standing_cancels.Criteria(
        queue_ids=scope if wanted.queue_id is None else [wanted.queue_id],
        states=wanted.states or None,
        handler=wanted.handler,
        priorities=None if wanted.priority is None else [wanted.priority],
        resource_key=wanted.resource_key,
        fairness_key=wanted.fairness_key,
        enqueued_from=wanted.created_from,
        tag=wanted.tag,
    )


def _cancelable(wanted: TaskFilter) -> TaskFilter:
    return replace(wanted, states=wanted.states or sorted(CANCELABLE))
