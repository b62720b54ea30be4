"""Every way to cancel. Each action first records which tasks the manual says that it covers."""

from contextlib import contextmanager, nullcontext
from functools import partial

from django.db import transaction

from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.errors import ApiError
from tasks_app.models import BulkOperation
from tests.system.combinations import admin_site
from tests.system.combinations.history import ENDED, Cancel
from tests.system.combinations.installation import PROJECT_DATABASE
from tests.system.combinations.operators import command, revision_of
from tests.system.combinations.tenants import tenant_and_name, use_tenant

_SITE_FILTERS = {"tag": "tag", "handler": "handler_name", "queue": "queue__queue_id__exact"}

# -- One task, or its tree


def cancel_result(world, dice):
    history, scope = world.history, _choose_scope(dice)
    if (call := dice.pick(_active_calls(history))) is None:
        return
    cancel = _of_call(history, f"{call.name}.cancel({scope=})", call, scope)
    with _requested(world, cancel), _transaction_or_not(dice), use_tenant(call.tenant):
        call.result.cancel(**_keywords(scope))


def cancel_results_together(world, dice):
    """Calls `cancel()` on most results, in one transaction."""
    history = world.history
    calls = [call for call in _active_calls(history) if dice.about(call.name).chance(0.8)]
    if not calls:
        return
    parts = [_of_call(history, "", call, "tree") for call in calls]
    cancel = Cancel(
        f"cancel() of {', '.join(call.name for call in calls)}",
        {name for part in parts for name in part.targets},
        lambda task: any(part.may_cover(task) for part in parts),
        covers_later_children=True,
        is_direct=lambda task: any(part.is_direct(task) for part in parts),
        may_withdraw=lambda call: call in calls,
    )
    with _requested(world, cancel), transaction.atomic(using=PROJECT_DATABASE):
        for call in calls:
            call.result.cancel()


def cancel_task(world, dice):
    """Uses the client."""
    if task := dice.pick(_with_unfinished_tree(world.history)):
        scope = _choose_scope(dice)
        with _requested(world, _of_task(world.history, f"cancel_task({task.name}, {scope=})", task, scope)):
            world.client.cancel_task(task.task_id, revision_of(world, task), **_keywords(scope))


def cancel_tree(world, dice):
    if task := dice.pick(_with_unfinished_tree(world.history)):
        with _requested(world, _of_task(world.history, f"cancel_task_tree({task.name})", task, "tree")):
            world.client.cancel_task_tree(task.task_id)


def cancel_task_by_command(world, dice):
    if task := dice.pick(_with_unfinished_tree(world.history)):
        scope = _choose_scope(dice)
        cancel = _of_task(world.history, f"task cancel {task.name} ({scope=})", task, scope)
        with _requested(world, cancel):
            if not command(world, "task", "cancel", task.task_id, *_flag(scope)):
                cancel.targets.clear()


def cancel_task_on_site(world, dice):
    history = world.history
    if (task := dice.pick(_with_unfinished_tree(history))) is None:
        return
    is_cancelable = task.state not in ENDED and not task.is_asked_to_stop
    action = "cancel-unknown" if task.state == "UNKNOWN" else "cancel"
    action = action if is_cancelable else "cancel-children"
    # The form asks about children only if it finds some.
    has_children = any(member.state not in (*ENDED, "UNKNOWN") for member in history.descendants(task))
    scope = None if is_cancelable and has_children and dice.chance(0.3) else "tree"
    cancel = _of_task(history, f"site: {action} {task.name} ({scope=})", task, scope)
    if not is_cancelable:
        cancel.targets &= {member.name for member in history.descendants(task)}
    with _requested(world, cancel):
        if not admin_site.act_on_task(world, task, action, children="cancel" if scope else "keep"):
            cancel.targets.clear()


def _active_calls(history):
    with_tasks = {task.call for task in history.unfinished()}
    return [call for call in history.calls.values() if call in with_tasks or call.state != "SENT"]


def _with_unfinished_tree(history):
    tasks = set(history.unfinished())
    earlier = {other for task in tasks for other in (task.parent, task.original) if other and not other.is_pruned}
    return tasks | earlier


def _of_call(history, name, call, scope):
    """If the call has joined the task of another, its cancel withdraws only this call."""

    def may_cover(other):  # A relay may be joining the call to a unique task.
        shared = history.tasks.get(call.task_id)
        return other.call is call or other is shared or (scope and shared and other.call is shared.call)

    task = history.task_named(call.name)
    cancel = _of_task(history, name, task, scope) if task else Cancel(name, {call.name}, may_cover)
    cancel.is_direct = lambda other: other.first.name == call.name
    cancel.may_withdraw = lambda other: other is call
    return cancel


def _of_task(history, name, task, scope):
    """A cancel reaches the task's replays too."""

    def is_direct(other):
        return other in history.with_replays(task)

    if scope is None:
        return Cancel(name, {member.name for member in history.with_replays(task)}, is_direct, is_direct=is_direct)
    targets = {member.name for member in (task, *history.tree_below(task))}
    return Cancel(name, targets, lambda other: other.call is task.call, covers_later_children=True, is_direct=is_direct)


def _choose_scope(dice):
    return dice.choice([None, "tree", "tree"])


def _keywords(scope):
    return {} if scope else {"children": False}


def _flag(scope):
    return [] if scope else ["--no-children"]


# -- Many tasks


def cancel_all(world, dice):
    """Returns the tag, or None if no task has one."""
    tagged = [item for item in (*world.history.unfinished(), *world.history.unsent()) if item.tags]
    if not tagged:
        return None
    tag = dice.choice(sorted(_pick_example(world.history, tagged, dice).tags))
    _cancel_tag(world, tag, dice)
    for _ in range(dice.choice([0, 1, 3])):
        world.relay()
    return tag


def cancel_all_twice(world, dice):
    """The second click comes after the `on_failure` tasks of the first have been enqueued."""
    if (tag := cancel_all(world, dice)) is None:
        return
    world.relay()
    world.follow()
    if dice.chance(0.5):
        world.relay()
    world.observe()
    _cancel_tag(world, tag, dice)


def _cancel_tag(world, tag, dice):
    history = world.history
    earlier_calls = {call for call in history.calls.values() if not _follows_cancel(history, call, tag)}
    replays = {task for task in history.tasks.values() if task.original}  # An operator has caused these.
    cancel = Cancel(
        f"cancel_all({tag})",
        _selected_names(history, "tag", tag, children=True),
        lambda task: tag in task.tags and (_is_earlier(task, earlier_calls) or task in replays),
        covers_later_children=True,
        is_direct=lambda task: False,
        may_withdraw=lambda call: call in earlier_calls and tag in call.tags,
        tag=tag,
    )
    tenant, name = tenant_and_name(tag)
    with _requested(world, cancel), _transaction_or_not(dice), use_tenant(tenant):
        world.backend.cancel_all(tag=name)


def _follows_cancel(history, call, tag):
    """Whether the call is the `on_failure` task of a task that only cancels of this tag have covered."""
    if call.result.kwargs.get("state") != "CANCELED":
        return False
    cause = history.tasks.get(call.follows) or history.tasks.get(history.calls[call.follows].task_id)
    if cause is None or cause.is_pruned:  # The manual promises nothing once retention has deleted the cause.
        return False
    return {cancel.tag for cancel in history.cancels if cancel.may_cover(cause)} == {tag}


def _is_earlier(task, calls):
    return task.call in calls or any(call.task_id == task.task_id for call in calls)


def cancel_by_filter(world, dice):
    """Uses the client or `task cancel-all`."""
    if (selection := _choose_filter(world, dice)) is None:
        return
    field, value = selection
    scope = _choose_scope(dice)
    cancel = _of_filter(world, f"cancel_tasks({field}={value}, {scope=})", field, value, children=scope is not None)
    cancel.covers_later_children = scope == "tree"
    states = ["SCHEDULED"] if dice.chance(0.2) else None
    if states:
        cancel.name += " if SCHEDULED"
        cancel.selects_states = True
        cancel.targets &= {task.name for task in world.history.tasks_in("SCHEDULED") if _matches(task, field, value)}
    with _requested(world, cancel):
        if states or dice.chance(0.7):
            world.client.cancel_tasks(**{field: value}, states=states, **_keywords(scope))
        else:
            assert command(world, "task", "cancel-all", f"--{field}", value, "--yes", *_flag(scope))


def cancel_many_on_site(world, dice):
    if (selection := _choose_filter(world, dice)) is None:
        return
    field, value = selection
    children = dice.chance(0.5)
    cancel = _of_filter(world, f"site: cancel all ({field}={value}, {children=})", field, value, children=children)
    cancel.targets &= {task.name for task in world.history.unfinished()}  # Not every filter covers the outbox.
    query = {_SITE_FILTERS[field]: world.queue_ids[value] if field == "queue" else value}
    with _requested(world, cancel):
        admin_site.act_on_all(world, "cancel", query, **({"children": "on"} if children else {}))


def _choose_filter(world, dice):
    """Returns a field and a value that an unfinished task has, or None."""
    example = _pick_example(world.history, world.history.unfinished(), dice)
    if example is None:
        return None
    return dice.choice(
        [("queue", example.queue), ("handler", example.handler), *(("tag", tag) for tag in example.tags)]
    )


def _pick_example(history, candidates, dice):
    """Prefers a task that waits for others, because the order of their cancels matters."""
    waiting = [task for task in history.tasks_in("SCHEDULED") if task in candidates and _blockers(history, task)]
    return dice.pick(waiting or candidates)


def _of_filter(world, name, field, value, *, children):
    history = world.history

    def may_cover(task):
        family = [other for other in history.tasks.values() if other.call is task.call] if children else [task]
        return task.call.number < cancel.calls_before_end and any(_matches(other, field, value) for other in family)

    cancel = Cancel(name, _selected_names(history, field, value, children=children), may_cover)
    cancel.is_direct = lambda task: field != "tag" and _matches(task, field, value)
    cancel.may_withdraw = lambda call: _matches(call, field, value)
    return cancel


def _matches(item, field, value):
    return value in item.tags if field == "tag" else getattr(item, field) == value


def _selected_names(history, field, value, *, children):
    """The matching tasks and unsent calls. The manual lets a bulk cancel spare `on_failure` and `on_settled` tasks."""
    tasks = [task for task in history.unfinished() if _matches(task, field, value) and task.call.follows is None]
    if children:
        tasks += [descendant for task in tasks for descendant in history.descendants(task)]
    calls = [call for call in history.unsent() if _matches(call, field, value) and call.follows is None]
    return {item.name for item in (*tasks, *calls)}


# -- Recording


@contextmanager
def _requested(world, cancel):
    """Surrounds the call that cancels. A refused cancel has no targets."""
    history = world.history
    world.log(cancel.name)
    cancel.blockers = {task.name: _blockers(history, task) for task in history.tasks_in("SCHEDULED")}
    history.cancels.append(cancel)
    commands, operations = _ids(OutboxCommand), _ids(BulkOperation)
    try:
        yield
    except ApiError as refusal:
        world.log(f"  refused: {refusal.code}")
        cancel.targets.clear()
    world.observe()
    cancel.calls_before_end = len(history.calls)
    if not world.relays_at_work:
        accepted = {task.name for task in history.tasks.values()}
        cancel.unsent = cancel.targets - accepted
    cancel.is_delivered = partial(_is_delivered, _ids(OutboxCommand) - commands, _ids(BulkOperation) - operations)
    cancel.is_complete = cancel.is_delivered()


def _blockers(history, task):
    """Returns the unfinished tasks that this one waits for, each with its number of attempts."""
    children = history.children_of(task) if task.waits_for_children else []
    return [(other, other.attempts) for other in (*children, *history.ahead_of(task)) if other.state not in ENDED]


def _ids(model):
    return set(model.objects.values_list("pk", flat=True))


def _is_delivered(command_ids, operation_ids):
    commands = OutboxCommand.objects.filter(pk__in=command_ids, state="PENDING")
    operations = BulkOperation.objects.filter(BulkOperation.IS_RUNNING, pk__in=operation_ids)
    return not commands.exists() and not operations.exists()


def _transaction_or_not(dice):
    return transaction.atomic(using=PROJECT_DATABASE) if dice.chance(0.5) else nullcontext()
