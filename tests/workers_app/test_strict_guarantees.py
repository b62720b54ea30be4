"""The guarantees of a STRICT namespace one by one: which test shows each, and those that no other module is about. On
committed rows, with the functions that a node calls.
"""

import re
from collections.abc import Sequence
from typing import Any

import pytest
from django.conf import settings

from tasks_app.contract.rulings import Report
from tasks_app.domain.core.claims import yields
from tasks_app.domain.core.claims.claims import EmptyReason, Offer
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import Lane, TaskState
from tests.support.server import ROOT
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside, together
from tests.tasks_app.conftest import points
from tests.tasks_app.factories import Tenant
from workers_app.claiming.tier_shares import Allocation

__all__ = ["points"]  # the fixtures

SHOWN_BY = {
    "same queue: higher first, equals in order": ["test_any_line_is_taken_in_the_documented_order"],
    "out of range or no integer: ConfigError": ["test_a_priority_out_of_range_is_a_config_error_and_never_clamped"],
    "submit > task > queue > config": [
        "test_the_first_priority_given_counts",
        "test_each_layer_of_priority_decides_on_a_real_node",
    ],
    "a free slot takes the highest priority": [
        "test_g1_after_a_thousand_p0_the_next_free_slot_runs_the_p9",
        "test_g1_applies_across_queues",
    ],
    "what has not started gives way": [
        "test_g2_eight_unstarted_p0_give_exactly_one_place_to_a_p9",
        "test_fewest_lowest_newest",
    ],
    "what has started is never interrupted": ["test_g3_a_running_p0_is_never_touched"],
    "yields are no attempts; max_yields": [
        "test_a_task_that_yielded_max_yields_times_keeps_its_next_reservation_and_is_no_dead_letter"
    ],
    "weights": [
        "test_queues_of_one_tier_share_by_weight",
        "test_of_100_and_100_tasks_the_first_hundred_follow_the_weights",
    ],
    "retry keeps, child inherits, replay keeps": [
        "test_a_strict_retry_keeps_or_lowers_its_priority",
        "test_the_most_urgent_runs_first_across_queues_and_children_inherit",
        "test_priority_is_kept_in_a_strict_namespace_whose_default_is_another",
    ],
    "simultaneous claims are disjoint": ["test_simultaneous_strict_claims_over_two_queues_are_disjoint"],
    "status --by-priority": [
        "test_status_by_priority_is_a_line_per_queue_most_urgent_first",
        "test_a_day_with_the_command_line",
    ],
    "normal_reserved_slots": [
        "test_normal_reserved_slots_stay_idle_when_only_urgent_work_exists",
        "test_a_flood_of_urgent_work_leaves_the_reserved_slot_to_normal_work",
    ],
    "-9 to 9": ["test_a_priority_out_of_range_is_a_config_error_and_never_clamped"],
    "strict over all queues": [
        "test_g1_applies_across_queues",
        "test_the_highest_tier_is_served_first_across_all_queues",
    ],
    "weight inside a tier, at least one": [
        "test_weights_do_not_count_across_tiers",
        "test_one_claim_is_shared_by_weight",
        "test_queues_have_equal_weights_unless_they_are_given",
    ],
    "no aging": ["test_waiting_makes_nothing_more_urgent"],
    "retry keeps": ["test_a_strict_retry_keeps_or_lowers_its_priority"],
    "children inherit": ["test_a_child_inherits_its_parents_priority_unless_it_has_its_own"],
    "replay keeps, --priority overrides": ["test_a_day_with_the_command_line"],
    "budgets are first come first served": ["test_an_urgent_task_gets_no_start_budget_ahead_of_others"],
    "late tasks compete without a bonus": ["test_what_came_due_late_competes_without_a_bonus"],
    "constants": ["test_constants_are_plain_integers"],
    "defaults": ["test_the_defaults_are_the_documented_ones"],
    "yields are counted apart": ["test_a_yield_costs_no_attempt_no_start_and_nobodys_permit"],
    "no more is reserved than there are slots": ["test_hello_says_what_the_worker_can_do"],
    "a yield spends no budget and touches no key of others": [
        "test_a_yield_costs_no_attempt_no_start_and_nobodys_permit",
        "test_a_yielded_task_releases_its_own_permit",
    ],
    "check_cancelled": [
        "test_a_cancel_reaches_the_running_handler",
        "test_a_cancel_reaches_the_handler_and_is_reported",
    ],
    "start racing a yield: the row decides": [
        "test_a_start_that_comes_while_a_yield_commits_is_refused",
        "test_a_yield_that_comes_while_a_start_commits_takes_nothing",
    ],
}


def test_every_guarantee_has_a_test_that_exists() -> None:
    text = "\n".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    known = set(re.findall(r"^ *(?:async )?def (test_\w+)", text, re.MULTILINE))
    assert {line: [name for name in names if name not in known] for line, names in SHOWN_BY.items()} == {
        line: [] for line in SHOWN_BY
    }


# -- Words of these tests


def submit(tenant: Tenant, count: int, **fields: Any) -> None:
    f.submit_together(tenant, *[fields] * count)


def claim(tenant: Tenant, limit: int = 1, **more: Any) -> list[Offer]:
    allocation = Allocation({}, tenant.namespace_id)
    return list(f.claim(tenant, limit=limit, allocate=allocation, **more).offers)


def give_way(tenant: Tenant, offers: Sequence[Offer], **more: Any) -> list[str]:
    """A full session that holds these, unstarted as the node believes, makes room; what went."""
    held = [f.held(offer) for offer in offers]
    order = f.order(tenant, limit=len(held), **more)
    return [one.task_id for one in yields.yield_reservations(order, held, free_urgent_slots=None)]


# -- Claims


def test_simultaneous_strict_claims_over_two_queues_are_disjoint(strict_tenant: Tenant) -> None:
    queues = [strict_tenant.queue_id, strict_tenant.queue(weight=3)]
    f.submit_together(strict_tenant, *({"queue_id": queues[n % 2], "priority": n % 3} for n in range(40)))
    claimed = together([lambda: claim(strict_tenant, limit=3, queue_ids=queues)] * 12)
    ids = [offer.task.task_id for some in claimed for offer in some]  # type: ignore[union-attr]
    assert len(set(ids)) == len(ids) == 36


@pytest.mark.smoke
def test_a_flood_of_urgent_work_leaves_the_reserved_slot_to_normal_work(strict_tenant: Tenant) -> None:
    """A session of capacity 3 with one slot reserved, while there is always more urgent work than it can take."""
    submit(strict_tenant, 30, priority=9)
    normal = [f.submit(strict_tenant, priority=0) for _ in range(3)]
    running = [f.run_one(strict_tenant, urgent_limit=2), f.run_one(strict_tenant, urgent_limit=1)]
    for task_id in normal:
        offer = f.run_one(strict_tenant, urgent_limit=0)
        assert offer.task.task_id == task_id
        f.finish(offer)
    assert {f.state(offer.task.task_id) for offer in running} == {TaskState.RUNNING}


# -- Order and yields


def test_queues_have_equal_weights_unless_they_are_given(strict_tenant: Tenant) -> None:
    assert {f.queue_row(queue).weight for queue in (strict_tenant.queue_id, strict_tenant.queue())} == {1}


def test_waiting_makes_nothing_more_urgent(strict_tenant: Tenant) -> None:
    old = f.submit(strict_tenant, priority=0)
    f.due(old, seconds_ago=365 * 86_400)
    urgent = f.submit(strict_tenant, priority=1)
    assert [offer.task.task_id for offer in claim(strict_tenant, limit=2)] == [urgent, old]


def test_what_came_due_late_competes_without_a_bonus(strict_tenant: Tenant) -> None:
    late = f.submit(strict_tenant, priority=0, delay_ms=60_000)
    waiting, urgent = f.submit(strict_tenant, priority=0), f.submit(strict_tenant, priority=1)
    assert claim(strict_tenant, limit=0) == []
    f.due(late, seconds_ago=0)
    f.sweep()
    assert [offer.task.task_id for offer in claim(strict_tenant, limit=3)] == [urgent, waiting, late]


def test_the_defaults_are_the_documented_ones() -> None:
    orbit = settings.ORBIT
    assert (orbit.yield_min_delta, orbit.yield_delay_ms, orbit.max_yields) == (1, 100, 100)


def test_an_urgent_task_gets_no_start_budget_ahead_of_others(strict_tenant: Tenant) -> None:
    f.change_queue(strict_tenant, start_rate=(1, 3_600_000))
    f.submit(strict_tenant, priority=0)
    first = claim(strict_tenant)
    f.submit(strict_tenant, priority=9)
    assert give_way(strict_tenant, first) == [], "what is reserved has the only start: the urgent task could not use it"
    assert f.start(strict_tenant, first[0]).answer is Answer.STARTED
    assert f.claim(strict_tenant).reason is EmptyReason.START_RATE


def test_a_yield_costs_no_attempt_no_start_and_nobodys_permit(strict_tenant: Tenant) -> None:
    f.change_queue(strict_tenant, start_rate=(3, 3_600_000))
    f.submit(strict_tenant, resource_key="others", priority=9)
    keeper = f.run_one(strict_tenant)
    low = f.submit(strict_tenant, priority=0)
    held = claim(strict_tenant)
    urgent = f.submit(strict_tenant, priority=9)

    assert give_way(strict_tenant, held) == [low]
    task = f.row(low)
    assert (task.yields, task.attempts, task.losses, task.state, task.lane) == (1, 0, 0, TaskState.READY, Lane.YIELDED)
    assert f.key_row(strict_tenant, "others").held == 1
    assert f.events_of(low)[-1] == "YIELDED"
    # Three starts were allowed: the keeper's, the urgent task's and, after its yield, still the low one's.
    assert f.run_one(strict_tenant).task.task_id == urgent
    f.set_columns(low, visible_at=f.now())
    f.sweep()
    assert f.run_one(strict_tenant).task.task_id == low
    assert f.finish(keeper, Report.SUCCEEDED).state is TaskState.SUCCEEDED


@pytest.mark.parametrize("limit", [{"max_running": 1}, {"start_rate": (1, 3_600_000)}])
def test_no_more_yield_than_the_urgent_queue_may_run(strict_tenant: Tenant, limit: dict[str, Any]) -> None:
    submit(strict_tenant, 4, priority=0)
    held = claim(strict_tenant, limit=4)
    narrow = strict_tenant.queue(**limit)
    submit(strict_tenant, 3, priority=9, queue_id=narrow)
    assert len(give_way(strict_tenant, held, queue_ids=(strict_tenant.queue_id, narrow))) == 1


def test_no_more_yield_than_a_resource_key_lets_run(strict_tenant: Tenant) -> None:
    """The first waiter of each queue stands in line, and one of them can have the key."""
    submit(strict_tenant, 4, priority=0)
    held = claim(strict_tenant, limit=4)
    queues = (strict_tenant.queue_id, strict_tenant.queue(), strict_tenant.queue())
    for queue_id in queues:
        f.submit(strict_tenant, priority=9, queue_id=queue_id, resource_key="k")
    assert len(give_way(strict_tenant, held, queue_ids=queues)) == 1


def test_a_reservation_that_goes_back_leaves_its_place_in_its_queue(strict_tenant: Tenant) -> None:
    """The queue has room for one more; three urgent tasks find a place all the same, in one look."""
    f.change_queue(strict_tenant, max_running=4)
    submit(strict_tenant, 3, priority=0)
    held = claim(strict_tenant, limit=3)
    submit(strict_tenant, 3, priority=9)
    assert len(give_way(strict_tenant, held)) == 3


def test_a_yielded_task_releases_its_own_permit(strict_tenant: Tenant) -> None:
    first, second = (f.submit(strict_tenant, resource_key="k", priority=priority) for priority in (0, -1))
    held = claim(strict_tenant)
    urgent = f.submit(strict_tenant, priority=9)
    assert give_way(strict_tenant, held) == [first]
    assert f.key_row(strict_tenant).held == 0
    assert [offer.task.task_id for offer in claim(strict_tenant, limit=3)] == [urgent, second]


# -- Start and yield at one moment


def test_a_start_that_comes_while_a_yield_commits_is_refused(strict_tenant: Tenant, points: Any) -> None:
    low = f.submit(strict_tenant, priority=0)
    held = claim(strict_tenant)
    f.submit(strict_tenant, priority=9)
    starts = []
    # The start waits for the row that the yield has locked, and finds another state there.
    points.once("yield.before_commit", lambda: starts.append(beside(lambda: f.start(strict_tenant, held[0]))))

    assert give_way(strict_tenant, held) == [low]
    assert starts[0].result().answer is Answer.LEASE_LOST
    assert (f.state(low), f.row(low).attempts) == (TaskState.READY, 0)


def test_a_yield_that_comes_while_a_start_commits_takes_nothing(strict_tenant: Tenant, points: Any) -> None:
    low = f.submit(strict_tenant, priority=0)
    held = claim(strict_tenant)
    f.submit(strict_tenant, priority=9)
    looks = []
    points.once("start.before_commit", lambda: looks.append(beside(lambda: give_way(strict_tenant, held))))

    assert f.start(strict_tenant, held[0]).answer is Answer.STARTED
    assert looks[0].result() == []
    assert (f.state(low), f.row(low).yields, f.row(low).attempts) == (TaskState.RUNNING, 0, 1)
