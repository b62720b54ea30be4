"""Who gets a free slot in a queue with fairness keys."""

import random
from collections import Counter
from fractions import Fraction

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.contract.key_choice import share_of
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.tenants.applications import set_namespace_limits
from tasks_app.domain.upkeep import fairness_keys, rechecks
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep, RankWriter
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import TaskState
from tests.support.domain.fairness_keys import claim_keys, keys_of
from tests.support.domain.servers import servers  # noqa: F401
from tests.tasks_app import books
from tests.tasks_app import factories as f


def run_with_one_slot(tenant, count):
    started = []
    for _ in range(count):
        offer = f.run_one(tenant)
        f.finish(offer)
        started.append(offer.task.fairness_key)
    return started


def test_a_single_key_gets_all_slots_in_the_usual_order(tenant):
    normal, urgent = f.submit_many(tenant, 3, fairness_key="a"), f.submit(tenant, fairness_key="a", priority=9)
    assert f.claim_ids(tenant, limit=10) == [urgent, *normal]


@pytest.mark.main_job
def test_a_newcomer_is_served_before_any_key_that_holds_a_slot(tenant):
    f.set_key(tenant, "flood", weight=100)
    f.submit_many(tenant, 40, fairness_key="flood", priority=9)
    f.run_one(tenant)
    f.submit(tenant, fairness_key="small")
    assert claim_keys(tenant, limit=2) == ["small", "flood"]


def test_the_slot_of_an_expired_task_goes_to_a_key_that_the_claim_has_not_served(tenant):
    f.submit_many(tenant, 2, fairness_key="flood")
    f.pass_deadline(f.submit(tenant, fairness_key="late"))
    f.submit(tenant, fairness_key="small")
    assert claim_keys(tenant, limit=2) == ["flood", "small"]


@pytest.mark.parametrize("limit", [1, 12])
def test_busy_keys_hold_slots_in_proportion_to_their_weights(tenant, limit):
    f.set_key(tenant, "b", weight=2)
    f.set_key(tenant, "c", weight=3)
    for key in "abc":
        f.submit_many(tenant, 12, fairness_key=key)
    claimed = [key for _ in range(12 // limit) for key in claim_keys(tenant, limit=limit)]
    assert Counter(claimed) == {"a": 2, "b": 4, "c": 6}


def test_a_key_with_slow_tasks_does_not_take_the_slots_of_one_with_fast_tasks(tenant):
    f.submit_many(tenant, 10, fairness_key="slow")
    f.submit_many(tenant, 10, fairness_key="fast")
    fast = [offer for offer in f.run_all(tenant, 4) if offer.task.fairness_key == "fast"]
    for _ in range(3):
        _, outcome = run_cycle([f.report_of(offer) for offer in fast], f.order(tenant, limit=2))
        fast = outcome.offers
        assert keys_of(fast) == ["fast", "fast"]
        f.start_all(tenant, fast)


def test_with_one_slot_starts_follow_the_weights(tenant):
    f.set_key(tenant, "heavy", weight=3)
    for key in ("heavy", "light", None):
        f.submit_many(tenant, 12, fairness_key=key)
    assert Counter(run_with_one_slot(tenant, 15)) == {"heavy": 9, "light": 3, None: 3}


def test_a_key_that_was_idle_has_saved_no_credit_and_waits_at_most_one_round(tenant):
    f.submit(tenant, fairness_key="idle")
    f.submit_many(tenant, 8, fairness_key="a")
    f.submit_many(tenant, 8, fairness_key="b")
    run_with_one_slot(tenant, 9)
    f.submit_many(tenant, 5, fairness_key="idle")
    starts = run_with_one_slot(tenant, 6)
    assert sorted(starts[:3]) == sorted(starts[3:]) == ["a", "b", "idle"]


def test_new_keys_are_served_in_the_order_of_their_arrival(tenant):
    for key in "cab":
        f.submit(tenant, fairness_key=key)
    assert claim_keys(tenant, limit=3) == ["c", "a", "b"]


def test_a_new_weight_applies_to_queued_tasks(tenant):
    f.submit_many(tenant, 8, fairness_key="a")
    f.submit_many(tenant, 8, fairness_key="b")
    f.claim(tenant, limit=2)
    f.set_key(tenant, "b", weight=5)
    assert claim_keys(tenant, limit=4) == ["b"] * 4


def test_tasks_without_a_key_compete_as_one_key(tenant):
    f.submit_many(tenant, 6)
    f.submit_many(tenant, 6, fairness_key="a")
    assert Counter(claim_keys(tenant, limit=6)) == {None: 3, "a": 3}


def test_keys_are_compared_byte_for_byte(tenant):
    keys = ["a", "A", "á", "a b", "😀", "😁"]
    for key in keys:
        f.submit_many(tenant, 2, fairness_key=key)
    assert claim_keys(tenant, limit=len(keys)) == keys


def test_keys_belong_to_one_queue(tenant):
    other = tenant.queue()
    f.set_key(tenant, "a", paused=True)
    f.submit(tenant, queue_id=other, fairness_key="a")
    assert claim_keys(tenant, queue_ids=[other]) == ["a"]


def test_only_keys_with_a_task_that_the_worker_can_run_compete(tenant):
    for number in range(5):
        f.submit(tenant, fairness_key=f"foreign {number}", handler="foreign")
        f.submit(tenant, fairness_key=f"later {number}", delay_ms=60_000)
        f.submit(tenant, fairness_key=f"resource {number}", resource_key=f"r{number}")
    f.submit(tenant, fairness_key="a", handler="foreign")
    runnable = f.submit(tenant, fairness_key="a")
    assert f.claim_ids(tenant, limit=2, resource_keys=False) == [runnable]


def test_in_a_strict_namespace_only_keys_with_the_highest_priority_compete(strict_tenant):
    f.submit_many(strict_tenant, 2, fairness_key="low")
    f.submit_many(strict_tenant, 3, fairness_key="a", priority=5)
    f.submit(strict_tenant, fairness_key="a")
    f.submit(strict_tenant, fairness_key="b", priority=5)
    assert claim_keys(strict_tenant, limit=7) == ["a", "b", "a", "a", "low", "low", "a"]


def test_slots_that_are_kept_for_normal_tasks_go_to_normal_tasks(strict_tenant):
    for number in range(8):
        f.submit(strict_tenant, fairness_key=f"urgent {number}", priority=5)
    f.submit(strict_tenant, fairness_key="normal")
    assert claim_keys(strict_tenant, limit=2, urgent_limit=1) == ["urgent 0", "normal"]


@pytest.mark.parametrize("way", ["unknown", "waiting", "backing off"])
def test_a_task_that_is_not_running_holds_no_slot(tenant, way):
    f.set_key(tenant, "a", max_running=1)
    offer = f.running(tenant, fairness_key="a", retry=f.NEVER if way == "unknown" else f.SAFE)
    second = f.submit(tenant, fairness_key="a")
    {
        "unknown": f.lose,
        "waiting": lambda one: f.wait(one, "go"),
        "backing off": lambda one: f.finish(one, Report.FAILED),
    }[way](offer)
    assert f.state(offer) is (TaskState.UNKNOWN if way == "unknown" else TaskState.SCHEDULED)
    assert f.claim_ids(tenant) == [second]


@pytest.mark.parametrize("default", [None, 3], ids=["no default limit", "default limit"])
def test_one_batch_of_finishes_lowers_the_share_of_each_kind_of_key(tenant, default):
    f.change_queue(tenant, key_max_running=default)
    f.set_key(tenant, "weighted", weight=7)
    f.set_key(tenant, "limited", max_running=3)
    finishes = {"plain": 1, "also plain": 3, "weighted": 2, "limited": 1, "untouched": 0}
    reports = []
    for key, count in finishes.items():
        f.submit_many(tenant, 3, fairness_key=key)
        reports += map(f.report_of, f.run_all(tenant, 3)[:count])
    f.submit_together(tenant, *({"fairness_key": key} for key in finishes))

    attempts.move(reports)

    rows = f.rows_of("orbit_key_backlog")
    assert {row.fairness_key: row.share for row in rows} == {
        key: share_of(3 - count, weight=7 if key == "weighted" else 1) for key, count in finishes.items()
    }
    assert {row.fairness_key for row in rows if row.opens_at} == ({"untouched"} if default else set())


def test_one_batch_of_finishes_tells_apart_queues_and_similar_keys(tenant):
    first, second = tenant.queue_id, tenant.queue()
    finishes = {(first, "a"): 1, (first, "A"): 2, (first, "a b"): 3, (first, "á"): 0, (second, "a"): 2}
    reports = []
    for (queue_id, key), count in finishes.items():
        f.submit_many(tenant, 3, queue_id=queue_id, fairness_key=key)
        offers = f.claim(tenant, queue_ids=[queue_id], limit=3).offers
        f.start_all(tenant, offers)
        reports += map(f.report_of, offers[:count])
    for queue_id, key in finishes:
        f.submit(tenant, queue_id=queue_id, fairness_key=key)

    attempts.move(reports)

    assert {(row.queue_id, row.fairness_key): row.share for row in f.rows_of("orbit_key_backlog")} == {
        name: share_of(3 - count, weight=1) for name, count in finishes.items()
    }


@pytest.mark.server_only("SQLite has no round trips")
def test_a_key_without_settings_adds_no_round_trip_to_a_finish(tenant):
    def round_trips(**fields):
        f.submit_many(tenant, 2, **fields)
        offer = f.run_one(tenant)
        with CaptureQueriesContext(connection) as queries:
            f.finish(offer)
        f.finish(f.run_one(tenant))
        return len(queries)

    without_key = round_trips()
    assert round_trips(fairness_key="a") <= without_key


def test_a_share_that_an_older_node_left_too_low_stays_at_zero(tenant):
    f.submit_many(tenant, 2, fairness_key="a")
    offer = f.run_one(tenant)
    f.execute("UPDATE orbit_key_backlog SET share = 0")
    f.finish(offer)
    assert [row.share for row in f.rows_of("orbit_key_backlog")] == [0]


def test_a_retry_keeps_its_key_and_a_child_inherits_it_unless_it_names_its_own(tenant):
    parent = f.running(tenant, fairness_key="a", retry=f.SAFE)
    children = [f.submit_child(tenant, parent), f.submit_child(tenant, parent, fairness_key="b")]
    f.finish(parent, Report.FAILED)
    f.come_due(parent)
    offers = {offer.task.task_id: offer.task.fairness_key for offer in f.claim(tenant, limit=3).offers}
    assert offers == {parent.task.task_id: "a", children[0]: "a", children[1]: "b"}


def test_a_queue_without_keys_runs_no_statement_about_keys(tenant):
    f.change_queue(tenant, key_max_running=0)
    f.set_key(tenant, "unused", weight=2)
    f.submit(tenant, queue_id=tenant.queue(), fairness_key="elsewhere")
    with CaptureQueriesContext(connection) as queries:
        f.submit_many(tenant, 2)
        _, outcome = run_cycle([f.report_of(f.run_one(tenant))], f.order(tenant))
    assert len(outcome.offers) == 1
    tables = ("orbit_key_backlog", "orbit_fairness_key", "task_of_fairness_key")
    assert not [query["sql"] for query in queries if any(table in query["sql"] for table in tables)]


class RandomQueue:
    """Applies random operations, and checks every claimed task against the rules, applied to the task table."""

    KEYS = (None, "a", "b", "c", "d", "e", "f")
    HANDLERS = ("h", "i", "j")

    def __init__(self, tenant, seed):
        self.tenant, self.rng = tenant, random.Random(seed)
        self.settings, self.running, self.claimed = {}, [], 0

    def submit(self):
        rng = self.rng
        tasks = [
            {
                "fairness_key": rng.choice(self.KEYS),
                "handler": rng.choice(self.HANDLERS),
                "priority": rng.choice([0, 0, 3]),
                "retry": f.SAFE_AT_ONCE,
            }
            for _ in range(rng.randint(1, 9))
        ]
        f.submit_together(self.tenant, *tasks)

    def configure(self):
        rng, key = self.rng, self.rng.choice(self.KEYS[1:])
        settings = {"weight": rng.choice([1, 2, 5]), "max_running": rng.choice([None, 0, 1, 3])}
        self.settings[key] = settings | {"paused": rng.random() < 0.2}
        f.set_key(self.tenant, key, **self.settings[key])

    def cancel(self):
        if ready := f.rows_of("orbit_task", "state = 'READY' ORDER BY task_id"):
            f.cancel(self.tenant, self.rng.choice(ready).task_id)

    def finish(self):
        attempts.move(
            [f.report_of(offer, self.rng.choice([Report.SUCCEEDED, Report.FAILED])) for offer in self._ending()]
        )
        f.sweep()

    def claim(self):
        ending = self._ending()
        handlers = self.rng.sample(self.HANDLERS, self.rng.randint(1, 3))
        order = f.order(self.tenant, limit=self.rng.randint(1, 6), handlers=handlers)
        if not order.claimant.handler_refs:
            self.running += ending
            return
        ready = f.rows_of("orbit_task", "state = 'READY' ORDER BY tier, dispatch_at, available_at, task_id")
        ready = [task for task in ready if task.handler_ref in order.claimant.handler_refs]
        reports = [f.report_of(offer) for offer in ending]
        offers = (run_cycle(reports, order)[1] if reports else claims.claim(order)).offers
        for offer in offers:
            assert offer.task.task_id in self._allowed(ready)
            ready = [task for task in ready if task.task_id != offer.task.task_id]
            self.running.append(offer)
        assert len(offers) == order.limit or not self._allowed(ready)
        assert all(result.answer is Answer.STARTED for result in f.start_all(self.tenant, offers))
        self.claimed += len(offers)

    def _ending(self):
        ending = self.rng.sample(self.running, self.rng.randint(0, len(self.running) * 2 // 3))
        self.running = [offer for offer in self.running if offer not in ending]
        return ending

    def _allowed(self, ready):
        """The first task of each key that may get the next slot."""
        held, heads = Counter(keys_of(self.running)), {}
        for task in ready:
            key, settings = task.fairness_key, self.settings.get(task.fairness_key, {})
            limit = settings.get("max_running")
            if not settings.get("paused") and (limit is None or held[key] < limit):
                heads.setdefault(key, ((task.tier, Fraction(held[key], settings.get("weight", 1))), task.task_id))
        best = min((rank for rank, _ in heads.values()), default=None)
        return [task_id for rank, task_id in heads.values() if rank == best]


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_every_claim_follows_the_rules_under_random_operations(database, policy, seed):
    queue = RandomQueue(f.make_tenant(policy=policy), seed)
    steps = [queue.submit] * 3 + [queue.claim] * 4 + [queue.finish, queue.configure, queue.cancel]
    for _ in range(120):
        queue.rng.choice(steps)()
    books.assert_balanced()
    assert queue.claimed > 50


@pytest.mark.server_only("SQLite defers no changes")
def test_claims_follow_the_rules_whenever_their_server_writes_its_deferred_changes(tenant, servers):  # noqa: F811
    queue, write = RandomQueue(tenant, seed=0), RankWriter().write
    steps = [queue.submit] * 3 + [queue.claim] * 6 + [queue.finish, queue.configure, queue.cancel, write]
    for _ in range(120):
        queue.rng.choice(steps)()
    write()
    books.assert_balanced()
    assert queue.claimed > 50


@pytest.mark.parametrize("next_key", ["a", "b"])
def test_a_finish_passes_its_resource_key_to_the_next_task_in_the_same_transaction(tenant, next_key):
    offer = f.running(tenant, fairness_key="a", resource_key="printer")
    for expected in f.submit_many(tenant, 3, fairness_key=next_key, resource_key="printer"):
        (offer,) = run_cycle([f.report_of(offer)], f.order(tenant, limit=2))[1].offers
        assert offer.task.task_id == expected
        f.start(tenant, offer)


def test_a_raised_resource_limit_lets_in_the_waiters_of_other_fairness_keys_without_maintenance(tenant):
    f.running(tenant, fairness_key="a", resource_key="printer")
    waiting = [f.submit(tenant, fairness_key=key, resource_key="printer") for key in "bc"]

    set_namespace_limits(tenant.namespace_id, {"resource_limit": 3}, actor=SYSTEM)

    assert sorted(f.claim_ids(tenant, limit=9)) == sorted(waiting)
    books.assert_balanced()


def test_a_shared_resource_key_passes_the_tasks_of_a_paused_key(tenant):
    f.set_key(tenant, "paused", paused=True)
    f.submit_many(tenant, 3, fairness_key="paused", resource_key="printer")
    others = f.submit_many(tenant, 2, fairness_key="other", resource_key="printer")
    for expected in others:
        (offer,) = f.run_all(tenant, 5)
        assert offer.task.task_id == expected
        f.finish(offer)


def test_a_shared_resource_key_passes_a_key_that_is_paused_while_it_waits(tenant):
    first = f.submit(tenant, fairness_key="paused", resource_key="printer")
    other = f.submit(tenant, fairness_key="other", resource_key="printer")
    f.set_key(tenant, "paused", paused=True)
    KeyUpkeep().step()
    rechecks.recheck_resource_keys()
    offer = f.run_one(tenant)
    assert offer.task.task_id == other
    f.set_key(tenant, "paused")
    assert f.claim_ids(tenant) == []
    f.finish(offer)
    assert f.claim_ids(tenant) == [first]


def test_every_resource_key_passes_a_paused_key_that_waits_for_many(tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fairness_keys, "PAGE_ROWS", 2)
    for key in ("paused", "other"):
        f.submit_together(tenant, *({"fairness_key": key, "resource_key": name} for name in "vwxyz"))
    f.set_key(tenant, "paused", paused=True)
    upkeep = KeyUpkeep()
    for _ in range(3):
        upkeep.step()
        rechecks.recheck_resource_keys()
    assert claim_keys(tenant, limit=9) == ["other"] * 5


def test_a_key_loses_its_row_when_its_last_ready_task_ends_together_with_a_reservation(tenant):
    tasks = f.submit_many(tenant, 2, fairness_key="a")
    f.claim(tenant)
    for task in tasks:
        f.pass_deadline(task)
    f.sweep()
    assert {f.state(task) for task in tasks} == {TaskState.EXPIRED}
    assert f.rows_of("orbit_key_backlog") == []


def claim_with_reserve(tenant, *slow_keys, free_slots):
    slow = frozenset((tenant.queue_id, key) for key in slow_keys)
    outcome = f.claim(tenant, limit=6, starts_ahead=True, free_slots=free_slots, slow_keys=slow)
    return keys_of(outcome.offers), outcome.needs_free_slot


@pytest.mark.parametrize("slow", ["slow", None])
@pytest.mark.parametrize(("free_slots", "claimed"), [(0, 0), (2, 2), (6, 6)])
def test_a_slow_key_that_holds_a_slot_gets_free_slots_but_no_place_in_a_reserve(tenant, slow, free_slots, claimed):
    f.submit(tenant, fairness_key="other")
    f.run_one(tenant)
    f.submit_many(tenant, 10, **({"fairness_key": slow} if slow else {}))
    f.run_one(tenant)
    assert claim_with_reserve(tenant, slow, free_slots=free_slots) == ([slow] * claimed, claimed < 6)


def test_a_slow_key_without_a_slot_gets_one_place_in_a_reserve(tenant):
    f.submit_many(tenant, 10, fairness_key="slow")
    assert claim_with_reserve(tenant, "slow", free_slots=0) == (["slow"], True)


def test_other_keys_fill_a_reserve_only_until_a_slow_key_has_its_turn(tenant):
    f.submit_many(tenant, 10, fairness_key="slow")
    f.run_all(tenant, 2)
    f.submit_many(tenant, 10, fairness_key="fast")
    assert claim_with_reserve(tenant, "slow", free_slots=0) == (["fast", "fast"], True)
    assert claim_with_reserve(tenant, "slow", free_slots=1) == (["slow", "fast"], True)


def test_slow_tasks_fill_a_reserve_in_a_queue_without_keys(tenant):
    f.submit_many(tenant, 10)
    assert claim_with_reserve(tenant, None, free_slots=0) == ([None] * 6, False)
