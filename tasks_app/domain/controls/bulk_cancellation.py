"""Cancels the tasks that match a filter, in two passes and page by page, for the HTTP API.

Every function here is safe to repeat. The parameter `wanted` is the filter, and `rest` is the position at which to
continue, or None if nothing remains.

The caller counts the `outcomes` of all pages, so a page omits the tasks that a later page or pass will find again. Only
the returned `Position` decides which tasks are visited.

Calls with one unique key or debounce key *share* a task, but have their own tags and parents. A filter on those
*withdraws* only the matching calls, and the task stays while other calls remain. This applies to a filter that has
either a tag or a parent, but not both.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from django.db.models import Exists, OuterRef, Q

from tasks_app import ids
from tasks_app.databases.index_hints import PRIMARY, using_index
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.cancels import standing_cancels
from tasks_app.domain.cancels.cancellation import CANCELABLE
from tasks_app.domain.cancels.standing_cancels import caused_by_cancel
from tasks_app.domain.controls import bulk_actions
from tasks_app.domain.merging import merged_calls
from tasks_app.domain.merging.merged_calls import Calls
from tasks_app.domain.queries import reads, task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.queries.tree_links import in_batches
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows.trees import Cancel, Cancellations, Outcome, Scope
from tasks_app.instants import NEVER_AT
from tasks_app.models import Child, Event, Task
from tasks_app.states import EventType, TaskState

PAGE_TASKS_MAX: Final = 500
COUNTED_TASKS_MAX: Final = 5000  # in one page of a dry run
# In the first pass, these outcomes are not reported, and make a second pass necessary.
_LEFT_TO_SECOND_PASS: Final = (Outcome.DEFERRED, Outcome.UNFINISHED)
# The types of the events with which a task stops running without having been canceled.
_OWN_ENDINGS: Final = (EventType.SUCCEEDED, EventType.FAILED, EventType.EXPIRED, EventType.UNKNOWN)


class Position(NamedTuple):
    after: str | None = None  # the last task that the current pass has handled
    deferred_since: int | None = None  # the time at which the first page that needs a second pass began
    is_second_pass: bool = False
    deferred_after: str | None = None  # the second pass begins after this task; None for the very start


def count_page(principal: Principal, wanted: TaskFilter, start: Position) -> tuple[int, Position | None]:
    task_ids, after = task_lists.matching_ids(
        principal, _cancelable(wanted), limit=COUNTED_TASKS_MAX, after=start.after
    )
    return len(task_ids), None if after is None else Position(after)


def cancel_page(
    principal: Principal, wanted: TaskFilter, cancel: Cancel, start: Position, *, is_over: Callable[[], bool]
) -> tuple[Cancellations, Position | None]:
    """Cancels the next matches, oldest first, because those are closest to starting."""
    calls = Calls(tags=() if wanted.tag is None else (wanted.tag,), parent_id=wanted.parent_task_id)
    cancel = replace(cancel, calls=calls)
    done, rest = _continue_passes(principal, wanted, cancel, start, is_over)
    if rest is None:  # `handled_ids` has only this page's tasks. Repeating the cancel of an earlier one is safe.
        done.update(_cancel_shared_tasks(principal, wanted, cancel, handled_ids=done.outcomes))
    return done, rest


def _continue_passes(
    principal: Principal, wanted: TaskFilter, cancel: Cancel, start: Position, is_over: Callable[[], bool]
) -> tuple[Cancellations, Position | None]:
    """Cancels one page of the current pass. If that is the only page, the second pass follows at once."""
    began_at = database_now_us()
    cancel = replace(cancel, is_final=start.is_second_pass)
    done, rest = _cancel_next(principal, _cancelable(wanted), cancel, start, is_over)
    if start.is_second_pass:
        for task_id in done.task_ids(Outcome.UNFINISHED):  # The next request finds these again.
            del done.outcomes[task_id]
        if rest is None and start.deferred_since is not None:
            done.update(_cancel_orphans(principal, wanted, cancel, ended_since=start.deferred_since))
        return done, rest

    deferred = [task_id for task_id, outcome in done.outcomes.items() if outcome in _LEFT_TO_SECOND_PASS]
    for task_id in deferred:
        del done.outcomes[task_id]
    # A task may start, submit children and end before the first pass reaches it. Scope.TREE, unlike Scope.CHILDREN,
    # must cover such later children, and only the second pass looks for them (`_cancel_orphans`).
    needs_second_pass = bool(deferred) or cancel.covers_tree
    following = _position_after_first_pass_page(start, rest, began_at, needs_second_pass=needs_second_pass)
    if following is None or not following.is_second_pass:
        return done, following

    is_only_page = start == Position()
    if not is_only_page or is_over():
        return done, following
    second, rest = _continue_passes(principal, wanted, cancel, following, is_over)
    done.update(second)
    return done, rest


def _position_after_first_pass_page(
    start: Position, rest: Position | None, began_at: int, *, needs_second_pass: bool
) -> Position | None:
    """Returns where to continue: in the first pass, in the second, or nowhere (None).

    The second pass begins at the first page that needs it. `rest` is None if this page was the last of the first pass.
    """
    if start.deferred_since is None:
        deferred_since = began_at if needs_second_pass else None
        deferred_after = start.after
    else:
        deferred_since = start.deferred_since
        deferred_after = start.deferred_after
    if rest is not None:
        return Position(rest.after, deferred_since, deferred_after=deferred_after)
    if deferred_since is None:
        return None
    return Position(deferred_after, deferred_since, is_second_pass=True)


def _cancel_next(
    principal: Principal, wanted: TaskFilter, cancel: Cancel, start: Position, is_over: Callable[[], bool]
) -> tuple[Cancellations, Position | None]:
    task_ids, after = task_lists.matching_ids(principal, wanted, limit=PAGE_TASKS_MAX, after=start.after)
    # A resumable cancel ends a task after its descendants, so that the filter finds it again after a crash.
    cancel = replace(cancel, stops_running=TaskState.RUNNING in wanted.states, is_resumable=True)
    # Canceling a task can submit its follow-up task, which may match the filter too, but is spared.
    spared: set[str] = set()
    if wanted.parent_task_id is None:
        spared = caused_by_cancel([principal.namespace_id], _criteria(principal, wanted), task_ids)
    done = _cancel(principal, [task_id for task_id in task_ids if task_id not in spared], cancel, is_over)
    # A spared task still matches in the second pass. It is SKIPPED only there, so that it is counted once.
    done.outcomes |= dict.fromkeys(spared, Outcome.SKIPPED if cancel.is_final else Outcome.DEFERRED)
    handled = done.leading(task_ids)  # the tasks before the first one for which the time ran out
    if len(handled) == len(task_ids):
        return done, None if after is None else start._replace(after=after)
    for task_id in task_ids[len(handled) :]:
        # The next page begins before this task. Unless it was canceled, it matches again, so UNFINISHED makes the
        # caller omit it from this page's outcomes.
        if done.outcomes.get(task_id) not in (None, Outcome.CANCELED):
            done.outcomes[task_id] = Outcome.UNFINISHED
    return done, start._replace(after=handled[-1] if handled else start.after)


def _cancel(
    principal: Principal, task_ids: Sequence[str], cancel: Cancel, is_over: Callable[[], bool] = lambda: False
) -> Cancellations:
    report = bulk_actions.run(principal, bulk_actions.Cancel(cancel), dict.fromkeys(task_ids), is_over=is_over)
    return report.complete().cancellations


def _cancel_shared_tasks(
    principal: Principal, wanted: TaskFilter, cancel: Cancel, *, handled_ids: Collection[str]
) -> Cancellations:
    """Withdraws the matching calls that were merged into a task with other tags or another parent."""
    if wanted.tag is not None and wanted.parent_task_id is None:
        task_ids = merged_calls.tasks_wanted_with_tag(principal.namespace_id, wanted.tag)
    elif wanted.parent_task_id is not None and wanted.tag is None:
        task_ids = merged_calls.tasks_wanted_by_parent(wanted.parent_task_id)
    else:
        return Cancellations()
    criteria, states = _criteria(principal, wanted)._replace(tag=None), _cancelable(wanted).states
    done = Cancellations()
    for batch in in_batches([task_id for task_id in task_ids if task_id not in handled_ids]):
        tasks = [task for task in reads.summaries(batch) if criteria.matches(task) and task.state in states]
        selected = [task.task_id for task in tasks if _was_created_in_period(task, wanted)]
        done.update(_cancel(principal, selected, cancel))
    for task_id in done.task_ids(Outcome.SKIPPED):  # The task itself does not match, so it does not count.
        del done.outcomes[task_id]
    return done


def _was_created_in_period(task: reads.TaskView, wanted: TaskFilter) -> bool:
    return (wanted.created_from or 0) <= task.created_at < (wanted.created_to or NEVER_AT)


def _cancel_orphans(principal: Principal, wanted: TaskFilter, cancel: Cancel, *, ended_since: int) -> Cancellations:
    """Cancels the descendants of each matching task that ended or became UNKNOWN before the second pass reached it.

    The filter no longer finds such parents, so their events are searched.
    """
    covers_running_tasks = not wanted.states or TaskState.RUNNING in wanted.states
    if cancel.scope is Scope.TASK or not covers_running_tasks:
        return Cancellations()
    is_parent = Exists(Child.objects.filter(parent_id=OuterRef("task_id")))
    # A running task that another cancel has asked to stop can still submit children before it ends as CANCELED.
    was_asked_to_stop = Exists(Task.objects.filter(pk=OuterRef("task_id"), cancel_requested_at__isnull=False))
    is_ending = Q(type__in=_OWN_ENDINGS) | Q(was_asked_to_stop, type=EventType.CANCELED)
    endings = using_index(Event.objects.filter(is_ending, is_parent, pk__gte=ids.id_floor(ended_since)), PRIMARY)
    ended = endings.values_list("task_id", "namespace_id")
    parent_ids = sorted({task_id for task_id, namespace_id in ended if namespace_id == principal.namespace_id})

    criteria = _criteria(principal, wanted)
    done = Cancellations()
    for batch in in_batches(parent_ids):
        selected = [
            task.task_id
            for task in reads.summaries(batch)
            if criteria.matches(task)
            and _was_created_in_period(task, wanted)
            and wanted.parent_task_id in (None, task.parent_task_id)
        ]
        spared = caused_by_cancel([principal.namespace_id], criteria, selected)
        orphaning = [task_id for task_id in selected if task_id not in spared]
        done.update(_cancel(principal, orphaning, replace(cancel, spares_root=True)))
    return Cancellations(descendants=done.descendants, refused=done.refused)


def cancel_on_arrival(principal: Principal, wanted: TaskFilter, cancel: Cancel, *, before: int) -> None:
    """Stores a standing cancel, for the matching calls that are still in an outbox."""
    if wanted.parent_task_id is not None:  # Children do not pass through an outbox.
        return
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)  # This only checks that the principal may see the queue.
    standing = standing_cancels.StandingCancel(before, _criteria(principal, wanted), cancel.actor, cancel.reason)
    standing_cancels.store([principal.namespace_id], standing)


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
