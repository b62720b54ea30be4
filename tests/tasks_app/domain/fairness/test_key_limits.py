"""The pause, concurrency limit and start rate of a fairness key."""

from collections import Counter
from itertools import pairwise

import pytest
from django.db import OperationalError, connections

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims.claims import EmptyReason
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.fairness import backlogs, key_settings
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import TaskState
from tests.support.domain.fairness_keys import HOUR_MS, claim_keys, keys_of, pass_time
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding, together


def answers(results):
    return [result.answer for result in results]


@pytest.mark.parametrize("limit", [{"key_max_running": 2}, {"key_start_rate": (2, HOUR_MS)}], ids=str)
def test_a_default_applies_to_each_key_separately_and_not_to_tasks_without_a_key(tenant, limit):
    for key in ("a", "b", None):
        f.submit_many(tenant, 4, fairness_key=key)
    f.change_queue(tenant, **limit)
    assert Counter(keys_of(f.run_all(tenant, 20))) == {"a": 2, "b": 2, None: 4}
    assert f.claim(tenant).reason is EmptyReason.KEY_LIMIT


def test_the_settings_of_a_key_replace_the_defaults_until_they_are_removed(tenant):
    f.change_queue(tenant, key_max_running=0)
    f.set_key(tenant, "a", max_running=3)
    f.submit_many(tenant, 5, fairness_key="a")
    f.submit(tenant, fairness_key="b")
    offers = f.run_all(tenant, 9)
    assert keys_of(offers) == ["a"] * 3
    f.set_key(tenant, "a")
    attempts.move([f.report_of(offer) for offer in offers])
    assert claim_keys(tenant) == []


@pytest.mark.parametrize("limit", [{"key_max_running": 1}, {"key_start_rate": (1, HOUR_MS)}], ids=str)
def test_removing_a_default_releases_the_held_keys(tenant, limit):
    f.change_queue(tenant, **limit)
    f.submit_many(tenant, 3, fairness_key="a")
    f.run_one(tenant)
    f.change_queue(tenant, **dict.fromkeys(limit))
    assert claim_keys(tenant, limit=5) == ["a", "a"]


def test_keys_that_a_new_default_holds_do_not_hide_the_keys_behind_them(tenant):
    f.submit_together(tenant, *({"fairness_key": f"held {number}"} for number in range(40)))
    f.set_key(tenant, "allowed", max_running=1)
    f.submit(tenant, fairness_key="allowed")
    f.change_queue(tenant, key_max_running=0)
    while not (outcome := f.claim(tenant)).offers:
        assert outcome.may_have_more
    assert keys_of(outcome.offers) == ["allowed"]


def test_a_paused_key_delays_no_other_key_and_runs_again_when_it_is_resumed(tenant):
    f.submit_many(tenant, 3, fairness_key="paused", priority=9)
    f.set_key(tenant, "paused", paused=True)
    f.submit(tenant, fairness_key="other")
    assert claim_keys(tenant, limit=5) == ["other"]
    f.set_key(tenant, "paused")
    assert claim_keys(tenant, limit=5) == ["paused"] * 3


def test_a_finish_passes_the_permit_to_the_next_task_in_the_same_transaction(tenant):
    f.set_key(tenant, "a", max_running=1)
    _, second, _ = f.submit_many(tenant, 3, fairness_key="a")
    _, outcome = run_cycle([f.report_of(f.run_one(tenant))], f.order(tenant, limit=3))
    assert [offer.task.task_id for offer in outcome.offers] == [second]
    assert outcome.offers[0].is_limited and not outcome.is_unlimited


@pytest.mark.parametrize(
    ("settings", "started"),
    [({"paused": True}, 0), ({"max_running": 1}, 1), ({"start_rate": (2, HOUR_MS)}, 2)],
    ids=str,
)
def test_a_new_limit_applies_to_reserved_tasks(tenant, settings, started):
    f.submit_many(tenant, 3, fairness_key="a")
    offers = f.claim(tenant, limit=3).offers
    f.set_key(tenant, "a", **settings)
    assert Counter(answers(f.start_all(tenant, offers))) == +Counter(
        {Answer.STARTED: started, Answer.LIMITED: 3 - started}
    )
    assert Counter(map(f.state, offers))[TaskState.READY] == 3 - started


def test_a_start_rate_refills_evenly_and_the_claim_says_when(tenant):
    f.set_key(tenant, "a", start_rate=(4, HOUR_MS))
    f.submit_many(tenant, 9, fairness_key="a")
    before = f.now()
    attempts.move([f.report_of(offer) for offer in f.run_all(tenant, 9)])
    assert before + 900 * f.SECOND <= f.claim(tenant).retry_at <= f.now() + 900 * f.SECOND
    pass_time(1800)
    assert len(f.run_all(tenant, 9)) == 2


@pytest.mark.parametrize("starts", [False, True], ids=["reserving", "starting"])
def test_a_claim_that_takes_the_whole_start_rate_says_when_to_try_again(tenant, starts):
    f.set_key(tenant, "a", start_rate=(2, HOUR_MS))
    f.submit_many(tenant, 3, fairness_key="a", retry=f.SAFE)
    before = f.now()
    outcome = f.claim(tenant, limit=9, starter=f.starter(tenant) if starts else None)
    assert before + 1800 * f.SECOND <= outcome.retry_at <= f.now() + 1800 * f.SECOND


def test_a_key_that_reaches_its_limit_in_several_priorities_hides_no_other_key(strict_tenant):
    f.set_key(strict_tenant, "a", max_running=1)
    f.submit_together(strict_tenant, *({"fairness_key": "a", "priority": priority} for priority in range(2, 9)))
    f.submit(strict_tenant, fairness_key="b", priority=1)
    f.submit(strict_tenant, priority=0)
    assert claim_keys(strict_tenant, limit=2) == ["a", "b"]


def test_a_reservation_counts_against_the_start_rate_until_it_is_released(tenant):
    f.set_key(tenant, "a", start_rate=(1, HOUR_MS))
    f.submit_many(tenant, 2, fairness_key="a")
    offer = f.claim_one(tenant)
    assert claim_keys(tenant) == []
    f.release(offer)
    assert claim_keys(tenant, limit=2) == ["a"]


def test_a_claim_that_starts_its_tasks_spends_the_start_rate(tenant):
    f.set_key(tenant, "a", start_rate=(2, HOUR_MS))
    f.submit_many(tenant, 4, fairness_key="a", retry=f.SAFE)
    offers = f.claim(tenant, limit=4, starter=f.starter(tenant)).offers
    assert answers(attempts.move([f.report_of(offer) for offer in offers])) == [Answer.COMMITTED] * 2
    assert claim_keys(tenant) == []


def test_a_key_cannot_refill_its_start_rate_by_going_idle_or_by_a_change_of_settings(tenant):
    f.change_queue(tenant, key_start_rate=(1, HOUR_MS))
    f.finish(f.running(tenant, fairness_key="a"))
    f.set_key(tenant, "a", start_rate=(5, 2 * HOUR_MS))
    f.set_key(tenant, "a")
    f.submit(tenant, fairness_key="a")
    assert claim_keys(tenant) == []


@pytest.mark.server_only("SQLite runs one transaction at a time")
@pytest.mark.parametrize("settings", [{"max_running": 3}, {"start_rate": (3, HOUR_MS)}], ids=str)
@pytest.mark.parametrize("starts", [False, True], ids=["reserving", "starting"])
def test_a_limit_is_exact_for_concurrent_claims(tenant, settings, starts):
    f.set_key(tenant, "a", **settings)
    f.submit_many(tenant, 20, fairness_key="a", retry=f.SAFE)
    options = {"limit": 2, "starter": f.starter(tenant) if starts else None}
    outcomes = together([lambda: f.claim(tenant, **options)] * 6)
    claimed = sum(len(outcome.offers) for outcome in outcomes) + len(f.claim(tenant, **options).offers)
    assert claimed == 3


@pytest.mark.server_only("SQLite runs one transaction at a time")
@pytest.mark.parametrize("settings", [{"max_running": 1}, {"start_rate": (1, HOUR_MS)}], ids=str)
def test_a_claim_that_read_a_key_before_its_last_permit_was_committed_gets_nothing(tenant, points, settings):
    f.set_key(tenant, "a", **settings)
    f.submit_many(tenant, 2, fairness_key="a")
    first, resume = points.pause("claim.before_commit", lambda: f.claim(tenant))
    second = beside(lambda: f.claim(tenant))
    await_lock_wait()
    resume()
    assert [len(claim.result().offers) for claim in (first, second)] == [1, 0]


@pytest.mark.server_only("SQLite runs one transaction at a time")
def test_a_submit_that_races_with_the_claim_of_a_keys_last_task_is_not_lost(tenant):
    f.submit(tenant, fairness_key="a")
    claimed = 0
    for _ in range(25):
        _, outcome = together([lambda: f.submit(tenant, fairness_key="a"), lambda: f.claim(tenant, limit=2)])
        claimed += len(outcome.offers)
    assert claimed + len(f.claim(tenant, limit=30).offers) == 26


@pytest.mark.server_only("SQLite runs one transaction at a time")
def test_a_keyed_finish_locks_its_queue_even_if_it_changes_no_counter(tenant):
    """Otherwise a concurrent submit could count the ended attempt and hold the key, and nothing would reopen it."""
    f.set_key(tenant, "a", max_running=1)
    retry = f.report_of(f.running(tenant, fairness_key="a", retry=f.SAFE), Report.FAILED)
    keyless = f.submit(tenant)
    with holding("orbit_queue", "queue_id = %s", [tenant.queue_id]):
        finish = beside(lambda: run_cycle([retry], f.order(tenant, limit=1)))
        await_lock_wait()
    _, outcome = finish.result()
    assert [offer.task.task_id for offer in outcome.offers] == [keyless]


class TestReopeningManyKeys:
    @pytest.fixture(autouse=True)
    def held_keys(self, tenant, monkeypatch):
        monkeypatch.setattr(key_settings, "REOPEN_BATCH", 2)
        f.change_queue(tenant, key_max_running=0)
        f.submit_together(tenant, *({"fairness_key": key} for key in "abcde"))

    @staticmethod
    def still_held():
        return len(f.rows_of("orbit_key_backlog", "opens_at > %s", [backlogs.OPEN]))

    def test_each_transaction_reopens_at_most_one_batch(self, tenant, monkeypatch):
        connection = connections["default"]
        held, commit = [self.still_held()], connection.commit

        def commit_and_count():
            held.append(self.still_held())
            commit()

        with monkeypatch.context() as patch:
            patch.setattr(connection, "commit", commit_and_count)
            f.change_queue(tenant, key_max_running=None)
        assert max(before - after for before, after in pairwise(held)) <= 2
        assert sorted(claim_keys(tenant, limit=10)) == list("abcde")

    def test_a_key_whose_rows_span_two_batches_is_reopened_whole(self, tenant):
        f.submit(tenant, fairness_key="b", handler="i")
        f.change_queue(tenant, key_max_running=None)
        assert sorted(claim_keys(tenant, limit=10, handlers=["h", "i"])) == list("abbcde")

    def test_maintenance_reopens_the_rest_if_the_database_fails_after_the_change(self, tenant, monkeypatch, caplog):
        def fail(run):
            raise OperationalError(2006, "server has gone away")

        monkeypatch.setattr(key_settings, "run_transaction", fail)
        f.change_queue(tenant, key_max_running=None)
        assert "maintenance will reopen the rest" in caplog.text
        KeyUpkeep().step()
        assert sorted(claim_keys(tenant, limit=10)) == list("abcde")
