"""Cancels many tasks, optionally with their descendants: a list of IDs, or one page of the tasks that match a filter.

Every function here is safe to repeat. A task is canceled only after, or together with, its descendants. If a run is
interrupted, the task therefore still matches the filter, and the next run finds the descendants that are left.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from itertools import groupby
from typing import Final

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks import reads, standing_cancels
from tasks_app.domain.tasks.cancellation import CANCELABLE, add_cancel
from tasks_app.domain.tasks.inquiry_rows import is_being_canceled
from tasks_app.domain.tasks.reads import TaskFilter
from tasks_app.domain.tasks.rows import lock
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tasks.workflows import children
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition
from tasks_app.models import Child, Task
from tasks_app.states import TaskState

PAGE_TASKS_MAX: Final = 500
COUNTED_TASKS_MAX: Final = 5000  # per page of a dry run
TRANSACTION_TASKS_MAX: Final = 50


class Outcome(Enum):
    CANCELED = auto()
    REQUESTED = auto()  # its worker was asked to stop, or a lost atomic attempt must be checked first
    SKIPPED = auto()  # it left the cancelable states after it was selected, or was deleted
    REFUSED = auto()  # a descendant is in a queue outside the principal's scope, so nothing was changed


@dataclass(frozen=True, slots=True)
class CancelOptions:
    """How tasks are canceled. A flow's descendants are canceled even without `children`."""

    actor: Actor
    reason: str | None = None
    children: bool = False
    stops_running: bool = True  # False skips a selected task that has started in the meantime


@dataclass(slots=True)
class Cancellations:
    outcomes: dict[str, Outcome] = field(default_factory=dict)  # by task ID, in the order of the request
    descendants: Counter[str] = field(default_factory=Counter)  # canceled or asked to stop, by the ID of their ancestor

    def task_ids(self, outcome: Outcome) -> list[str]:
        return [task_id for task_id, found in self.outcomes.items() if found is outcome]


def count_page(principal: Principal, wanted: TaskFilter, *, after: str | None) -> tuple[int, str | None]:
    """Counts the next cancelable tasks that match. Returns the count and the position to continue from, or None."""
    task_ids, position = reads.matching_ids(principal, _cancelable(wanted), limit=COUNTED_TASKS_MAX, after=after)
    return len(task_ids), position


def cancel_page(
    principal: Principal, wanted: TaskFilter, options: CancelOptions, *, after: str | None, is_over: Callable[[], bool]
) -> tuple[Cancellations, str | None]:
    """Cancels the next tasks that match. Returns the results and the position to continue from, or None at the end.

    The oldest go first: they are closest to starting, and a parent must not resume because its children were canceled.
    Raises NotFound or PermissionDenied for the queue of the filter.
    """
    wanted = _cancelable(wanted)
    task_ids, position = reads.matching_ids(principal, wanted, limit=PAGE_TASKS_MAX, after=after)
    options = replace(options, stops_running=TaskState.RUNNING in wanted.states)
    done = cancel_tasks(principal, task_ids, options, is_over=is_over)
    handled = len(done.outcomes)
    return done, task_ids[handled - 1] if handled < len(task_ids) else position


def cancel_on_arrival(principal: Principal, wanted: TaskFilter, options: CancelOptions, *, before: int) -> None:
    """Covers the matching tasks that were written to an outbox before a time. Raises what `cancel_page` raises."""
    if wanted.parent_task_id is not None:  # Children do not pass through an outbox.
        return
    queue_ids = None if principal.queue_scope is None else sorted(principal.queue_scope)
    if wanted.queue_id is not None:
        queue_ids = [queues.get(principal, wanted.queue_id).queue_id]
    criteria = standing_cancels.Criteria(
        queue_ids=queue_ids,
        states=wanted.states or None,
        handler=wanted.handler,
        priorities=None if wanted.priority is None else [wanted.priority],
        resource_key=wanted.resource_key,
        fairness_key=wanted.fairness_key,
        enqueued_from=wanted.created_from,
        tag=wanted.tag,
    )
    order = standing_cancels.Order(before, criteria, options.actor, options.reason)
    standing_cancels.store([principal.namespace_id], order)


def _cancelable(wanted: TaskFilter) -> TaskFilter:
    return replace(wanted, states=wanted.states or sorted(CANCELABLE))


def cancel_tasks(
    principal: Principal, task_ids: Sequence[str], options: CancelOptions, *, is_over: Callable[[], bool]
) -> Cancellations:
    """Cancels tasks in order, whatever their revisions. Stops early once `is_over()`, but handles at least one task."""
    done = Cancellations()
    parents = _parents_among(task_ids, only_flows=not options.children)
    for is_parent, group in groupby(task_ids, key=parents.__contains__):
        for batch in _batches(list(group), 1 if is_parent else TRANSACTION_TASKS_MAX):
            if is_parent:
                _cancel_family(principal, batch[0], options, done)
            else:
                done.outcomes |= _cancel(principal, options, selected=batch)
                _cancel_late_children(principal, batch, options, done)
            if is_over():
                return done
    return done


def cancel_for_relay(principal: Principal, reasons: Mapping[str, str | None], actor: Actor) -> dict[str, str | None]:
    """Cancels tasks in one transaction. Returns, by task ID, None or why the task's state forbids the cancel.

    It leaves out flows, and tasks that the principal cannot see.
    """
    handlers = with_ids(Task, reasons).values_list("task_id", "handler__handler")
    task_ids = [task_id for task_id, handler in handlers if handler != children.FLOW_HANDLER]

    def cancel(tx: Tx) -> dict[str, str | None]:
        refusals: dict[str, str | None] = {}
        ledger = Ledger(tx)
        for task_id, row in lock(tx, task_ids).items():
            if row.namespace_id == principal.namespace_id and principal.in_scope(row.queue_id):
                try:
                    add_cancel(ledger, row, revision=row.revision, reason=reasons[task_id], actor=actor)
                    refusals[task_id] = None
                except FailedPrecondition as refusal:
                    refusals[task_id] = refusal.message
        ledger.flush()
        return refusals

    return run_idempotent_transaction(cancel)


def _parents_among(task_ids: Sequence[str], *, only_flows: bool) -> set[str]:
    parents = set(Child.objects.filter(parent_id__in=task_ids).values_list("parent_id", flat=True).distinct())
    if only_flows and parents:
        flows = with_ids(Task, parents).filter(handler__handler=children.FLOW_HANDLER)
        return set(flows.values_list("task_id", flat=True))
    return parents


def _cancel_family(principal: Principal, task_id: str, options: CancelOptions, done: Cancellations) -> None:
    found = children.unfinished_descendants(principal, task_id)
    if not all(principal.in_scope(queue_id) for _, queue_id in found):
        done.outcomes[task_id] = Outcome.REFUSED
        return
    if not options.stops_running and Task.objects.filter(pk=task_id, state=TaskState.RUNNING).exists():
        done.outcomes[task_id] = Outcome.SKIPPED
        return
    options = replace(options, stops_running=True)  # from here on the task loses descendants, so it must not continue
    # The nearest descendants share the task's transaction. Until then they keep a waiting task from resuming.
    descendants = [child_id for child_id, _ in found]
    nearest, others = descendants[: children.CANCEL_BATCH], descendants[children.CANCEL_BATCH :]
    outcomes: dict[str, Outcome] = {}
    for batch in _batches(others, children.CANCEL_BATCH):
        outcomes |= _cancel(principal, options, descendants=batch)
    outcomes |= _cancel(principal, options, selected=[task_id], descendants=nearest)
    done.outcomes[task_id] = outcomes.pop(task_id)
    done.descendants[task_id] += sum(outcome is not Outcome.SKIPPED for outcome in outcomes.values())
    if done.outcomes[task_id] is not Outcome.SKIPPED:
        done.descendants[task_id] += children.cancel_descendants(
            principal, task_id, reason=options.reason, actor=options.actor, handled=descendants
        )


def _cancel_late_children(
    principal: Principal, task_ids: Sequence[str], options: CancelOptions, done: Cancellations
) -> None:
    """Covers a task that submitted its first child between the search for parents and its cancellation."""
    for task_id in _parents_among(task_ids, only_flows=not options.children):
        if done.outcomes[task_id] is not Outcome.SKIPPED:
            done.descendants[task_id] += children.cancel_descendants(
                principal, task_id, reason=options.reason, actor=options.actor
            )


def _cancel(
    principal: Principal, options: CancelOptions, *, selected: Sequence[str] = (), descendants: Sequence[str] = ()
) -> dict[str, Outcome]:
    skip_if_running = () if options.stops_running else selected
    task_ids = [*selected, *descendants]
    return run_idempotent_transaction(partial(_cancel_in, principal, options, task_ids, skip_if_running))


def _cancel_in(
    principal: Principal, options: CancelOptions, task_ids: Sequence[str], skip_if_running: Collection[str], tx: Tx
) -> dict[str, Outcome]:
    outcomes = dict.fromkeys(task_ids, Outcome.SKIPPED)
    ledger = Ledger(tx)
    for task_id, row in lock(tx, task_ids).items():
        is_own = row.namespace_id == principal.namespace_id and principal.in_scope(row.queue_id)
        is_running = row.state is TaskState.RUNNING
        if not is_own or (is_running and task_id in skip_if_running):
            continue
        if row.state in CANCELABLE or row.state is TaskState.CANCELED or is_being_canceled(row):
            add_cancel(ledger, row, revision=row.revision, reason=options.reason, actor=options.actor)
            outcomes[task_id] = Outcome.CANCELED if row.state is TaskState.CANCELED else Outcome.REQUESTED
    ledger.flush()
    return outcomes


def _batches(task_ids: Sequence[str], size: int) -> list[Sequence[str]]:
    return [task_ids[start : start + size] for start in range(0, len(task_ids), size)]
