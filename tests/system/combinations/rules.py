"""The rules that every run must keep. Each yields a message for each violation.

They use only the history: what was asked for, what the workers did, and the states that users can see.
"""

from collections import Counter, defaultdict
from datetime import timedelta

from django.utils import timezone

from tasks_app.domain.upkeep import checks, row_checks
from tests.system.combinations import options, project
from tests.system.combinations.history import ENDED, Call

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
        is_earlier = call.number < task.call.number and call.sequence_key == task.sequence_key
        if not is_earlier or call.refusals or any(call.name in cancel.targets for cancel in history.cancels):
            continue
        own = history.task_named(call.name)
        may_have_joined_another = call.result.task.unique is not None
        is_unsent = own is None and call.state == "PENDING" and not may_have_joined_another
        if is_unsent or (own is not None and own.place > task.place):
            yield f"{task.name} passed {call.name} in the outbox"


def tasks_with_one_key_do_not_overlap(world, attempt):
    """This includes code that still runs after its time limit, unless its worker has been cut off."""
    task = attempt.task
    for other in world.running():
        if other is attempt:
            continue
        if other.task is task and other.has_lease:
            yield f"{task.name} has two leases"
        if not other.was_cut_off or other.has_lease:
            for key in sorted(_keys_of(task) & _keys_of(other.task)):
                yield f"{task.name} started while the code of {other.name} was running, although both have {key}"


def _keys_of(task):
    keys = {("sequence", task.sequence_key), ("resource", task.resource_key)}
    keys |= {(f"unique in {task.queue} {task.handler}", task.unique_key), _debounce_scope(task)}
    return {(kind, key) for kind, key in keys if key is not None}


def _debounce_scope(task):
    return f"debounce in {task.queue} {task.handler}", task.debounce_key


def max_running_holds(world, attempt):
    queue = attempt.task.queue
    others = [other for other in world.running() if other is not attempt and other.has_lease]
    limit = options.QUEUES.get(queue, {}).get("max_running")
    if limit is not None and sum(other.task.queue == queue for other in others) >= limit:
        yield f"{attempt.name} exceeds max_running of the queue {queue}"


def the_latest_debounced_call_wins(world, attempt):
    task = attempt.task
    for later in world.history.tasks.values():
        is_successor = _debounce_scope(later) == _debounce_scope(task) and later.task_id > task.task_id
        if task.debounce_key is not None and is_successor and later.attempts:
            yield f"{task.name} started after the later call {later.name}"


def a_drained_task_gets_a_lease_to_end(world, attempt):
    task = attempt.task
    for other in world.history.tasks.values():
        may_work = other.may_work_until is not None and timezone.now() < other.may_work_until
        # A timeout ends the last lease too, unless the task has a key.
        has_timed_out = other.times_out_at is not None and other.times_out_at <= timezone.now()
        is_itself = other is task and not has_timed_out
        if may_work and (is_itself or _keys_of(other) & _keys_of(task)):
            yield f"{task.name} started while the work that {other.name} had left could still run"


AT_EACH_START = (
    a_cancel_starts_nothing,
    a_canceled_task_does_not_start,
    a_sequence_keeps_its_order,
    tasks_with_one_key_do_not_overlap,
    max_running_holds,
    the_latest_debounced_call_wins,
    a_drained_task_gets_a_lease_to_end,
)


# -- After each step


def no_task_is_dropped(world):
    """Only a cancel that covers it or a later debounced call cancels a task, and only an ended task is pruned."""
    history = world.history
    for task in history.tasks.values():
        if task.is_pruned and task.state not in ENDED:
            yield f"{task.name} was deleted while it was {task.state}"
        is_replaced = task.is_superseded and task.debounce_key is not None
        if task.state == "CANCELED" and not is_replaced and not task.is_undone and not _may_be_covered(history, task):
            yield f"{task.name} was canceled, but no cancel covers it"


def _may_be_covered(history, task):
    """The last cancel of the calls that share a task ends it, with its tree."""
    return any(cancel.may_cover(task) for cancel in history.cancels) or _has_withdrawn_sharer(history, task)


def _has_withdrawn_sharer(history, task):
    sharers = [*history.replaced_by(task), *history.calls_joined_to(task)]
    parent = task.first.parent
    is_withdrawn = any(_may_be_withdrawn(history, sharer) for sharer in sharers)
    return is_withdrawn or (parent is not None and _has_withdrawn_sharer(history, parent))


def _may_be_withdrawn(history, sharer):
    if isinstance(sharer, Call):
        return any(cancel.may_withdraw(sharer) for cancel in history.cancels)
    return any(cancel.may_cover(sharer) for cancel in history.cancels)


def a_shared_task_is_spared(world):
    """A cancel that reaches a debounced or unique task only indirectly leaves it to the calls that still want it."""
    history = world.history
    for task in history.tasks.values():
        is_canceled = task.is_asked_to_stop or (task.state == "CANCELED" and not task.is_superseded)
        if not is_canceled or any(cancel.may_cover(task) and cancel.is_direct(task) for cancel in history.cancels):
            continue
        sharers = [*history.replaced_by(task), *history.calls_joined_to(task)]
        for sharer in [task, *sharers] if sharers else []:
            if not _may_be_withdrawn(history, sharer):
                yield f"{task.name} was canceled, although {sharer.name} still wants it"


def no_call_joins_an_unknown_task(world):
    for task in world.history.tasks_in("UNKNOWN"):
        for call in world.history.calls_joined_to(task):
            if call.number >= task.calls_before_unknown:
                yield f"{call.name} has joined {task.name}, which is UNKNOWN"


def a_deploy_after_progress_uses_no_retry(world):
    for task in world.history.tasks_in("FAILED"):
        if task.interrupted_after_progress == task.attempts and not task.is_asked_to_stop and not task.was_unknown:
            yield f"{task.name} has failed because of a deploy, although it had completed a step"


def a_job_does_each_thing_once(world):
    """Only a replay that starts over repeats a call between steps, or a child that has started."""
    history = world.history
    effects = defaultdict(set)
    for note in world.project.notes:
        task = history.tasks.get(note.task_id)
        if note.event == "enqueued":
            effects[history.job_of(task).name, f"{note.call}+"].add(note.value)
        elif note.event == "ran" and task.first.parent:
            effects[history.job_of(task.first.parent).name, note.call].add(task.first)
    for (job, effect), occurrences in effects.items():
        if len(occurrences) > 1:
            yield f"{job} has caused {effect} {len(occurrences)} times"


def a_gather_returns_its_own_results(world):
    for note in world.project.notes:
        if note.event == "gathered":
            child, result = note.value
            if isinstance(result, str) and result != child:
                yield f"{note.call} got the result of {result} for {child}"


def a_canceled_workflow_begins_no_step(world):
    for note in world.project.notes:
        if note.event == "began a step" and note.value:
            yield f"{note.call} began a step after its cancel"


def code_runs_with_its_tenant(world):
    for note in world.project.notes:
        if note.tenant != world.project.tenant_of(note.call):
            yield f"{note.call} {note.event} with the tenant {note.tenant}"


AFTER_EACH_STEP = (
    no_task_is_dropped,
    a_shared_task_is_spared,
    no_call_joins_an_unknown_task,
    a_deploy_after_progress_uses_no_retry,
    a_job_does_each_thing_once,
    a_gather_returns_its_own_results,
    a_canceled_workflow_begins_no_step,
    code_runs_with_its_tenant,
)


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
    """A refusal has no call if the entry is resent before a worker looks. If it is canceled, both share one call."""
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
            if call.state == "REFUSED" and call.was_canceled_unsent:
                is_erased = call.result.task.sensitive
                (optional if is_erased else expected)[result_id, "CANCELED"] += 1
    followers = [call for call in history.calls.values() if call.result.task.func is project.failed]
    made = Counter((call.follows, call.result.kwargs["state"]) for call in followers)
    for result_id, call in history.calls.items():
        if call.was_canceled_while_refused and expected[result_id, "CANCELED"]:
            if made[result_id, "REFUSED"] == call.refusals:
                expected[result_id, "CANCELED"] -= 1
            elif made[result_id, "REFUSED"]:  # The history cannot tell which of several refusals had no call.
                expected[result_id, "CANCELED"] -= 1
                optional[result_id, "CANCELED"] += 1
    for failure in sorted(expected | made):
        if not expected[failure] <= made[failure] <= expected[failure] + optional[failure]:
            result_id, state = failure
            name = (history.calls.get(result_id) or history.tasks[result_id]).name
            yield f"{name} was {state} {expected[failure]} times, and has {made[failure]} such on_failure calls"


def _result_id(task):
    """A replay reports the id of the call that it repeats. A child has no call, and reports its own id."""
    return task.task_id if task.first.parent else task.call.result.id


def the_database_is_consistent(world):
    """These are the checks of `orbit_check`."""
    row_checks.register_checks()
    for name in checks.names():
        for finding in checks.run_check(name):
            yield f"{name}: {finding}"


AT_THE_END = (the_runbook_ends_every_task, each_failure_has_one_call, the_database_is_consistent)
