"""Sequences under seeded random actions on several servers: in turn against a model, and at the same time."""

import json
import os
import random
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import pytest

from tasks_app import ids
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.upkeep import checks
from tasks_app.domain.upkeep.fairness_keys import RankWriter
from tasks_app.domain.upkeep.rechecks import recheck_sequences
from tasks_app.errors import FailedPrecondition, RevisionConflict
from tasks_app.models import Task, TaskSequence
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import NOT_STARTED, REPLAYABLE
from tasks_app.states import TaskState as S
from tests.support.domain import dead_letters
from tests.support.domain.consistency import assert_sound
from tests.support.domain.servers import servers as servers
from tests.support.domain.snoozes import HOUR_MS, snooze
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together

KEYS = ("a", "b", "c", "d")
SEEDS = range(50 if os.environ.get("ORBIT_TEST_LONG") else 2)
STEPS_MIN = 200


@dataclass(eq=False)
class ModelTask:
    """`state` is what the task's state would be without its sequence."""

    task_id: str
    key: str
    halts: bool
    state: S
    offer: Offer | None = None
    took_place_of: ModelTask | None = None
    is_replayed: bool = False


class Model:
    """Keeps each sequence as a list, and applies every action to both the list and Orbit."""

    def __init__(self, tenant: f.Tenant, rng: random.Random) -> None:
        self.tenant, self.rng = tenant, rng
        self.queues = [tenant.queue_id, tenant.queue()]
        self.lines: dict[str, list[ModelTask]] = {key: [] for key in KEYS}
        self.tasks: list[ModelTask] = []

    def heads(self, state):
        return [line[0] for line in self.lines.values() if line and line[0].state is state]

    def choices(self):
        """Returns each action with its weight and the arguments that it can take now."""
        waiting = [task for task in self.tasks if task.state in NOT_STARTED]
        running, halting = self.heads(S.RUNNING), self.heads(S.FAILED)
        replayable = [task for task in self.tasks if task.state in REPLAYABLE and not task.is_replayed]
        return [
            (self.submit, 3, [key for key, line in self.lines.items() if len(line) < 5]),
            (self.claim, 5, [("g", "h")]),
            (self.start, 8, self.heads(S.RESERVED)),
            (self.succeed, 3, running),
            (self.fail, 3, running),
            (self.snooze, 1, running),
            (self.wait_for_signal, 1, running),
            (self.lose, 2, running + self.heads(S.RESERVED)),
            (self.reconcile, 3, self.heads(S.UNKNOWN)),
            (self.come_due, 3, self.heads(S.SCHEDULED)),
            (self.cancel, 1, waiting),
            (self.expire, 1, waiting),
            (self.dismiss, 1, halting),
            (self.replay_head, 2, halting),
            (self.replay_other, 0.5, [task for task in replayable if task not in halting]),
            (self.undo, 2, [task for task in waiting if task.took_place_of]),
        ]

    def move(self, task, state):
        task.state = state
        if state in (S.SUCCEEDED, S.CANCELED, S.EXPIRED) or (state is S.FAILED and not task.halts):
            self.lines[task.key].remove(task)

    def submit(self, first_key):
        pick = self.rng.choice
        batch = [
            {
                "sequence_key": key,
                "sequence_on_failure": pick([None, "halt", "continue"]),
                "queue_id": pick(self.queues),
                "handler": pick(["g", "h"]),
                "priority": pick([0, 9]),
                "delay_ms": pick([None, None, None, HOUR_MS]),
                "retry": pick([f.NEVER, f.NEVER, f.SAFE_AT_ONCE]),
                "resource_key": pick([None, key]),
                "fairness_key": pick([None, "x", "y"]),
            }
            for key in [first_key, *self.rng.choices(KEYS, k=pick([0, 0, 2]))]
        ]
        for task_id, fields in zip(f.submit_together(self.tenant, *batch), batch, strict=True):
            state = S.SCHEDULED if fields["delay_ms"] else S.READY
            task = ModelTask(task_id, fields["sequence_key"], fields["sequence_on_failure"] != "continue", state)
            self.tasks.append(task)
            self.lines[task.key].append(task)

    def claim(self, handlers):
        """Claims each task for a new worker, because one that has lost workers is kept apart from other tasks."""
        ready = {task.task_id: task for task in self.heads(S.READY)}
        while ready:
            worker = replace(self.tenant, session_id=ids.new_id(0))
            offer = f.claim_one(worker, queue_ids=self.queues, handlers=handlers)
            task = ready.pop(f.id_of(offer))
            task.state, task.offer = S.RESERVED, offer
        assert f.claim_ids(self.tenant, queue_ids=self.queues, handlers=handlers) == []

    def start(self, task):
        worker = replace(self.tenant, session_id=task.offer.task.session_id)
        assert f.start(worker, task.offer).answer is Answer.STARTED
        task.state, task.took_place_of = S.RUNNING, None

    def succeed(self, task):
        self.move(task, f.finish(task.offer).state)

    def fail(self, task):
        self.move(task, f.finish(task.offer, Report.FAILED, retry_after_ms=self.rng.choice([0, HOUR_MS])).state)

    def snooze(self, task):
        self.move(task, snooze(task.offer).state)

    def wait_for_signal(self, task):
        self.move(task, f.wait(task.offer, "never sent").state)

    def lose(self, task):
        f.lose(task.offer)
        self.move(task, f.state(task.task_id))

    def reconcile(self, task):
        decision = self.rng.choice([Decision.SUCCEEDED, Decision.FAILED, Decision.RETRY])
        self.move(task, f.reconcile(self.tenant, task.task_id, decision).state)

    def come_due(self, task):
        f.come_due(task.task_id)
        self.move(task, S.READY)

    def cancel(self, task):
        f.cancel(self.tenant, task.task_id)
        self.move(task, S.CANCELED)

    def expire(self, task):
        f.expire(task.task_id)
        f.set_columns(task.task_id, deadline_at=None)  # A replay would get the same short period.
        self.move(task, S.EXPIRED)

    def dismiss(self, task):
        dead_letters.dismiss(self.tenant, task.task_id)
        self.lines[task.key].remove(task)

    def replay(self, task):
        task.is_replayed = True
        self.tasks.append(ModelTask(dead_letters.replay(self.tenant, task.task_id), task.key, task.halts, S.READY))
        return self.tasks[-1]

    def replay_head(self, task):
        new = self.lines[task.key][0] = self.replay(task)
        new.took_place_of = task

    def replay_other(self, task):
        self.lines[task.key].append(self.replay(task))

    def undo(self, task):
        original = self.lines[task.key][0] = task.took_place_of
        dead_letters.undo(self.tenant, original.task_id)
        original.is_replayed = False
        self.tasks.remove(task)

    def compare(self):
        expected = {task.task_id: task.state for task in self.tasks}
        expected |= {task.task_id: S.SCHEDULED for line in self.lines.values() for task in line[1:]}
        assert dict(Task.objects.filter(pk__in=expected).values_list("pk", "state")) == expected
        heads = {row.sequence_key: (row.head_id, row.halted_at is not None) for row in f.rows_of("orbit_sequence")}
        assert heads == {key: (line[0].task_id, line[0].state is S.FAILED) for key, line in self.lines.items() if line}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_exactly_the_heads_of_the_model_start(tenant, servers, seed):
    rng, taken = random.Random(seed), Counter()
    model = Model(tenant, rng)
    model.submit(KEYS[0])
    while taken.total() < STEPS_MIN or len(taken) < len(model.choices()):
        possible = [choice for choice in model.choices() if choice[2]]
        ((action, _, arguments),) = rng.choices(possible, [weight for _, weight, _ in possible])
        rng.choice(servers).enter()
        action(rng.choice(arguments))
        taken[action] += 1
        model.compare()
        assert list(checks.run_check("sequences")) == []
    for server in servers:
        server.enter()
        RankWriter().write()
    assert_sound()


@pytest.mark.parametrize("seed", SEEDS)
def test_concurrent_actions_keep_each_senders_order_and_strand_nothing(tenant, seed):
    starts, active, sent = defaultdict(list), {}, []

    def work(rng):
        recheck_sequences()
        offers = f.claim(tenant, limit=2).offers
        for offer in offers:
            if f.start(tenant, offer).answer is not Answer.STARTED:
                continue
            key, (sender, number) = offer.task.sequence_key, json.loads(offer.payload)
            assert active.setdefault(key, offer) is offer
            starts[key, sender].append(number)
            f.renew(offer)
            del active[key]
            report = rng.choice([Report.SUCCEEDED, Report.SUCCEEDED, Report.FAILED])
            if f.finish(offer, report, retryable=rng.random() < 0.5).state is S.FAILED:
                rng.choice([dead_letters.replay, dead_letters.dismiss])(tenant, offer)
        return offers

    def act(sender):
        rng = random.Random(f"{seed} {sender}")
        for number in range(15):
            fields = {"payload": json.dumps([sender, number]), "retry": f.SAFE_AT_ONCE, "priority": rng.choice([0, 9])}
            sent.extend(f.submit_together(tenant, *({"sequence_key": key, **fields} for key in rng.sample(KEYS, 2))))
            with suppress(FailedPrecondition, RevisionConflict):  # Another thread may have started or ended it.
                f.cancel(tenant, rng.choice(sent[-12:]))
            work(rng)

    assert together([partial(act, sender) for sender in range(4)]) == [None] * 4
    rng = random.Random(seed)
    while work(rng):
        pass
    assert starts and all(numbers == sorted(numbers) for numbers in starts.values())
    assert not TaskSequence.objects.exists()
    assert_sound()
