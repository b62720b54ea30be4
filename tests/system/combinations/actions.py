"""What the project, its relays, its workers and the clock can do. An action without a target does nothing."""

from contextlib import suppress
from datetime import timedelta
from functools import partial

from django.db import transaction
from django.utils import timezone

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.worker.outcomes import lost
from tasks_app.domain.operators import bulk
from tasks_app.domain.retention import Retention
from tasks_app.models import Attempt
from tests.system.combinations import options
from tests.system.combinations.installation import LEASE_SECONDS, PROJECT_DATABASE, RETENTION_DAYS
from tests.system.combinations.options import HOUR, MINUTE
from tests.system.combinations.project import INTERRUPTED, SUCCEED, Script
from tests.system.combinations.tenants import TENANTS, use_tenant

ENDING_WEIGHTS = {SUCCEED: 5, "raise": 2, "fail": 3, "retry": 1, "doubt": 1}

# -- The project


def enqueue(world, dice):
    """Enqueues one to three calls in a transaction. Most are of a few kinds, so that equal calls meet."""
    with transaction.atomic(using=PROJECT_DATABASE):
        for letter in "abc"[: dice.choice([1, 1, 2, 3])]:
            own_dice = dice.about(letter)
            if own_dice.chance(0.75):
                own_dice = world.project.dice.about(f"kind {own_dice.choice([1, 1, 1, 2, 2, 3])}")
            task, subject = own_dice.choice(world.project.tasks), own_dice.choice([1, 2])
            chosen = options.of_call(own_dice, world.rates, task)
            if dice.chance(0.5):  # Calls of one kind would otherwise become due in the order of their sequence.
                chosen.pop("run_after", None)
            name = f"c{world.step_name}{letter}"
            if "key" in chosen:
                chosen["key"] = name
            tenant = world.project.tenant_of(name)
            world.log(f"{name} = {task.name}.using({options.describe(chosen)}).enqueue({subject}) {tenant or ''}")
            with use_tenant(tenant):
                task.using(**chosen).enqueue(subject, call=name)
            world.installation.advance(0.001)


def enqueue_and_relay(world, dice):
    enqueue(world, dice)
    relay_all(world, dice)


def enqueue_again(world, dice):
    """Repeats a call that has an idempotency key."""
    repeatable = [call for call in world.history.calls.values() if call.result.task.key and call.is_from_view]
    if call := dice.pick(repeatable):
        world.log(f"enqueue {call.name} again")
        with use_tenant(call.tenant):
            call.result.task.enqueue(*call.result.args, **call.result.kwargs)


def use_result_of_other_tenant(world, dice):
    """A view gets the id of a task that is not its tenant's."""
    if "tenants" not in world.rates or (call := dice.pick(world.history.calls.values())) is None:
        return
    stranger = dice.choice([tenant for tenant in TENANTS if tenant != call.tenant])
    world.log(f"{stranger} reads and cancels {call.name}")
    read = partial(world.backend.get_result, dice.choice([call.result.id, call.task_id or call.result.id]))
    for use in (read, call.result.cancel):
        with use_tenant(stranger), suppress(compat.TaskResultDoesNotExist):
            use()
            world.report("tasks_of_other_tenants_do_not_exist", f"{stranger} has found {call.name}")


def relay(world, dice):
    world.relay()


def relay_all(world, dice):
    while world.relay():
        world.observe()


def relay_and_lose_response(world, dice):
    world.relay(loses_response=True)


def follow(world, dice):
    world.follow()


# -- Workers


def reserve(world, dice):
    world.claim(dice)


def start(world, dice):
    """Starts a reserved task, or else a new one. Returns its attempt, or None."""
    attempt = dice.pick(attempt for attempt in world.attempts() if not attempt.context and not attempt.is_busy)
    attempt = attempt or world.claim(dice)
    if attempt and (attempt.context or world.start(attempt)):
        return attempt
    return None


def start_if_woken(world, dice):
    """An idle worker starts a task as soon as the current step has ended its wait."""
    if world.history.has_waiting_parent():
        world.wake_parents()
    world.observe()
    woken = set(world.history.tasks_in("READY")) - world.ready_before_step
    world.ready_before_step |= woken
    if any(task.has_waited for task in woken):
        while any(task.state == "READY" for task in woken) and start(world, dice):
            pass


def release(world, dice):
    if attempt := dice.pick(attempt for attempt in world.attempts() if not attempt.context and not attempt.is_busy):
        world.release(attempt)


def call_function(world, dice):
    """Runs the code of a started attempt, but does not report its outcome yet."""
    if attempt := dice.pick(attempt for attempt in world.running() if not attempt.report and not attempt.is_busy):
        world.call_function(attempt, _script(world, dice))


def finish(world, dice):
    if attempt := dice.pick(attempt for attempt in world.running() if not attempt.is_busy):
        complete(world, attempt, _script(world, dice))


def work(world, dice):
    """Takes one task from its start to its report."""
    if attempt := start(world, dice):
        complete(world, attempt, _script(world, dice))


def complete(world, attempt, script):
    if attempt.report is None:
        world.call_function(attempt, script)
    world.finish(attempt)


def _script(world, dice):
    dice = dice.about("script")
    ending = "snooze" if dice.chance(world.rates.get("snoozes", 0) / 3) else dice.weighted(ENDING_WEIGHTS)
    return Script(world.project, dice, ending, heeds_cancel=dice.chance(0.7))


def lose_worker(world, dice):
    """A worker dies with its attempts, and another one starts."""
    if attempt := dice.pick(world.attempts()):
        world.log(f"{attempt.worker.name} dies")
        world.workers.remove(attempt.worker)
        world.add_worker()


def deploy(world, dice):
    """A worker's drain ends while a task runs. A workflow has completed one more step by then, if it has any left."""
    attempt = dice.pick(attempt for attempt in world.running() if not attempt.report and not attempt.is_busy)
    attempt = attempt or start(world, dice)
    if attempt is None:
        return
    script = Script(world.project, dice, INTERRUPTED)
    world.call_function(attempt, script)
    if attempt.report.outcome != "UNKNOWN" or attempt.context.cancel_reason:  # It has ended in another way.
        world.finish(attempt)
        return
    world.log(f"a deploy interrupts {attempt.name}")
    attempt.report = lost("DRAIN_EXPIRED", "the task was still running when its worker shut down")
    attempt.task.may_work_until = timezone.now() + timedelta(seconds=LEASE_SECONDS)
    stored = Attempt.objects.filter(task_id=attempt.task.task_id).select_related("task").latest("number")
    timeout_ms = stored.task.attempt_timeout_ms
    attempt.task.times_out_at = timeout_ms and stored.started_at + timedelta(milliseconds=timeout_ms)
    if script.has_completed_step:
        attempt.task.interrupted_after_progress = attempt.task.attempts
    world.finish(attempt)


def cut_off_or_reconnect_worker(world, dice):
    """A worker cannot reach Orbit for a while, often for longer than a lease, and then goes on with its attempts."""
    if world.cut_off_workers:
        worker = world.cut_off_workers.pop()
        world.log(f"{worker.name} reconnects")
        world.workers.insert(0, worker)
        worker.renew_due()
    elif attempt := dice.pick(world.running()):
        world.log(f"{attempt.worker.name} is cut off")
        for held in attempt.worker.attempts:
            held.was_cut_off = True
        world.workers.remove(attempt.worker)
        world.cut_off_workers.append(attempt.worker)
        world.add_worker()
        world.wait(dice.choice([0, LEASE_SECONDS + 1]))


def answer_inquiry(world, dice):
    world.answer_inquiry(dice)


# -- The server and the clock


def maintain(world, dice):
    world.maintain()


def run_bulk_operation(world, dice):
    bulk.run_step()


def wait(world, dice):
    seconds = dice.choice([2, MINUTE + 1, 3 * MINUTE, 11 * MINUTE, HOUR + 1])
    world.log(f"wait {seconds} s")
    world.wait(seconds)


def prune(world, dice):
    """Lets the retention period pass. Failures are followed first, because they wait only until they are pruned."""
    if world.attempts():
        return
    world.log("wait for the retention period, and prune")
    world.follow()
    world.wait((RETENTION_DAYS + 1) * 24 * HOUR)
    world.follow()
    retention = Retention(sleep=lambda seconds: None)
    while retention.step():
        pass
    world.relays_at_work += 1
    try:
        Relay(world.client).catch_up()
    finally:
        world.relays_at_work -= 1
