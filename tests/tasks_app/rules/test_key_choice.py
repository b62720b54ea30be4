"""The choice of the next fairness key, compared with a reference model that gives away one slot at a time."""

import random
from collections import Counter
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

import pytest

from tasks_app.contract import key_choice
from tasks_app.contract.key_choice import ROUND, Contender

SEEDS = range(400)


class Task(NamedTuple):
    tier: int
    number: int


@dataclass
class Key:
    name: str | None
    weight: int
    running: int
    turn: int
    turn_at: int
    allowance: int | None
    tasks: list[Task]

    def as_contender(self):
        return Contender(self.name, self.weight, self.running, self.turn, self.turn_at, self.allowance)


def reference(keys, clock, limit, urgent_limit):
    """Applies the rules literally, for each slot and to all keys. It changes `keys`, and also returns the clock."""
    chosen = []
    while len(chosen) < limit:
        may_be_urgent = sum(task.tier < 0 for _, task in chosen) < urgent_limit
        heads = {}
        for key in keys:
            runnable = [task for task in key.tasks if may_be_urgent or task.tier >= 0]
            if runnable and key.allowance != 0:
                heads[key.name] = min(runnable)
        if not heads:
            break
        best_tier = min(task.tier for task in heads.values())
        competing = [key for key in keys if key.name in heads and heads[key.name].tier == best_tier]
        winner = min(competing, key=lambda key: (Fraction(key.running, key.weight), key.turn, key.turn_at))
        chosen.append((winner.name, heads[winner.name]))
        winner.tasks.remove(heads[winner.name])
        winner.running += 1
        winner.allowance = None if winner.allowance is None else winner.allowance - 1
        clock = max(clock, winner.turn)
        winner.turn, winner.turn_at = clock + ROUND // winner.weight, max(key.turn_at for key in keys) + 1
    return chosen, clock


def random_queue(seed):
    rng = random.Random(seed)
    clock, tiers = rng.randrange(3) * ROUND, rng.choice([[0], [0], [-2, -1, 0, 1]])
    names = [None, *(f"k{number}" for number in range(rng.randrange(1, 14)))]
    keys = []
    for turn_at, name in enumerate(rng.sample(names, len(names))):
        weight = rng.choice([1, 1, 2, 3, 7, 99, 100])
        tasks = sorted(Task(rng.choice(tiers), number) for number in range(rng.choice([0, 1, 1, 3, 12])))
        turn = clock + rng.choice([-ROUND, 0, ROUND // weight, ROUND // weight])
        keys.append(
            Key(name, weight, rng.choice([0, 0, 1, 2, 9]), turn, turn_at, rng.choice([None, None, 1, 3]), tasks)
        )
    limit = rng.randrange(1, 16)
    return keys, {"clock": clock, "limit": limit, "urgent_limit": rng.choice([limit, rng.randrange(limit + 1)])}


def choose(keys, **options):
    return key_choice.choose([key.as_contender() for key in keys], {key.name: key.tasks for key in keys}, **options)


def test_the_choice_is_that_of_the_reference_model():
    for seed in SEEDS:
        keys, options = random_queue(seed)
        assert choose(keys, **options) == reference(keys, **options)[0], f"seed {seed}"


def test_reading_only_the_demanded_tasks_does_not_change_the_choice():
    for seed in SEEDS:
        keys, options = random_queue(seed)
        expected = choose(keys, **options)
        tiers = {task.tier for key in keys for task in key.tasks}
        by_tier = {
            tier: [key.as_contender() for key in keys if any(task.tier == tier for task in key.tasks)] for tier in tiers
        }
        most = key_choice.demand(by_tier, limit=options["limit"], urgent_limit=options["urgent_limit"])
        for key in keys:
            of_tiers = {tier: [task for task in key.tasks if task.tier == tier] for tier in sorted(tiers)}
            key.tasks = [task for tier, tasks in of_tiers.items() for task in tasks[: most.get((key.name, tier), 0)]]
        assert choose(keys, **options) == expected, f"seed {seed}"


def test_a_claim_among_many_idle_keys_reads_one_task_for_each_slot():
    idle = [Contender(f"k{number}", 1, 0, ROUND, number) for number in range(50)]
    assert sum(key_choice.demand({0: idle}, limit=10, urgent_limit=10).values()) == 10


def test_shares_sort_exactly_like_the_fractions():
    pairs = [(running, weight) for running in range(0, 101, 3) for weight in range(1, 101)]
    shares = {Fraction(*pair): key_choice.share_of(*pair) for pair in pairs}
    assert all(shares[Fraction(*pair)] == key_choice.share_of(*pair) for pair in pairs)
    assert all(
        key_choice.running_of(key_choice.share_of(running, weight), weight) == running for running, weight in pairs
    )
    in_order = [shares[fraction] for fraction in sorted(shares)]
    assert in_order == sorted(set(in_order))


class Queue:
    """Busy keys that compete for slots over time, with the state that the server stores between claims."""

    def __init__(self):
        self.clock, self.now, self.keys = 0, 0, {}

    def join(self, name, weight):
        self.now += 1
        self.keys[name] = Contender(name, weight, 0, key_choice.next_turn(self.clock, weight), self.now)

    def start(self):
        tasks = {name: [Task(0, 0)] for name in self.keys}
        ((name, _),) = key_choice.choose(list(self.keys.values()), tasks, clock=self.clock, limit=1, urgent_limit=1)
        key, self.now = self.keys[name], self.now + 1
        self.clock, turn = key_choice.take_turn(self.clock, key.turn, key.weight)
        self.keys[name] = key._replace(running=key.running + 1, turn=turn, turn_at=self.now)
        return name

    def end(self, name):
        self.keys[name] = self.keys[name]._replace(running=self.keys[name].running - 1)

    def run_alone(self):
        name = self.start()
        self.end(name)
        return name


def busy_queue(rng):
    queue, weights = Queue(), {f"k{number}": rng.randint(1, 9) for number in range(rng.randint(1, 6))}
    for name, weight in weights.items():
        queue.join(name, weight)
    return queue, weights


@pytest.mark.parametrize("seed", range(10))
def test_with_one_slot_every_round_of_starts_follows_the_weights(seed):
    queue, weights = busy_queue(random.Random(seed))
    for _ in range(20):
        assert Counter(queue.run_alone() for _ in range(sum(weights.values()))) == weights


@pytest.mark.parametrize("seed", range(10))
def test_a_key_that_was_idle_waits_at_most_one_round_and_has_saved_no_credit(seed):
    rng = random.Random(seed)
    queue, weights = busy_queue(rng)
    for _ in range(rng.randrange(200)):
        queue.run_alone()
    queue.join("late", 1)
    one_round = sum(weights.values()) + 1
    starts = [queue.run_alone() for _ in range(5 * one_round)]
    assert "late" in starts[:one_round]
    assert starts.count("late") <= 5


@pytest.mark.parametrize("seed", range(10))
def test_busy_keys_hold_slots_by_weight_however_long_their_tasks_take(seed):
    rng = random.Random(seed)
    queue, weights = busy_queue(rng)
    slots, total = rng.randint(1, 40), sum(weights.values())
    duration = {name: rng.choice([1, 10, 1000]) for name in weights}
    ends = [(duration[name], name) for name in (queue.start() for _ in range(slots))]
    for _ in range(300):
        ends.sort()
        now, ended = ends.pop(0)
        queue.end(ended)
        started = queue.start()
        ends.append((now + duration[started], started))
        # No key has a slot that another key, with a lower share, should have had.
        keys = queue.keys.values()
        lowest_share = min(Fraction(key.running, key.weight) for key in keys)
        assert all(Fraction(key.running - 1, key.weight) <= lowest_share for key in keys)
        assert all(key.running < slots * key.weight / total + 1 for key in keys)
