"""What snoozes and their holds do to claims, starts and the operators' actions."""

import pytest

from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.queries import due_work
from tasks_app.domain.queries.wait_reasons import Reason, explain
from tasks_app.domain.recovery import kept_tasks
from tasks_app.domain.recovery.period import LostPeriod
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep
from tasks_app.models import FairnessKey
from tasks_app.rules.attempt_items import Answer, Hold, Snooze, StartItem
from tests.support.domain.consistency import assert_sound
from tests.support.domain.retention import in_days, prune, receipts_may_outlive_tasks  # noqa: F401
from tests.support.domain.snoozes import HOUR_MS, snooze
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine
each_hold = pytest.mark.parametrize("hold", Hold)
REASONS = {Hold.QUEUE: Reason.QUEUE_HELD, Hold.FAIRNESS_KEY: Reason.KEY_HELD}


def running(tenant):
    return f.running(tenant, fairness_key="a")


@each_hold
def test_the_later_hold_wins_and_ends_by_itself(tenant, hold, in_days):  # noqa: F811
    offers = [running(tenant) for _ in range(3)]
    behind = f.submit(tenant, fairness_key="a")
    for offer, hours in zip(offers, (1, 6, 2), strict=True):
        snooze(offer, hold, hours * HOUR_MS)
    assert snooze(offers[1], hold, 6 * HOUR_MS).answer is Answer.ALREADY

    in_days(0.2, KeyUpkeep().step)
    outcome, until = f.claim(tenant), f.row(offers[1]).available_at
    assert (outcome.offers, outcome.retry_at) == ((), until)
    assert (explain(behind).reason, explain(behind).detail["next_at"]) == (REASONS[hold], until)
    in_days(0.3)
    assert f.id_of(f.run_one(tenant)) == behind
    KeyUpkeep().step()
    assert not FairnessKey.objects.exists()


@each_hold
def test_a_hold_stops_starts_and_claims_from_its_own_transaction_on(tenant, hold):
    offer = running(tenant)
    together, later = (f.reserved(tenant, fairness_key="a") for _ in range(2))
    other = f.submit(tenant, fairness_key="b")
    finish = f.report_of(offer, f.Report.WAITING, snooze=Snooze(HOUR_MS, hold))

    (_, start), claimed = run_cycle([finish, StartItem(f.held(together), f.starter(tenant))], f.order(tenant))

    assert start.answer is f.start(tenant, later).answer is Answer.LIMITED
    assert list(map(f.id_of, claimed.offers)) == ([] if hold is Hold.QUEUE else [other])
    assert_sound()


@each_hold
def test_run_now_and_resuming_leave_the_hold_until_it_is_lifted(tenant, caller, hold):
    snooze(offer := running(tenant), hold)
    queue = f"/v1/queues/{tenant.queue_id}"
    assert caller.post("/v1/tasks:run-now").expect(200).data["made_due"] == 1
    f.sweep()
    for paused, action in [(True, "pause"), (False, "resume")]:
        f.set_key(tenant, "a", paused=paused)
        caller.post(f"{queue}:{action}").expect(200)
    KeyUpkeep().step()
    assert not f.claim_ids(tenant)
    due = due_work.find(tenant.principal, "w", [tenant.queue_id], [("h", "1")], resource_keys=True)
    assert due is due_work.Due.NOTHING

    assert caller.post(f"{queue}:lift-hold", {"key": ""}).expect(400).fields == ["key"]
    caller.post(f"{queue}:lift-hold", {} if hold is Hold.QUEUE else {"key": "a"}).expect(200)
    assert f.claim_ids(tenant) == [f.id_of(offer)]


def test_a_hold_lasts_at_most_a_day_and_keeps_the_settings_of_its_key(tenant, in_days):  # noqa: F811
    f.set_key(tenant, "a", weight=3, start_rate=(5, 1000))
    snooze(running(tenant), Hold.FAIRNESS_KEY, 48 * HOUR_MS)
    behind = f.submit(tenant, fairness_key="a")
    in_days(1.1, KeyUpkeep().step)
    f.sweep()
    assert f.claim_ids(tenant) == [behind]
    assert FairnessKey.objects.get().weight == 3


def test_a_task_without_a_key_holds_no_other(tenant):
    snooze(f.running(tenant), Hold.FAIRNESS_KEY)
    assert [f.submit(tenant)] == f.claim_ids(tenant)


@pytest.mark.parametrize("is_running", [True, False])
def test_a_canceled_task_leaves_its_hold_and_its_replay_waits_for_it(tenant, caller, is_running):
    offer = running(tenant)
    if is_running:
        f.cancel(tenant, offer)
    snooze(offer, Hold.QUEUE)
    f.cancel(tenant, offer)

    replay = caller.post(f"/v1/tasks/{f.id_of(offer)}:replay", {}, key="again").expect(201).data["task"]

    assert (f.state(offer), replay["max_attempts"]) == ("CANCELED", 1)
    assert explain(replay["task_id"]).reason is Reason.QUEUE_HELD


@pytest.mark.usefixtures("receipts_may_outlive_tasks")
def test_a_snoozed_task_expires_and_is_pruned(tenant, in_days):  # noqa: F811
    snooze(offer := running(tenant), Hold.QUEUE)
    f.expire(offer)
    assert f.state(offer) == "EXPIRED"
    in_days(400, prune)
    assert not f.rows_of("orbit_wait") and f.queue_row(tenant.queue_id).held_until


def test_a_restore_keeps_a_snooze_that_cannot_have_ended(tenant):
    early, late = running(tenant), running(tenant)
    snooze(early, after_ms=1000)
    snooze(late, Hold.QUEUE)

    kept_tasks.recover(LostPeriod(ended_at=f.now() + 60 * f.SECOND, token=f.now()), dry_run=False)

    assert (f.state(early), explain(f.id_of(late)).reason) == ("UNKNOWN", Reason.SNOOZED)
    assert explain(f.submit(tenant)).reason is Reason.QUEUE_HELD
