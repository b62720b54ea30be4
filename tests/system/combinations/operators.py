"""What an operator can do, except canceling. Orbit may refuse any of it, because other actors move meanwhile."""

import io
from contextlib import contextmanager

from django.core.management import call_command

from orbit_sdk.contrib.django import outbox
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.errors import ApiError
from tests.system.combinations import admin_site, options
from tests.system.combinations.history import NOT_STARTED


@contextmanager
def may_be_refused(world):
    try:
        yield
    except ApiError as refusal:
        world.log(f"  refused: {refusal.code}")


def command(world, *arguments):
    """Runs `manage.py orbit_cli`, and returns whether it has succeeded."""
    try:
        call_command("orbit_cli", *arguments, stdout=io.StringIO(), stderr=(errors := io.StringIO()))
    except SystemExit as stop:
        assert stop.code == 1, errors.getvalue()
        world.log("  refused")
        return False
    return True


def revision_of(world, task):
    return world.client.get_task(task.task_id).revision


def _replayable(world):
    ended = world.history.tasks_in("FAILED", "CANCELED", "EXPIRED")
    return [task for task in ended if not task.is_replayed]


def _dead_letters(world):
    return [task for task in world.history.tasks.values() if task.is_dead_letter]


def replay(world, dice):
    if task := dice.pick(_replayable(world)):
        replay_task(world, task, steps=dice.chance(0.8))


def replay_task(world, task, *, steps=True):
    world.log(f"replay {task.name}" if steps else f"start {task.name} over")
    with may_be_refused(world):
        replayed = world.client.replay_task(f"replay-{len(world.trace)}", task.task_id, steps=steps)
        if not steps:
            world.history.fresh_starts.add(replayed.task_id)


def replay_many(world, dice):
    if task := dice.pick(_replayable(world)):
        world.log(f"dlq replay --queue {task.queue} --state {task.state}")
        command(world, "dlq", "replay", "--queue", task.queue, "--state", task.state, "--all")


def retry_on_site(world, dice):
    if task := dice.pick(_dead_letters(world)):
        action = dice.choice(["retry", "replay"])
        world.log(f"site: {action} {task.name}")
        admin_site.act_on_task(world, task, action, steps="keep")


def undo_replay(world, dice):
    replays = [task for task in world.history.tasks_in(*NOT_STARTED) if task.original and not task.original.is_pruned]
    if task := dice.pick(replays):
        world.log(f"site: undo {task.name}")
        task.is_undone = admin_site.act_on_task(world, task.original, "undo-retry")


def act_on_dead_letters(world, dice):
    if _dead_letters(world):
        action = dice.choice(["replay", "dismiss"])
        world.log(f"site: {action} all dead letters")
        admin_site.act_on_all(world, action, {"attention": "DEAD"})


def dismiss(world, dice):
    if task := dice.pick(_dead_letters(world)):
        world.log(f"dismiss {task.name}")
        with may_be_refused(world):
            world.client.dismiss_task(task.task_id, revision_of(world, task), "test")


def resolve(world, dice):
    if task := dice.pick(world.history.tasks_in("UNKNOWN")):
        resolve_task(world, task, dice.choice(["SUCCEEDED", "FAILED", "RETRY"]))


def resolve_task(world, task, decision):
    """The operator finds out what has happened first, and so does not decide while the code still runs."""
    if all(attempt.task is not task for attempt in world.running()):
        world.log(f"resolve {task.name}: {decision}")
        with may_be_refused(world):
            world.client.reconcile_task(task.task_id, revision_of(world, task), decision, "test")


def run_now(world, dice):
    if task := dice.pick(world.history.tasks_in("SCHEDULED")):
        world.log(f"run {task.name} now")
        with may_be_refused(world):
            world.client.run_task_now(task.task_id, revision_of(world, task))


def run_all_now(world, dice):
    if task := dice.pick(world.history.tasks_in("SCHEDULED")):
        world.log(f"run all tasks of {task.queue} now")
        world.client.run_tasks_now(queue=task.queue, delayed=True)


def resend(world, dice):
    if call := dice.pick(call for call in world.history.calls.values() if call.can_be_resent):
        if dice.chance(0.7):
            create_missing_queue(world)
        resend_call(world, call)


def resend_call(world, call):
    world.log(f"resend {call.name}")
    outbox.retry(entries.find(call.result.id))


def create_missing_queue(world):
    if options.MISSING_QUEUE not in world.queue_ids:
        world.log(f"create the queue {options.MISSING_QUEUE}")
        world.queue_ids[options.MISSING_QUEUE] = world.client.create_queue(options.MISSING_QUEUE).queue_id
        world.add_worker()


def pause(world, dice):
    """Pauses or resumes a queue, or one of its fairness keys."""
    if task := dice.pick(world.history.unfinished()):
        is_pause, key = dice.chance(0.6), dice.choice([None, None, *options.CUSTOMERS])
        world.log(f"{'pause' if is_pause else 'resume'} {task.queue} {key or ''}")
        if key is not None:
            world.client.set_queue_key(task.queue, key, paused=is_pause)
        elif is_pause:
            world.client.pause_queue(task.queue)
        else:
            world.client.resume_queue(task.queue)


def pause_function(world, dice):
    """Pauses or resumes a task function."""
    if task := dice.pick(world.history.unfinished()):
        toggle_function(world, task.handler)


def toggle_function(world, name):
    action = "resume" if name in world.paused_functions else "pause"
    world.log(f"site: {action} {name}")
    admin_site.act_on_function(world, name, action)
    world.paused_functions ^= {name}
