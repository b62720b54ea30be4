"""The rules that every run must keep. Each yields a message for each violation.

They use only the history: what was asked for, what the workers did, and the states that users can see.
"""

from collections import Counter
from datetime import timedelta

from django.utils import timezone

from tasks_app.domain.upkeep import checks, row_checks
from tests.combinations import options, project
from tests.combinations.history import ENDED

# -- When an attempt starts


def a_cancel_starts_nothing(world, attempt):
    """A task that a cancel covers does not start because that cancel has removed what it was waiting for."""
    history, task = world.history, attempt.task
    for cancel in history.cancels:
        is_abandoned = timezone.now() - cancel.requested_at >= timedelta(hours=1)  # The manual's limit.
        if task.name not in cancel.targets or is_abandoned:
            continue
        for blocker, attempts in cancel.blockers.get(task.name, ()):
            is_removed = blocker.state == "CANCELED" and blocker.attempts == attempts
            if is_removed and not _could_end_otherwise(history, blocker, task):
                yield f"{task.name} started because {cancel.name} canceled {blocker.name}, although it covers both"


def _could_end_otherwise(history, blocker, task):
    if blocker.is_superseded or (blocker.deadline_at is not None and blocker.deadline_at <= timezone.now()):
        return True
    return any(cancel.may_cover(blocker) and task.name not in cancel.targets for cancel in history.cancels)


def a_canceled_task_does_not_start(world, attempt):
    """This holds once the cancel is delivered, and at once for a call that has not left the outbox."""
    name = attempt.task.name
    for cancel in world.history.cancels:
        if name in cancel.targets and not cancel.selects_states and (cancel.is_complete or name in cancel.unsent):
            yield f"{name} started after {cancel.name}"


def a_sequence_keeps_its_order(world, attempt):
    """A task does not pass one that is ahead of it. Calls join the sequence in order, unless they are refused."""
    history, task = world.history, attempt.task
    for other in history.ahead_of(task):
        yield f"{task.name} passed {other.name}, which is {other.state}"
    if task.sequence_key is None or task.name != task.call.name:
        return
    for call in history.calls.values():
        is_earlier = call.number < task.call.number and call.result.task.sequence_key == task.sequence_key
        if not is_earlier or call.refusals or any(call.name in cancel.targets for cancel in history.cancels):
            continue
        own = history.task_named(call.name)
        may_have_joined_another = call.result.task.unique is not None
        is_unsent = own is None and call.state == "PENDING" and not may_have_joined_another
        if is_unsent or (own is not None and own.place > task.place):
            yield f"{task.name} passed {call.name} in the outbox"


def a_sequence_does_not_overlap(world, attempt):
    """This includes code that still runs after its time limit, unless its worker has been cut off."""
    task = attempt.task
    for other in world.running():
        if other is attempt or other.was_cut_off:
            continue
        if task.sequence_key is not None and other.task.sequence_key == task.sequence_key:
            yield f"{task.name} started while the code of {other.name} was running"


def limits_hold(world, attempt):
    """Attempts that have a lease do not share a task, a resource key or a unique key, or exceed their queue's limit."""
    task = attempt.task
    others = [other.task for other in world.running() if other is not attempt and other.has_lease]
    for other in others:
        if other is task:
            yield f"{task.name} has two leases"
        elif task.resource_key is not None and other.resource_key == task.resource_key:
            yield f"{task.name} and {other.name} share the resource key {task.resource_key}"
        elif task.unique_key is not None and _unique_scope(other) == _unique_scope(task):
            yield f"{task.name} and {other.name} share a unique key"
    limit = options.QUEUES.get(task.queue, {}).get("max_running")
    if limit is not None and sum(other.queue == task.queue for other in others) >= limit:
        yield f"{task.name} exceeds max_running of the queue {task.queue}"


def _unique_scope(task):
    return task.queue, task.handler, task.unique_key


AT_EACH_START = (
    a_cancel_starts_nothing,
    a_canceled_task_does_not_start,
    a_sequence_keeps_its_order,
    a_sequence_does_not_overlap,
    limits_hold,
)

# -- After each step


def no_task_is_dropped(world):
    """Only a cancel that covers it or a later debounced call cancels a task, and only an ended task is pruned."""
    history = world.history
    for task in history.tasks.values():
        if task.is_pruned and task.state not in ENDED:
            yield f"{task.name} was deleted while it was {task.state}"
        is_replaced = task.is_superseded and task.call.result.task.debounce is not None
        if task.state == "CANCELED" and not is_replaced and not task.is_undone:
            if not any(cancel.may_cover(task) for cancel in history.cancels):
                yield f"{task.name} was canceled, but no cancel covers it"


AFTER_EACH_STEP = (no_task_is_dropped,)

# -- After the runbook


def the_runbook_ends_every_task(world):
    history = world.history
    left = [f"{task.name} is {task.state}" for task in history.unfinished()]
    left += [f"{call.name} is in the outbox" for call in history.unsent()]
    left += [f"{cancel.name} is not delivered" for cancel in history.cancels if not cancel.is_complete]
    left += [f"{task.name} halts its sequence" for task in history.tasks.values() if task.is_halting]
    if left:
        yield ", ".join(left)


def each_failure_has_one_call(world):
    """A refusal is the exception: it has no call if the entry is resent or canceled before a worker looks."""
    history = world.history
    watched = {task.module_path for task in world.project.tasks if task.on_failure}
    expected, optional = Counter(), Counter()
    for task in history.tasks.values():
        is_failure = task.state in ENDED - {"SUCCEEDED"} and not task.is_superseded and not task.is_undone
        if task.handler in watched and is_failure:
            expected[_result_id(task), task.state] += 1
    for result_id, call in history.calls.items():
        if call.handler in watched:
            optional[result_id, "REFUSED"] = call.refusals
            if call.state == "REFUSED" and call.error_code == "CANCELED" and not call.is_superseded:
                is_erased = call.result.task.sensitive
                (optional if is_erased else expected)[result_id, "CANCELED"] += 1
    followers = [call for call in history.calls.values() if call.result.task.func is project.failed]
    made = Counter((call.follows, call.result.kwargs["state"]) for call in followers)
    for failure in sorted(expected | made):
        if not expected[failure] <= made[failure] <= expected[failure] + optional[failure]:
            result_id, state = failure
            name = (history.calls.get(result_id) or history.tasks[result_id]).name
            yield f"{name} was {state} {expected[failure]} times, and has {made[failure]} such on_failure calls"


def _result_id(task):
    """A replay reports the id of the call that it repeats. A child has no call, and reports its own id."""
    first = task
    while first.original:
        first = first.original
    return task.task_id if first.parent else task.call.result.id


def the_database_is_consistent(world):
    """These are the checks of `orbit_check`."""
    row_checks.register_checks()
    for name in checks.names():
        for finding in checks.run_check(name):
            yield f"{name}: {finding}"


AT_THE_END = (the_runbook_ends_every_task, each_failure_has_one_call, the_database_is_consistent)
