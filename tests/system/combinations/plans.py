"""Turns a seed into a plan: the features in use, and the steps.

Each plan uses some features heavily and leaves others out, because tasks that all differ would rarely meet.
"""

from dataclasses import dataclass

from tests.system.combinations import actions, cancels, operators, options
from tests.system.combinations.dice import Dice

STEPS = 40
# How many of the plans give a feature to most of their tasks. Features that make tasks wait for each other get more.
FOCUS = dict.fromkeys(options.FEATURES, 0.15) | {
    "sequence_key": 0.6,
    "tags": 0.7,
    "on_failure": 0.5,
    "children": 0.4,
    "run_after": 0.4,
    "steps": 0.35,
    "unique": 0.35,
    "retry": 0.35,
    "queue_name": 0.35,
    "debounce": 0.3,
    "resource_key": 0.25,
    "timeout": 0.25,
    "enqueues": 0.4,
}
# Every plan has these actions, with these weights.
BASIC = {
    actions.enqueue: 5,
    actions.enqueue_and_relay: 12,
    actions.relay: 5,
    actions.relay_all: 3,
    actions.start: 6,
    actions.work: 10,
    actions.finish: 5,
    actions.wait: 4,
    actions.maintain: 2,
    actions.follow: 2,
    actions.run_bulk_operation: 2,
    cancels.cancel_all: 4,
}
# A plan has about half of these.
OPTIONAL = {
    actions.enqueue_again: 1,
    actions.relay_and_lose_response: 2,
    actions.reserve: 2,
    actions.release: 1,
    actions.call_function: 3,
    actions.lose_worker: 3,
    actions.cut_off_or_reconnect_worker: 4,
    actions.deploy: 4,
    actions.answer_inquiry: 3,
    actions.prune: 2,
    actions.use_result_of_other_tenant: 2,
    cancels.cancel_result: 4,
    cancels.cancel_results_together: 2,
    cancels.cancel_task_by_command: 1,
    cancels.cancel_task: 2,
    cancels.cancel_tree: 2,
    cancels.cancel_task_on_site: 1,
    cancels.cancel_all_twice: 1,
    cancels.cancel_by_filter: 4,
    cancels.cancel_many_on_site: 1,
    operators.replay: 4,
    operators.replay_many: 1,
    operators.retry_on_site: 1,
    operators.undo_replay: 1,
    operators.act_on_dead_letters: 0.5,
    operators.dismiss: 2,
    operators.resolve: 3,
    operators.run_now: 2,
    operators.run_all_now: 1,
    operators.resend: 3,
    operators.pause: 2,
    operators.pause_function: 0.5,
}
# What other processes do between the transactions of a step.
MEANWHILE = {
    actions.start: 8,
    actions.work: 3,
    actions.finish: 3,
    actions.call_function: 1,
    actions.maintain: 3,
    actions.relay: 2,
    actions.enqueue: 1,
    actions.follow: 1,
    cancels.cancel_result: 0.5,
    cancels.cancel_tree: 0.5,
    operators.replay: 0.5,
}


@dataclass(frozen=True)
class Step:
    number: int
    action: object
    is_interleaved: bool


@dataclass(frozen=True)
class Plan:
    seed: int
    rates: dict[str, float]  # the probability of each feature in use
    batch_size: int
    policy: str
    has_node: bool
    steps: tuple[Step, ...]

    def dice(self, subject):
        return Dice(f"{self.seed}/{subject}")


def plan_of(seed):
    dice = Dice(f"{seed}/plan")
    rates = {name: 0.25 for name in options.FEATURES if dice.chance(0.5)}
    rates |= {name: 0.85 for name, probability in FOCUS.items() if dice.chance(probability)}
    weights = BASIC | {action: weight for action, weight in OPTIONAL.items() if dice.chance(0.5)}
    steps = [Step(number, dice.weighted(weights), dice.chance(0.7)) for number in range(STEPS)]
    batch_size, policy = dice.choice([1, 1, 2, 3]), dice.choice(["AGED", "AGED", "STRICT"])
    return Plan(seed, rates, batch_size, policy, has_node=dice.chance(0.7), steps=tuple(steps))
