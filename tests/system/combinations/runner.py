"""Carries out a plan, and shrinks one that breaks a rule."""

import itertools
import random
from contextlib import nullcontext
from dataclasses import dataclass, replace

from tests.system.combinations import actions, rules
from tests.system.combinations.installation import installed
from tests.system.combinations.plans import MEANWHILE, Plan
from tests.system.combinations.runbook import follow_runbook
from tests.system.combinations.world import Finding, World

MOVES_MAX = 6  # of other actors, during one step


@dataclass(frozen=True)
class Run:
    plan: Plan
    finding: Finding | None  # the first one, which ends the run
    trace: list[str]

    def __str__(self):
        plan = self.plan
        heading = f"seed {plan.seed}, {len(plan.steps)} steps, batches of {plan.batch_size}, {plan.policy}"
        heading += ", NODE" if plan.has_node else ", separate server"
        return "\n".join([heading, *self.trace])


def run(plan):
    random.seed(plan.seed)  # for the jitter of the relay
    setup = {"policy": plan.policy, "has_node": plan.has_node, "has_tenants": "tenants" in plan.rates}
    with installed(batch_size=plan.batch_size, **setup) as installation:
        world = World(installation, plan.dice("project"), plan.rates, plan.batch_size)
        with world.recording_calls():
            try:
                _play(world, plan)
            except Exception as error:
                world.report_error(error)
    return Run(plan, next(iter(world.findings), None), world.trace)


def _play(world, plan):
    for step in plan.steps:
        _take(world, step, plan.dice(step.number))
        if world.findings:
            return
    follow_runbook(world, plan.dice("runbook"))
    if not world.findings:
        world.check(rules.AT_THE_END)


def _take(world, step, dice):
    transactions, moves = itertools.count(1), itertools.count(1)

    has_idle_worker = dice.about("idle worker").chance(0.8)

    def move_others():
        number = next(transactions)
        if has_idle_worker:
            actions.start_if_woken(world, dice.about(f"worker before transaction {number}"))
        own_dice = dice.about(f"before transaction {number}")
        while own_dice.chance(0.5) and (move := next(moves)) <= MOVES_MAX:
            world.step_name = f"{step.number}-{move}"
            world.observe()
            own_dice.weighted(MEANWHILE)(world, own_dice.about(move))
            world.observe()

    world.ready_before_step = set(world.history.tasks_in("READY"))
    world.step_name = str(step.number)
    world.installation.advance(0.01)
    interleaving = world.interleaving(move_others) if step.is_interleaved else nullcontext()
    with interleaving, world.awaiting_new_tasks(dice.about("cycles")):
        step.action(world, dice)
        world.installation.between()
    world.end_step()


def shrink(failed, is_over=lambda: False):
    """Returns a run that breaks the same rule with fewer steps and features."""
    best = failed

    def attempt(**changes):
        nonlocal best
        if not is_over():
            tried = run(replace(best.plan, **changes))
            if tried.finding is not None and tried.finding.rule == failed.finding.rule:
                best = tried

    for size in (16, 8, 4, 2, 1, 1):
        numbers = [step.number for step in best.plan.steps]
        for end in range(len(numbers), 0, -size):
            removed = numbers[max(0, end - size) : end]
            attempt(steps=tuple(step for step in best.plan.steps if step.number not in removed))
        if size == 2:
            for name in list(best.plan.rates):
                attempt(rates={other: rate for other, rate in best.plan.rates.items() if other != name})
            for step in [step for step in best.plan.steps if step.is_interleaved]:
                alone = replace(step, is_interleaved=False)
                attempt(steps=tuple(alone if other == step else other for other in best.plan.steps))
    return best
