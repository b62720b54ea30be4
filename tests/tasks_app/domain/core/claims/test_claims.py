"""Claims: the order of the line, the gates in their order, disjointness, exact permits."""

import random
from dataclasses import replace
from typing import Any

import pytest
from django.conf import settings

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.claims import claims, first_read, reservation
from tasks_app.domain.core.claims.values import Candidate, EmptyReason, Offer, in_order
from tasks_app.domain.upkeep import checks
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain.claims import GATES, close_queue_budget, close_queue_limit, race_after
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import SECOND, Tenant, make_tenant

pytestmark = pytest.mark.main_job

S = TaskState
SERVER = pytest.mark.server_only("row locks and lost answers are a server's")

# -- the order of an AGED namespace, row by row


@in_turn(
    ("a", "b", "first"),
    [
        ((0, 5), (9, 0), "B"),
        ((0, 271), (9, 0), "A"),
        ((0, 270), (9, 0), "A"),  # equal dispatch_at: the earlier available_at
        ((0, 269.999999), (9, 0), "B"),
        ((3, 10), (3, 5), "A"),
        ((3, 5), (3, 10), "B"),
        ((4, 7), (4, 7), "A"),  # equal in everything: the smaller id
        ((1, 0), (0, 29.999999), "A"),
        ((1, 0), (0, 30), "B"),
    ],
)
def test_two_ready_tasks_are_taken_in_the_order_of_the_table(tenant: Tenant, a: Any, b: Any, first: str):
    """A and B are (priority, due so many seconds ago)."""
    pair, now = f.submit_together(tenant, {"priority": a[0]}, {"priority": b[0]}), f.now()
    f.due(pair[0], seconds_ago=a[1], at=now)
    f.due(pair[1], seconds_ago=b[1], at=now)
    assert f.claim_ids(tenant, limit=2) == (pair if first == "A" else pair[::-1])


def test_what_is_not_due_is_no_candidate_however_urgent(tenant: Tenant):
    urgent = f.submit(tenant, priority=9, delay_ms=3_600_000)
    plain = f.submit(tenant)
    assert f.claim_ids(tenant, limit=2) == [plain]
    assert f.state(urgent) is S.SCHEDULED


@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_any_line_is_taken_in_the_documented_order(database: None, policy: str):
    """Recomputed by hand from the rows: nothing but stored columns decides."""
    tenant = make_tenant(policy=policy)
    choose = random.Random(7)
    low = 0 if policy == "AGED" else -9
    handlers = ("h", "i", "j")
    tasks = [{"priority": choose.randint(low, 9), "handler": choose.choice(handlers)} for _ in range(30)]
    for task_id in f.submit_together(tenant, *tasks):
        f.due(task_id, seconds_ago=choose.choice([0, 30, 60, 90, 300]))
    rows = f.rows_of("orbit_task")
    if policy == "AGED":
        by_hand = sorted(rows, key=lambda t: (t.available_at - t.priority * 30 * SECOND, t.available_at, t.task_id))
    else:
        by_hand = sorted(rows, key=lambda t: (-t.priority, t.available_at, t.task_id))
    taken = [task_id for _ in range(4) for task_id in f.claim_ids(tenant, limit=8, handlers=handlers)]
    assert taken == [task.task_id for task in by_hand]


def test_what_is_reserved_or_runs_is_never_taken_away_in_an_aged_namespace(tenant: Tenant, reserved: Offer):
    f.submit(tenant, priority=9)
    f.claim(tenant, limit=5)
    assert f.start(tenant, reserved).answer.name == "STARTED"
    assert f.state(reserved) is S.RUNNING


# -- what a reservation is


@pytest.mark.usefixtures("default_leases")
def test_a_claim_reserves_for_ten_seconds_under_a_new_token(tenant: Tenant):
    task_id = f.submit(tenant, payload='{"n": 1.10}', resource_key="k", priority=2)
    before = f.now()
    offer = f.claim_one(tenant)
    task = f.row(task_id)
    assert (task.state, task.session_id, task.fencing_token) == (S.RESERVED, tenant.session_id, 1)
    assert before + 10 * SECOND <= task.lease_until <= f.now() + 10 * SECOND
    assert settings.ORBIT.reservation_ms == 10_000
    assert (offer.task.attempt_id, offer.task.lease_until) == (task.attempt_id, task.lease_until)
    assert (offer.payload, offer.payload_version) == ('{"n": 1.10}', "1")
    assert (offer.resource_key, offer.task.priority) == ("k", 2)
    assert f.events_of(task_id) == ["ACCEPTED"], "being claimed has no event"


@in_turn("nothing", [{"limit": 0}, {"handlers": ()}, {"handlers": ("never submitted",)}])
def test_a_claim_that_asks_for_nothing_gets_nothing(tenant: Tenant, nothing: dict[str, Any]):
    f.submit(tenant)
    assert f.claim(tenant, **nothing).offers == ()


# -- who may have what


def test_only_announced_handlers_are_offered(tenant: Tenant):
    mine, foreign = f.submit(tenant, handler="mine"), f.submit(tenant, handler="foreign", priority=9)
    assert f.claim_ids(tenant, limit=5, handlers=("mine",)) == [mine]
    assert f.state(foreign) is S.READY


def test_tasks_with_a_resource_key_are_for_workers_that_support_keys(tenant: Tenant):
    keyed, plain = f.submit(tenant, resource_key="k"), f.submit(tenant)
    assert f.claim_ids(tenant, limit=5, resource_keys=False) == [plain]
    assert f.claim_ids(tenant, limit=5) == [keyed]


def test_a_claim_of_a_foreign_queue_brings_nothing(tenant: Tenant):
    other = make_tenant()
    task_id = f.submit(other)
    f.submit(tenant)
    ref = f.row(task_id).handler_ref
    order = f.order(tenant, queue_ids=[other.queue_id])
    order = replace(order, claimant=replace(order.claimant, handler_refs=(ref,)))
    assert claims.claim(order).offers == ()
    assert f.state(task_id) is S.READY


# -- the gates, in their order


@pytest.mark.parametrize(("close", "reason"), GATES, ids=lambda value: getattr(value, "__name__", None))
def test_a_closed_gate_claims_nothing_and_says_which_it_is(tenant: Tenant, close: Any, reason: EmptyReason):
    f.submit(tenant, resource_key="k")
    close(tenant)
    with f.nothing_changes():  # nothing is claimed only to be put back
        assert f.claim(tenant).reason is reason


@pytest.mark.parametrize("place", range(len(GATES) - 1), ids=lambda place: GATES[place][0].__name__)
def test_of_two_closed_gates_the_earlier_one_answers(tenant: Tenant, place: int):
    f.submit(tenant)
    for close, _ in reversed(GATES[place : place + 2]):
        close(tenant)
    assert f.claim(tenant).reason is GATES[place][1]


def test_an_open_gate_lets_pass_as_many_as_it_has_room_for(tenant: Tenant):
    f.submit_many(tenant, 5)
    f.set_quotas(tenant, max_running=4)
    f.change_queue(tenant, max_running=3)
    assert len(f.claim_ids(tenant, limit=5)) == 3
    assert f.claim(tenant).reason is EmptyReason.QUEUE_LIMIT


def test_the_limit_of_an_application_counts_what_runs_in_its_other_queues(tenant: Tenant):
    other = tenant.queue()
    f.set_quotas(tenant, max_running=1)
    f.submit(tenant, queue_id=other)
    f.submit(tenant)
    f.run_one(tenant, queue_ids=[other])
    assert f.claim(tenant).reason is EmptyReason.APPLICATION_LIMIT


def test_reserved_and_running_both_hold_permits_and_every_end_gives_them_back(tenant: Tenant):
    f.change_queue(tenant, max_running=1)
    f.submit_many(tenant, 3)
    offer = f.claim_one(tenant)
    assert f.claim(tenant).reason is EmptyReason.QUEUE_LIMIT
    f.start(tenant, offer)
    assert f.claim(tenant).reason is EmptyReason.QUEUE_LIMIT
    f.finish(offer)
    f.release(f.claim_one(tenant))
    f.lose(f.run_one(tenant))
    f.cancel(tenant, f.claim_one(tenant).task.task_id)
    assert f.queue_row(tenant.queue_id).running == 0


def test_no_more_is_claimed_than_could_start_now(tenant: Tenant):
    """What is reserved already will want a start too: nothing is claimed only to be put back."""
    f.change_queue(tenant, start_rate=(3, 3_600_000))
    f.submit_many(tenant, 6)
    assert len(f.claim_ids(tenant, limit=2)) == 2
    offers = list(f.claim(tenant, limit=5).offers)
    assert len(offers) == 1
    outcome = f.claim(tenant)
    assert (outcome.reason, outcome.retry_at) == (EmptyReason.START_RATE, None), "time alone frees nothing"
    f.release(offers[0])
    assert len(f.claim_ids(tenant, limit=5)) == 1


def test_the_budget_of_an_application_counts_the_reservations_of_all_its_queues(tenant: Tenant):
    other = tenant.queue()
    f.set_quotas(tenant, start_rate=(3, 3_600_000))
    for _ in range(4):
        f.submit(tenant)
        f.submit(tenant, queue_id=other)
    f.run_one(tenant)
    assert len(f.claim_ids(tenant, limit=1, queue_ids=[other])) == 1
    assert len(f.claim_ids(tenant, limit=4)) == 1
    assert f.claim(tenant, queue_ids=[other]).reason is EmptyReason.START_RATE


def test_an_empty_budget_reports_when_it_frees(tenant: Tenant):
    before = f.now()
    f.change_queue(tenant, start_rate=(2, 60_000))
    f.submit_many(tenant, 3)
    f.run_one(tenant), f.run_one(tenant)
    retry_at = f.claim(tenant).retry_at
    assert retry_at is not None
    assert before < retry_at <= f.now() + 30 * SECOND


def test_a_task_that_waits_for_a_budget_holds_no_permit_and_continues_when_it_refills(tenant: Tenant):
    """Hatchet PR 4804."""
    f.change_queue(tenant, start_rate=(1, 60_000))
    first = f.submit(tenant, resource_key="k", retry=f.SAFE_AT_ONCE)
    f.finish(f.run_one(tenant), Report.FAILED)
    assert f.claim(tenant).reason is EmptyReason.START_RATE
    assert (f.key_row(tenant).held, f.queue_row(tenant.queue_id).running) == (0, 0)
    f.execute("UPDATE orbit_queue SET start_level_at = start_level_at - 60000000")
    assert f.claim_ids(tenant) == [first]


@pytest.mark.parametrize("close", [f.pause, close_queue_limit, close_queue_budget])
def test_a_strict_claim_continues_with_the_queues_that_are_open(strict_tenant: Tenant, close: Any):
    other = strict_tenant.queue()
    f.submit(strict_tenant, priority=9)
    low = f.submit(strict_tenant, queue_id=other)
    close(strict_tenant)
    assert f.claim_ids(strict_tenant, limit=5, queue_ids=[strict_tenant.queue_id, other]) == [low]


# -- deadlines


def test_many_expired_tasks_at_the_head_do_not_hide_the_one_behind_them(tenant: Tenant):
    f.submit_many(tenant, 40)
    f.execute("UPDATE orbit_task SET deadline_at = %s", [f.now()])
    good = f.submit(tenant)
    assert f.claim_ids(tenant, limit=1) == [good]


# -- STRICT: slots for normal work


def test_urgent_tasks_take_no_more_than_their_slots_and_normal_ones_are_found_behind_them(strict_tenant: Tenant):
    urgent = f.submit_many(strict_tenant, 6, priority=5)
    normal = [f.submit(strict_tenant, priority=priority) for priority in (0, -3)]
    assert f.claim_ids(strict_tenant, limit=4, urgent_limit=2) == [*urgent[:2], *normal]
    assert f.claim_ids(strict_tenant, limit=4, urgent_limit=0) == []
    assert f.claim_ids(strict_tenant, limit=4) == urgent[2:]


# -- several claimers at once


@SERVER
def test_a_claim_passes_over_what_another_one_is_taking(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    """SKIP LOCKED: the second claimer neither waits nor comes back empty while the first holds its rows."""
    ids = f.submit_many(tenant, 6)
    second = race_after(monkeypatch, reservation, "lock_tasks", lambda: f.claim_ids(tenant, limit=2))
    assert (f.claim_ids(tenant, limit=2), second) == (ids[:2], [ids[2:4]])


@pytest.mark.parametrize("limit", [1, 3])
def test_simultaneous_claimers_get_disjoint_tasks_and_none_goes_empty(tenant: Tenant, limit: int):
    f.submit_many(tenant, 16 * limit + 4)
    claimed = together([lambda: f.claim_ids(tenant, limit=limit)] * 16)
    ids = [task_id for some in claimed for task_id in some]
    assert [len(some) for some in claimed] == [limit] * 16
    assert len(set(ids)) == len(ids)


def test_simultaneous_claimers_never_pass_a_limit(tenant: Tenant):
    f.change_queue(tenant, max_running=7)
    f.submit_many(tenant, 30)
    claimed = together([lambda: f.claim_ids(tenant, limit=3)] * 10)
    assert sum(len(some) for some in claimed) <= 7
    while f.claim_ids(tenant):
        pass
    assert f.queue_row(tenant.queue_id).running == 7


@SERVER
def test_a_permit_that_another_node_took_since_the_read_is_not_taken_twice(tenant: Tenant, monkeypatch):
    """Both have seen one free permit; the guarded counter lets one of them have it, the other looks again."""
    f.change_queue(tenant, max_running=1)
    first, second = f.submit_many(tenant, 2)
    other = race_after(monkeypatch, first_read, "read_with_capacity", lambda: f.claim_ids(tenant))
    assert (f.claim(tenant).reason, other) == (EmptyReason.QUEUE_LIMIT, [[first]])
    assert (f.state(first), f.state(second)) == (S.RESERVED, S.READY)


# -- lost answers of COMMIT


@SERVER
@pytest.mark.parametrize("when", When)
@pytest.mark.parametrize("resource_key", [None, "k"], ids=["plain", "keyed"])
def test_a_claim_whose_answer_was_lost_offers_what_it_reserved_and_nothing_else(
    tenant: Tenant, proxy: DatabaseProxy, when: When, resource_key: str | None
):
    task_id = f.submit(tenant, resource_key=resource_key)
    proxy.lose(Loss(when))
    outcome = f.claim(tenant)
    if when is When.AFTER:
        assert [offer.task.task_id for offer in outcome.offers] == [task_id]
        assert f.start(tenant, outcome.offers[0]).answer.name == "STARTED"
    else:
        assert (outcome.offers, outcome.reason) == ((), EmptyReason.NO_WORK)
        assert f.state(task_id) is S.READY
        assert f.claim_ids(tenant) == [task_id]


# -- claims that start at once


def test_a_claim_starts_what_is_safe_to_repeat_and_reserves_the_rest(tenant: Tenant):
    f.submit(tenant, retry=f.SAFE), f.submit(tenant, retry=f.NEVER)
    offers = f.claim(tenant, limit=2, starter=f.starter(tenant)).offers
    assert [offer.task.state for offer in offers] == [TaskState.RUNNING, TaskState.RESERVED]
    assert f.finish(offers[0]).answer is Answer.COMMITTED
    assert [finding for name in checks.names() for finding in checks.run_check(name)] == []


@SERVER
def test_a_start_is_dated_when_its_task_was_locked_and_not_when_the_queue_was_read(tenant: Tenant):
    """Else an attempt could begin before the one ahead of it had ended, or after its deadline."""
    looked_at: list[int] = []

    def allocate(*line: Any) -> list[Candidate]:
        looked_at.append(f.now())
        return in_order(*line)

    f.submit(tenant, retry=f.SAFE)
    offer = f.claim_one(tenant, starter=f.starter(tenant), allocate=allocate)
    assert offer.task.started_at is not None and offer.task.started_at >= looked_at[0]


def test_a_claim_starts_nothing_for_a_credential_that_was_revoked(tenant: Tenant):
    f.submit(tenant, retry=f.SAFE)
    f.revoke(tenant)
    offer = f.claim_one(tenant, starter=f.starter(tenant))
    assert offer.task.state is TaskState.RESERVED
    assert f.start(tenant, offer).answer is Answer.LEASE_LOST


@pytest.mark.parametrize("reason", ["scope", "budget", "steps"])
def test_a_claim_only_reserves_what_a_start_has_to_check_or_deliver(tenant: Tenant, reason: str):
    task_id = f.submit(tenant, retry=f.SAFE)
    credential = f.make_credential(tenant, queue_ids=[tenant.queue() if reason == "scope" else tenant.queue_id])
    if reason == "budget":
        f.change_queue(tenant, start_rate=(5, 60_000))
    elif reason == "steps":
        f.signal(tenant, task_id, "approved")
    offer = f.claim_one(tenant, starter=f.starter(tenant, credential_id=credential.credential_id))
    assert offer.task.state is S.RESERVED


def test_a_start_that_was_never_sent_goes_back_without_an_attempt(tenant: Tenant):
    f.submit(tenant, retry=f.SAFE)
    offer = f.claim_one(tenant, starter=f.starter(tenant))
    assert f.release(offer, unsent=True)[0].answer is Answer.RELEASED
    assert (f.row(offer).attempts, f.finish(offer).answer) == (0, Answer.LOST)
    assert f.claim_one(tenant).task.fencing_token == offer.task.fencing_token + 1


def test_a_cancel_is_not_lost_with_a_start_that_was_never_sent(tenant: Tenant):
    running = f.running(tenant, retry=f.SAFE)
    f.cancel(tenant, running)
    f.release(running, unsent=True)
    assert f.state(running) is TaskState.CANCELED
