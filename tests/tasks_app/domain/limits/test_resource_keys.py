"""Resource keys: limits, the order inside a key, and no waiter that is ever forgotten."""

import json
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from django.db import OperationalError
from django.db.models import Count

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.claims import claims, reservation
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.limits.resource_keys import NoPermit
from tasks_app.domain.tenants.applications import set_namespace_limits
from tasks_app.domain.upkeep import rechecks
from tasks_app.errors import InvalidArgument, NotFound
from tasks_app.models import Task
from tasks_app.runtime import hints
from tasks_app.states import HOLDS_RESOURCE_KEY, Lane, TaskState
from tests.support.domain.claims import race_after
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding, together
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant, make_tenant

S = TaskState
SERVER = pytest.mark.server_only("SQLite admits one writer: nobody can come in between")


def waiting(tenant: Tenant, count: int, **fields: Any) -> list[str]:
    return f.submit_many(tenant, count, resource_key="k", **fields)


def lane(task_id: str) -> Lane:
    return Lane(f.row(task_id).lane)


# -- one permit


def refuse_start(tenant: Tenant, offer: Offer) -> None:
    f.change_queue(tenant, max_running=0)
    f.start(tenant, offer)
    f.change_queue(tenant, max_running=None)


# Every way to give a permit back: how it was taken, how it is given back, whether the giver is first in line again.
GIVE_BACKS: dict[str, tuple[Callable[[Tenant], Offer], Callable[[Tenant, Offer], Any], bool]] = {
    "succeeded": (f.run_one, lambda t, o: f.finish(o), False),
    "failed": (f.run_one, lambda t, o: f.finish(o, Report.FAILED, retryable=False), False),
    "backs off": (f.run_one, lambda t, o: f.finish(o, Report.FAILED, retry_after_ms=3_600_000), False),
    "retries at once": (f.run_one, lambda t, o: f.finish(o, Report.FAILED, retry_after_ms=0), False),
    "lost": (f.run_one, lambda t, o: f.lose(o), False),
    "canceled while running": (f.run_one, lambda t, o: (f.cancel(t, o), f.finish(o, Report.CANCELED)), False),
    "released": (f.claim_one, lambda t, o: f.release(o), True),
    "reservation ran out": (f.claim_one, lambda t, o: f.lose(o), True),
    "start refused": (f.claim_one, refuse_start, True),
    "canceled while reserved": (f.claim_one, f.cancel, False),
    "expired while reserved": (f.claim_one, lambda t, o: f.expire(o), False),
}


@pytest.mark.parametrize("way", GIVE_BACKS)
def test_every_way_to_give_a_permit_back_opens_the_first_waiter(tenant: Tenant, way: str):
    giver, waiter = waiting(tenant, 2, retry=f.SAFE)
    take, give_back, stays_first = GIVE_BACKS[way]
    give_back(tenant, take(tenant))
    assert f.key_row(tenant).held == 0
    assert f.claim_ids(tenant, limit=5) == [giver if stays_first else waiter]
    assert f.key_row(tenant).held == 1


@pytest.mark.parametrize(
    "leave",
    [f.cancel, lambda tenant, task: f.expire(task), lambda tenant, task: (f.pass_deadline(task), f.claim(tenant))],
    ids=["canceled", "expired by a sweep", "expired by a claim"],
)
def test_when_the_open_waiter_leaves_the_next_one_opens(tenant: Tenant, leave: Any):
    first, second = waiting(tenant, 2)
    assert (lane(first), lane(second)) == (Lane.KEYED, Lane.HELD)
    leave(tenant, first)
    assert lane(second) in (Lane.KEYED, Lane.OPEN)
    assert second in {*f.claim_ids(tenant), *(row.task_id for row in f.rows_of("orbit_task", "state = 'RESERVED'"))}


# -- the order inside a key


def test_the_freed_permit_goes_to_the_task_that_the_order_puts_first(database: None):
    """Solid Queue 237: 40 bulk tasks wait for four permits, then one urgent task comes."""
    tenant = make_tenant(resource_limit=4)
    waiting(tenant, 40)
    running = f.run_all(tenant, 4)
    (urgent,) = waiting(tenant, 1, priority=9)
    assert f.claim_ids(tenant, limit=32) == []
    f.finish(running[0])
    assert f.claim_ids(tenant, limit=32) == [urgent]


def test_a_better_waiter_takes_the_place_of_the_open_one(tenant: Tenant):
    (plain,) = waiting(tenant, 1)
    (urgent,) = waiting(tenant, 1, priority=9)
    assert (lane(plain), lane(urgent)) == (Lane.HELD, Lane.KEYED)
    assert f.claim_ids(tenant, limit=5) == [urgent]


@pytest.mark.smoke
def test_waiters_are_taken_one_after_the_other_in_order(strict_tenant: Tenant):
    tasks = {priority: waiting(strict_tenant, 1, priority=priority)[0] for priority in (0, 5, -9, 9, 1)}
    taken = []
    while offers := f.claim(strict_tenant, limit=5).offers:
        (offer,) = offers
        f.start(strict_tenant, offer)
        f.finish(offer)
        taken.append(offer.task.task_id)
    assert taken == [tasks[priority] for priority in (9, 5, 1, 0, -9)]


# -- more permits, several lines


@pytest.mark.parametrize("limit", [1, 2, 3, 7])
def test_no_more_tasks_hold_a_key_than_the_namespace_allows(database: None, limit: int):
    tenant = make_tenant(resource_limit=limit)
    ids = waiting(tenant, 6)
    assert f.claim_ids(tenant, limit=10) == ids[:limit]
    assert f.key_row(tenant).held == min(limit, 6)


def test_queues_and_handlers_share_the_permits_of_a_key(database: None):
    tenant = make_tenant(resource_limit=2)
    other = tenant.queue()
    lines = [
        f.submit(tenant, resource_key="k", queue_id=queue_id, handler=handler)
        for queue_id in (tenant.queue_id, other)
        for handler in ("a", "b")
    ]
    assert {lane(task_id) for task_id in lines} == {Lane.KEYED}, "the first of every line is open to claims"
    taken = f.claim_ids(tenant, limit=4, handlers=("a", "b"))
    assert taken == lines[:2]
    assert f.claim_ids(tenant, limit=4, queue_ids=[other], handlers=("a", "b")) == []
    assert {lane(task_id) for task_id in lines[2:]} == {Lane.HELD}


def test_a_freed_permit_goes_to_one_of_the_waiting_lines(tenant: Tenant):
    other = tenant.queue()
    holder = f.submit(tenant, resource_key="k")
    here = f.submit(tenant, resource_key="k", handler="b")
    there = f.submit(tenant, resource_key="k", queue_id=other)
    offer = f.run_one(tenant)
    assert offer.task.task_id == holder
    f.finish(offer)
    assert f.claim_ids(tenant, queue_ids=[other]) == [there]
    assert f.claim_ids(tenant, handlers=("h", "b")) == []
    assert lane(here) == Lane.HELD


def test_one_claim_serves_several_keys(tenant: Tenant):
    ids = [f.submit(tenant, resource_key=f"k{number}") for number in range(4)]
    again = [f.submit(tenant, resource_key=f"k{number}") for number in range(4)]
    assert f.claim_ids(tenant, limit=8) == ids
    assert {lane(task_id) for task_id in again} == {Lane.HELD}


def test_a_scheduled_task_holds_and_opens_nothing_until_it_is_due(tenant: Tenant):
    (later,) = waiting(tenant, 1, delay_ms=60_000, priority=9)
    (plain,) = waiting(tenant, 1)
    assert (lane(later), lane(plain)) == (Lane.OPEN, Lane.KEYED)
    f.come_due(later)
    assert (lane(later), lane(plain)) == (Lane.KEYED, Lane.HELD)


def test_too_few_permits_refuse_the_transaction(tenant: Tenant):
    waiting(tenant, 1)
    changes = resource_keys.Changes()
    changes.note(f.key_row(tenant).resource_ref, held=2, group=None)
    with f.refused(NoPermit):
        run_transaction(changes.update_permits)


# -- nobody is forgotten


@SERVER
def test_a_waiter_that_commits_just_after_a_releaser_looked_is_not_forgotten(tenant: Tenant, points: Points):
    """The finish has looked at the waiters and not committed; the submit comes, waits for the key's row, and looks."""
    waiting(tenant, 1)
    offer = f.run_one(tenant)
    late: list[Any] = []

    def submit_beside() -> None:
        late.append(beside(lambda: waiting(tenant, 1)))
        await_lock_wait()

    points.once("finish.before_commit", submit_beside)
    f.finish(offer)
    (task_id,) = late[0].result()
    assert lane(task_id) == Lane.KEYED
    assert f.claim_ids(tenant) == [task_id]


@SERVER
def test_a_releaser_that_comes_while_a_waiter_is_being_written_waits_for_it(tenant: Tenant, points: Points):
    waiting(tenant, 1)
    offer = f.run_one(tenant)
    done: list[Any] = []

    def finish_beside() -> None:
        done.append(beside(lambda: f.finish(offer)))
        await_lock_wait()

    points.once("accept.before_commit", finish_beside)
    (task_id,) = waiting(tenant, 1)
    done[0].result()
    assert lane(task_id) == Lane.KEYED


@SERVER
def test_a_waiter_that_somebody_holds_is_passed_over_and_looked_at_again(tenant: Tenant):
    first, second = waiting(tenant, 2)
    offer = f.run_one(tenant)
    assert offer.task.task_id == first

    with holding("orbit_task", "task_id = %s", [second]):
        f.finish(offer)
    assert (lane(second), f.key_row(tenant).recheck_at is not None) == (Lane.HELD, True)
    assert rechecks.recheck_resource_keys() == 1
    assert (lane(second), f.key_row(tenant).recheck_at) == (Lane.KEYED, None)


@SERVER
def test_a_claim_that_meets_a_key_which_became_busy_puts_the_task_out_of_sight(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    """Two queues have an open waiter each for one permit; both claims have locked theirs, one gets the permit."""
    other = tenant.queue()
    (here,) = waiting(tenant, 1)
    (there,) = waiting(tenant, 1, queue_id=other)
    raced = race_after(monkeypatch, reservation, "lock_tasks", lambda: f.claim_one(tenant, queue_ids=[other]))
    assert f.claim_ids(tenant) == []
    (offer,) = raced
    assert (offer.task.task_id, lane(here), f.state(here)) == (there, Lane.HELD, S.READY)
    f.start(tenant, offer)
    f.finish(offer)
    assert f.claim_ids(tenant) == [here]


@SERVER
def test_a_claim_waits_for_no_key_out_of_their_order(tenant: Tenant):
    """Its second look needs a smaller key than it has locked; who holds that one would wait for it in turn."""
    small = f.submit(tenant, resource_key="small")
    (offer,) = f.claim(tenant).offers
    large = f.submit(tenant, resource_key="large", expires_in_ms=60_000)
    also_large = f.submit(tenant, resource_key="large")
    f.release(offer)
    # First in line is a task of the large key that has expired: the claim locks that key and looks again.
    f.due(large, seconds_ago=20)
    f.due(also_large, seconds_ago=5)
    f.due(small, seconds_ago=10)
    f.pass_deadline(large)
    small_ref = f.key_row(tenant, "small").resource_ref
    assert small_ref < f.key_row(tenant, "large").resource_ref
    with holding("orbit_resource_key", "resource_ref = %s", [small_ref]):
        assert f.claim_ids(tenant) == []
    assert f.state(large) is S.EXPIRED
    assert f.claim_ids(tenant, limit=5) == [small, also_large]


@pytest.mark.parametrize("held", [True, False])
def test_waiters_are_let_in_when_the_limit_is_raised_without_a_release_and_without_maintenance(
    held: bool, tenant: Tenant, told: list[hints.Hint]
):
    ids = waiting(tenant, 4)
    other = f.submit(tenant, resource_key="another")
    queued = f.submit(tenant, resource_key="k", queue_id=tenant.queue())
    if held:
        f.run_one(tenant)
    told.clear()
    set_namespace_limits(tenant.namespace_id, {"resource_limit": 3}, actor=SYSTEM)
    opened = [lane(task_id) for task_id in ids[held:]]
    free = 2 if held else 3
    assert opened == [Lane.KEYED] * free + [Lane.HELD] * (len(opened) - free)
    assert (lane(queued), lane(other)) == (Lane.KEYED, Lane.KEYED)
    assert f.claim_ids(tenant, limit=9) == [*ids[held : held + free], other]
    assert {hint.kind for hint in told} >= {hints.HintKind.PERMIT_FREED}
    assert f.key_row(tenant).recheck_at is None
    (entry,) = f.rows_of("orbit_audit_entry", "action = 'namespace.set'")
    assert json.loads(entry.data) == {"before": {"resource_limit": 1}, "after": {"resource_limit": 3}}


def test_a_raise_that_is_cut_short_after_its_commit_is_finished_by_maintenance(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    ids = waiting(tenant, 3)

    def cut_short(tx: Tx, resource_ref: int) -> None:
        raise OperationalError("the process was killed")

    with monkeypatch.context() as patch:
        patch.setattr(resource_keys, "recheck", cut_short)
        with pytest.raises(OperationalError):
            set_namespace_limits(tenant.namespace_id, {"resource_limit": 2}, actor=SYSTEM)
    assert [lane(task_id) for task_id in ids] == [Lane.KEYED, Lane.HELD, Lane.HELD]
    assert (rechecks.recheck_resource_keys(), rechecks.recheck_resource_keys()) == (1, 0)
    assert [lane(task_id) for task_id in ids] == [Lane.KEYED, Lane.KEYED, Lane.HELD]


def test_a_lowered_limit_closes_waiters_and_one_set_again_changes_nothing(database: None):
    tenant = make_tenant(resource_limit=3)
    ids = waiting(tenant, 3)
    set_namespace_limits(tenant.namespace_id, {"resource_limit": 1}, actor=SYSTEM)
    assert [lane(task_id) for task_id in ids] == [Lane.KEYED, Lane.HELD, Lane.HELD]
    before = f.snapshot()
    set_namespace_limits(tenant.namespace_id, {"resource_limit": 1}, actor=SYSTEM)
    assert f.snapshot() == before


@in_turn(
    "limits",
    [{}, *({"resource_limit": limit} for limit in (0, None, 10_001)), {"weekly_limit": -1}, {"name": 1}],
)
def test_limits_that_break_a_rule_are_refused(limits: dict[str, Any], tenant: Tenant):
    with pytest.raises(InvalidArgument):
        set_namespace_limits(tenant.namespace_id, limits, actor=SYSTEM)
    with pytest.raises(NotFound):
        set_namespace_limits("f" * 32, {"resource_limit": 2}, actor=SYSTEM)


def test_a_raise_alongside_acceptances_and_finishes_forgets_no_waiter(database: None):
    """Acceptances that read the old limit, and releases, come in between: every task is claimable in the end."""
    tenant = make_tenant(resource_limit=1)
    waiting(tenant, 3)
    acts: list[Callable[[], Any]] = [lambda: waiting(tenant, 3) for _ in range(3)]
    acts += [lambda: f.finish(f.run_one(tenant))]
    acts += [lambda: set_namespace_limits(tenant.namespace_id, {"resource_limit": 20}, actor=SYSTEM)]
    assert not [answer for answer in together(acts) if isinstance(answer, BaseException)]
    rechecks.recheck_resource_keys()
    assert len(f.claim_ids(tenant, limit=20)) == 11


def test_a_limit_that_was_lowered_takes_nothing_away_and_lets_nobody_in(database: None):
    tenant = make_tenant(resource_limit=2)
    waiting(tenant, 3)
    offers = f.run_all(tenant, 2)
    f.execute("UPDATE orbit_namespace SET resource_limit = 1")
    assert f.claim_ids(tenant) == []
    f.finish(offers[0])
    assert f.claim_ids(tenant) == [], "one still holds the only permit"
    f.finish(offers[1])
    assert len(f.claim_ids(tenant)) == 1


# -- many at once


def test_permits_never_pass_their_limit_and_every_task_is_done(database: None):
    """Four workers claim, release and finish at once, while another thread counts the holders."""
    tenant = make_tenant(resource_limit=2)
    other = tenant.queue()
    queues = (tenant.queue_id, other)
    f.submit_together(tenant, *({"resource_key": f"k{n % 3}", "queue_id": queues[n % 2]} for n in range(36)))
    order = f.order(tenant, limit=3)
    orders = [order, replace(order, queue_ids=(other,))]
    over: list[Any] = []
    stop = threading.Event()

    def watch() -> None:
        holders = Task.objects.filter(state__in=HOLDS_RESOURCE_KEY).values("resource").annotate(count=Count("*"))
        while not stop.wait(0.002):
            over.extend(holders.filter(count__gt=2))

    def work(number: int) -> int:
        done = 0
        for step in range(60):
            offers = claims.claim(orders[(number + step) % 2]).offers
            for place, offer in enumerate(offers):
                if (number + step + place) % 7 == 0:
                    f.release(offer)
                else:
                    f.start(tenant, offer)
                    f.finish(offer)
                    done += 1
            rechecks.recheck_resource_keys()
            if not offers and f.queue_row(tenant.queue_id).unfinished + f.queue_row(other).unfinished == 0:
                break
        return done

    watcher = beside(watch)
    done = together([lambda n=n: work(n) for n in range(4)])
    stop.set()
    watcher.result()
    assert over == []
    assert sum(done) == 36
