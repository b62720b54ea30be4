"""Cancels tasks: by a filter, with their descendants, or at a relay's request.

A shared task may do the work of calls that the cancel does not mean. So a cancel only *withdraws* its own calls, and
the task is *spared* while another remains. The store knows a call by the ID of the task that it created, or by its
reference if it has joined a holder.

A *tree* cancel also covers the children that arrive later. An *undo* child, which reverses its parent's work, is
spared. A cancel has *reached* a descendant that is unfinished or canceled.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

from orbit_sdk.contract.child_counts import by_outcome
from orbit_sdk.contract.idempotency_keys import cause_in
from orbit_sdk.models.batches import ENQUEUED_HEADER
from orbit_sdk.states import ENDS, TaskState
from orbit_sdk.testing.simulation.rows import TaskRow
from orbit_sdk.testing.simulation.store import Store
from orbit_sdk.testing.simulation.submissions import Refused
from orbit_sdk.worker.handling.flows import FLOW_HANDLER

_CANCELABLE = (TaskState.READY, TaskState.RESERVED, TaskState.RUNNING, TaskState.SCHEDULED, TaskState.UNKNOWN)


def cancel_matching(store: Store, matching: Sequence[TaskRow], document: Mapping[str, Any]) -> dict[str, Any]:
    """Run a bulk cancel. `matching` has the tasks that its filters select, oldest first."""
    if not set(document.get("states", ())) <= set(_CANCELABLE):
        raise Refused("INVALID_ARGUMENT", f"must contain only {', '.join(_CANCELABLE)}", field="states")
    if "queue_id" in document:
        store.queue(document["queue_id"])  # This raises for an unknown queue.
    created_to = store.now() + timedelta(microseconds=1)  # The bound is exclusive, and must include this moment.
    if "created_to" in document:
        created_to = min(created_to, datetime.fromisoformat(document["created_to"]))
    cancelable = [task for task in matching if task.state in _CANCELABLE]
    to_cancel = _without_follow_ups(store, cancelable, document)
    is_dry_run = document.get("dry_run")
    calls = Calls(tags=[document["tag"]] if "tag" in document else (), parent_id=document.get("parent_task_id"))
    stopped_tasks = []
    if not is_dry_run:
        to_cancel = [task for task in to_cancel if not is_spared(store, task, calls)]
        shared = _shared_tasks(store, document, calls, matching=cancelable)
        stopped_tasks = to_cancel + shared
    if not is_dry_run and "parent_task_id" not in document:
        store.standing_cancels.append(_standing_cancel(store, document, min(created_to, store.now())))
    children_canceled = 0
    for task in stopped_tasks:
        stop(store, task, is_tree=bool(document.get("tree")))
        if document.get("children") or document.get("tree") or _is_flow(task):
            children_canceled += cancel_descendants(store, task, is_tree=bool(document.get("tree")), tags=calls.tags)
    return {
        "matched": len({task.task_id for task in cancelable + stopped_tasks}),
        "canceled": sum(task.state is TaskState.CANCELED for task in stopped_tasks),
        "cancel_requested": sum(task.state not in ENDS for task in stopped_tasks),
        "skipped": 0 if is_dry_run else len(cancelable) - len(to_cancel),
        "refused": [],  # the credential has no queue scope
        "children_canceled": children_canceled,
        "created_to": created_to.strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "next_cursor": None,
    }


def _shared_tasks(
    store: Store, filters: Mapping[str, Any], calls: Calls, *, matching: Sequence[TaskRow]
) -> list[TaskRow]:
    """Withdraw the matching calls from the shared tasks that do not match themselves.

    Such a task has other tags or another parent than the call. Return those that have no call left.
    """
    # As on the server, only a cancel by tag or by parent reaches shared tasks, and not one by both.
    if bool(calls.tags) == bool(calls.parent_id):
        return []
    other_filters = {name: value for name, value in filters.items() if name != "tag"}
    matching_ids = {task.task_id for task in matching}
    shared_ids = {*store.joined_calls, *(task.superseded_by for task in store.tasks.values())} - matching_ids
    shared = [task for task in store.tasks.values() if task.task_id in shared_ids and _matches(task, other_filters)]
    cancelable = [task for task in shared if task.state in filters.get("states", _CANCELABLE)]
    return [task for task in cancelable if not withdraw(store, task, calls)]


def _without_follow_ups(store: Store, tasks: Sequence[TaskRow], filters: Mapping[str, Any]) -> list[TaskRow]:
    """Leave out the follow-up tasks of matching tasks that were canceled, and their children."""
    # A canceled task's `on_failure` task may match the same filters, and repeating the cancel must not stop it.
    # The idempotency key of a follow-up task names its cause, and the key's receipt has its ID.
    follow_up_ids = {
        receipt["task_id"]
        for (_operation, key), (_digest, receipt) in store.records.items()
        if _is_caused_by_cancel(store, key, filters)
    }
    return [task for task in tasks if (task.parent_task_id or task.task_id) not in follow_up_ids]


def cancel_for_relay(store: Store, task: TaskRow, request: Mapping[str, Any]) -> str | None:
    """Apply a relayed cancel, and return the reason if it is refused. Its `scope` is TASK, TREE or TAGGED.

    Its `defer` is ignored. That keeps other tasks from starting between two cancels, which cannot happen in memory.
    """
    store.run_maintenance()
    latest = store.with_replays(task.task_id)[-1]
    if request.get("scope", "TASK") != "TASK":
        try:
            cancel_tree(store, task, request)
        except Refused as refused:
            return str(refused)
    elif latest.state not in (*_CANCELABLE, TaskState.CANCELED):
        return f"the task is {latest.state}"
    elif not is_spared(store, latest, _calls_in(request)):
        store.stop(latest)
        if _is_flow(latest):
            cancel_descendants(store, latest, is_tree=False)
    return None


def _is_flow(task: TaskRow) -> bool:
    return bool(task.document["handler"] == FLOW_HANDLER)


def enqueue_times(headers: Mapping[str, str]) -> dict[int, datetime]:
    """Return when each item of a batch was written to its outbox, by index."""
    _sent_at, *times = headers.get(ENQUEUED_HEADER, "").split(",")
    return {index: datetime.fromtimestamp(int(time) / 1_000_000, UTC) for index, time in enumerate(times)}


def _standing_cancel(
    store: Store, filters: Mapping[str, Any], end: datetime
) -> Callable[[TaskRow, str, datetime], bool]:
    """Return a test of whether the cancel covers an arriving task, given its idempotency key and enqueue time."""
    # Enqueue times come from the real clock, and `end` from the store's, so the store's offset is added.
    start = datetime.fromisoformat(filters["created_from"]) if "created_from" in filters else None
    offset = store.clock_offset

    def covers(task: TaskRow, key: str, enqueued_at: datetime) -> bool:
        store_time = enqueued_at + offset
        return (
            store_time < end
            and (start is None or start <= store_time)
            and task.state in filters.get("states", _CANCELABLE)
            and _matches(task, filters)
            and not _is_caused_by_cancel(store, key, filters)
        )

    return covers


def _matches(task: TaskRow, filters: Mapping[str, Any]) -> bool:
    values = {**task.document, "priority": task.priority}
    compared = filters.keys() & {"queue_id", "handler", "priority", "resource_key", "fairness_key"}
    matches_tag = filters.get("tag") in (None, *task.tags)
    return matches_tag and all(filters[name] == values.get(name) for name in compared)


def _is_caused_by_cancel(store: Store, key: str, filters: Mapping[str, Any]) -> bool:
    cause = store.tasks.get(cause_in(key) or "")
    if cause is None or "parent_task_id" in filters:
        return False
    return (cause.state is TaskState.CANCELED or cause.cancel_requested) and _matches(cause, filters)


def child_counts(store: Store, task: TaskRow) -> dict[str, int]:
    # A child that was replayed counts as its latest replay.
    children = _inherited(store, task) + _children_and_replays(store, task)
    return by_outcome(Counter(child.state.value for child in children if not child.replayed_as))


def cancel_one(store: Store, named: TaskRow, request: Mapping[str, Any]) -> TaskRow:
    if not _is_spared_at_revision(store, named, request):
        task = store.cancel(named.task_id, request["revision"])
        if request.get("children") or _is_flow(task):
            cancel_descendants(store, task, is_tree=False)
    return named


def _calls_in(request: Mapping[str, Any]) -> Calls:
    references = [request["call"]] if "call" in request else request.get("calls", ())
    return Calls(references, [request["tag"]] if "tag" in request else request.get("tags", ()))


def _is_spared_at_revision(store: Store, task: TaskRow, request: Mapping[str, Any]) -> bool:
    """Like `is_spared`, but first check the request's revision, so that a stale request withdraws no call."""
    calls = _calls_in(request)
    if task.state in ENDS or task.cancel_requested or not any(calls):
        return False
    store.check_revision(task, request["revision"])
    return is_spared(store, task, calls)


def cancel_tree(store: Store, root: TaskRow, request: Mapping[str, Any]) -> TaskRow:
    """Cancel a task and its replays unless they have ended, and in either case their descendants."""
    calls = _calls_in(request)
    if "revision" in request:
        if _is_spared_at_revision(store, root, request):
            return root
        latest = store.with_replays(root.task_id)[-1]
        was_requested = latest.cancel_requested
        store.cancel(root.task_id, request["revision"])
        # `store.cancel` has just added a CANCEL_REQUESTED event. Marking the tree keeps `stop` from adding another.
        if not was_requested:
            store.canceled_trees.add(latest.task_id)
    elif is_spared(store, root, calls):
        return root
    chain = store.with_replays(root.task_id)
    for task in reversed(chain):
        if task.state not in ENDS:
            stop(store, task, is_tree=True)
        cancel_descendants(store, task, is_tree=True, tags=calls.tags)
    latest = chain[-1]
    is_too_late = latest.state in ENDS and latest.state is not TaskState.CANCELED
    if request.get("require_unfinished") and is_too_late and not any(_was_reached(store, task) for task in chain):
        raise Refused("FAILED_PRECONDITION", f"the task is {latest.state}")
    return root


def stop(store: Store, task: TaskRow, *, is_tree: bool) -> None:
    """Cancel one task, or ask it to stop if it runs. With `is_tree`, also cancel the children that arrive later."""
    if is_tree and task.task_id not in store.canceled_trees:
        store.canceled_trees.add(task.task_id)
        # An earlier request now covers more, so it gets a new event. `store.stop` adds one only if this flag is clear,
        # and sets the flag again.
        task.cancel_requested = False
    store.stop(task)


def is_spared(store: Store, task: TaskRow, calls: Calls) -> bool:
    """Withdraw the calls, and return whether the task must continue. A cancel by tag or parent spares an undo child."""
    # `calls` has no references if the cancel selects by tag or parent.
    is_selected_undo = bool(task.document.get("undo")) and any(calls) and not calls.references
    return task.state is not TaskState.CANCELED and (withdraw(store, task, calls) or is_selected_undo)


def _was_reached(store: Store, root: TaskRow) -> bool:
    """Whether a descendant is unfinished or canceled. Being superseded does not count as canceled."""
    left = _children_and_replays(store, root)
    while left:
        task = left.pop()
        if task.state not in ENDS or (task.state is TaskState.CANCELED and task.superseded_by is None):
            return True
        left += _children_and_replays(store, task)
    return False


def cancel_descendants(store: Store, root: TaskRow, *, is_tree: bool, tags: Sequence[str] = ()) -> int:
    """Cancel the unfinished descendants, and return their number.

    With `is_tree`, descendants include the replays of children, and the children that `root` has inherited.
    """
    children_of = partial(_children_and_replays, store) if is_tree else store.children
    left = children_of(root) + (_inherited(store, root) if is_tree else [])
    # Another task does a superseded root's work. The loop withdraws the root's call from that task.
    if root.superseded_by is not None:
        left.append(root)
    count = 0
    while left:
        task = left.pop(0)
        if task.document.get("undo") and task is not root:
            continue
        # Withdraw this task's call from its debounce group. If no call is left, cancel the group's newest task.
        if "debounce" in task.document:
            if withdraw(store, task, Calls(tags=tags), own_call=True):
                continue
            task = shared_task(store, task)
        left += children_of(task)
        if task.state not in ENDS:
            stop(store, task, is_tree=is_tree)
            count += 1
    return count


def _inherited(store: Store, task: TaskRow) -> list[TaskRow]:
    """Return the children that a replay has taken over from its originals.

    Only a replay that has kept their steps inherits any, and only such a replay has a `first_task_id`.
    """
    found: list[TaskRow] = []
    while task.replayed_from and task.first_task_id:
        task = store.tasks[task.replayed_from]
        found += _children_and_replays(store, task)
    return found


def _children_and_replays(store: Store, task: TaskRow) -> list[TaskRow]:
    found: list[TaskRow] = []
    generation = [child for child in store.children(task) if child.replayed_from is None]
    while generation:
        found += generation
        generation = [store.tasks[child.replayed_as] for child in generation if child.replayed_as]
    return found


class Calls(NamedTuple):
    """The calls of a task that a cancel means. If no field is set (`not any(calls)`), it means the task itself."""

    references: Sequence[str] = ()
    tags: Sequence[str] = ()
    parent_id: str | None = None


def shared_task(store: Store, task: TaskRow) -> TaskRow:
    """Return the task that now does this task's work: itself, or the last that has superseded it."""
    while task.superseded_by is not None:
        task = store.tasks[task.superseded_by]
    return task


def calls_of(store: Store, task: TaskRow) -> dict[str, Collection[str]]:
    """Return the tags of each call that shares the task, whether or not it was withdrawn."""
    replaced = {other.task_id: other.tags for other in store.tasks.values() if shared_task(store, other) is task}
    return {**replaced, **store.joined_calls.get(task.task_id, {})}


def withdraw(store: Store, task: TaskRow, calls: Calls, *, own_call: bool = False) -> bool:
    """Withdraw calls, and with `own_call` the one that created `task`. Return whether the task is spared.

    It is not spared if the cancel means the task itself, or if no call is left.
    """
    shared = shared_task(store, task)  # This differs from `task` only if a debounced call has superseded it.
    joined = store.joined_calls.get(task.task_id, {})
    # As on the server, only the reference of a joined call withdraws that call. Any other, such as that of the call
    # that created the task, means the task itself. Superseded calls are withdrawn by tag, by parent or as `own_call`.
    means_task = not any(calls) or not joined.keys() >= set(calls.references)
    if means_task and not own_call:
        return False
    tags_by_call = calls_of(store, shared)
    for call_id, tags in tags_by_call.items():
        # Only a call that created a task can be a child, because a joined call has no row with a parent.
        is_child = calls.parent_id is not None and call_id not in joined
        is_meant = call_id in calls.references or not set(tags).isdisjoint(calls.tags)
        if is_meant or (is_child and store.tasks[call_id].parent_task_id == calls.parent_id):
            store.withdrawn_calls.add(call_id)
    if own_call:
        store.withdrawn_calls.add(task.task_id)
    # A task with only one call is not shared, so nothing spares it.
    return len(tags_by_call) > 1 and not store.withdrawn_calls.issuperset(tags_by_call)
