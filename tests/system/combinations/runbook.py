"""Does what docs/production/runbook.md says until nothing is left. From here on, every attempt succeeds.

It cancels and dismisses nothing that could still run, so no task is dropped to free another.
"""

from tasks_app.domain.operators import bulk
from tests.system.combinations import actions, operators, options
from tests.system.combinations.installation import LEASE_SECONDS
from tests.system.combinations.options import HOUR
from tests.system.combinations.project import Script

ROUNDS_MAX = 60
IDLE_ROUNDS_MAX = 4  # Together, they take longer than any delay, hold or lease.


def follow_runbook(world, dice):
    world.log("the runbook begins")
    _resume_everything(world)
    _repeat_until_stuck(world, dice)
    if not world.findings and (world.history.unfinished() or world.history.unsent()):
        _raise_limits(world)
        _repeat_until_stuck(world, dice)


def _resume_everything(world):
    for name in sorted(world.paused_functions):
        operators.toggle_function(world, name)
    for queue in world.queue_ids:
        world.client.resume_queue(queue)
        for key in world.client.list_queue_keys(queue):
            if key.paused:
                world.client.set_queue_key(queue, key.key, paused=False)


def _raise_limits(world):
    for name, limits in options.QUEUES.items():
        if "max_unfinished" in limits:
            world.log(f"remove max_unfinished of {name}")
            world.client.update_queue(name, world.client.get_queue(name).revision, max_unfinished=None)


def _repeat_until_stuck(world, dice):
    idle_rounds = 0
    for _ in range(ROUNDS_MAX):
        before = _states(world)
        _let_processes_work(world, dice)
        _attend(world)
        is_done = not world.history.unfinished() and not world.history.unsent()
        is_done = is_done and all(cancel.is_complete for cancel in world.history.cancels)
        idle_rounds = idle_rounds + 1 if _states(world) == before else 0
        if world.findings or idle_rounds > (0 if is_done else IDLE_ROUNDS_MAX):
            return
        if idle_rounds:
            world.wait(HOUR + 1 if idle_rounds > 1 else LEASE_SECONDS + 1)


def _states(world):
    history = world.history
    return [(task.state, task.attempts) for task in history.tasks.values()], [
        call.state for call in history.calls.values()
    ]


def _let_processes_work(world, dice):
    succeed = Script(world.project, dice)
    for attempt in world.running():
        actions.complete(world, attempt, succeed)
    world.maintain()
    while bulk.run_step():
        pass
    world.follow()
    while world.relay():
        world.observe()
    world.end_step()
    while not world.findings and (attempt := actions.start(world, dice)):
        actions.complete(world, attempt, succeed)
    while world.answer_inquiry(dice):
        pass
    world.end_step()


def _attend(world):
    history = world.history
    for call in list(history.calls.values()):
        if call.can_be_resent:
            operators.create_missing_queue(world)
            operators.resend_call(world, call)
    for task in history.tasks_in("UNKNOWN"):
        operators.resolve_task(world, task, "RETRY")
    for task in history.tasks_in("FAILED"):
        if task.is_halting:
            if task.original:  # Its replay has failed too, so the cause is a full queue for its children.
                _raise_limits(world)
            operators.replay_task(world, task)
    world.end_step()
