"""Counters with limits and start budgets: the SQL decides exactly what the pure bucket says."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tasks_app import limits
from tasks_app.contract.start_budgets import StartBudget
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.limits.quotas import RunningLimit, counter_statements, spend_statement
from tasks_app.domain.upkeep import checks
from tasks_app.domain.upkeep.rechecks import recheck_resource_keys
from tasks_app.errors import ApplicationFull, QueueFull
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

NOW = 1_800_000_000_000_000


# -- the bucket, pure


def bucket(*, starts: int = 2, per_ms: int = 60_000, level: int | None = None) -> StartBudget:
    return StartBudget.of(starts, per_ms, starts * per_ms * 1000 if level is None else level, NOW)


@pytest.mark.parametrize(("starts", "per_ms"), [(None, None), (None, 1), (1, None)])
def test_without_a_rate_there_is_no_budget(starts: int | None, per_ms: int | None):
    assert StartBudget.of(starts, per_ms, 0, 0) is None


def test_a_full_bucket_holds_its_starts_and_no_more_however_long_it_rests():
    assert bucket().left(NOW) == bucket().left(NOW + 10**15) == 2


def test_an_empty_bucket_refills_evenly():
    empty = bucket(level=0)  # 2 per minute: one each 30 s
    assert [empty.left(NOW + seconds * 1_000_000) for seconds in (0, 29, 30, 59, 60, 600)] == [0, 0, 1, 1, 2, 2]
    assert empty.left(NOW + 30_000_000 - 1) == 0


def test_when_the_next_start_is_possible_is_exact():
    empty = bucket(level=0)
    assert empty.next_at(NOW) == NOW + 30_000_000
    assert empty.next_at(NOW + 29_000_000) == NOW + 30_000_000
    assert empty.next_at(NOW + 31_000_000) == NOW + 31_000_000
    assert bucket().next_at(NOW) == NOW
    assert empty.next_at(NOW, 2) == NOW + 60_000_000
    assert bucket(level=bucket().per_us).next_at(NOW, 2) == NOW + 30_000_000


def test_a_clock_that_went_back_refills_nothing_and_takes_nothing():
    assert bucket(level=bucket().per_us).left(NOW - 10**9) == 1


rates = st.tuples(
    st.integers(1, 10) | st.integers(1, limits.START_RATE_STARTS_MAX),
    st.integers(1, 1000) | st.integers(1, limits.START_RATE_PER_MS_MAX),
)


@given(rates, st.floats(0, 1), st.integers(0, 10**13))
def test_the_moment_reported_is_the_first_at_which_a_start_is_possible(
    rate: tuple[int, int], fill: float, wait_us: int
):
    starts, per_ms = rate
    budget = bucket(starts=starts, per_ms=per_ms, level=int(fill * starts * per_ms * 1000))
    now = NOW + wait_us
    at = budget.next_at(now)
    assert budget.left(at) >= 1
    assert at == now or budget.left(at - 1) == 0


# -- the bucket in SQL


def spend(tenant: Tenant, amount: int, now_us: int) -> bool:
    statement = spend_statement("orbit_queue", "queue_id", tenant.queue_id, amount=amount, now_us=now_us)
    return run_transaction(lambda tx: tx.execute(*statement)) == 1


def set_bucket(starts: int, per_ms: int, level: int, at: int) -> None:
    sql = "UPDATE orbit_queue SET start_rate_starts = %s, start_rate_per_ms = %s, start_level = %s, start_level_at = %s"
    f.execute(sql, [starts, per_ms, level, at])


def stored_budget(tenant: Tenant) -> StartBudget | None:
    queue = f.queue_row(tenant.queue_id)
    return StartBudget.of(queue.start_rate_starts, queue.start_rate_per_ms, queue.start_level, queue.start_level_at)


steps = st.lists(
    st.tuples(
        st.sampled_from([1, 1, 1, 2, 3, 64]),
        st.integers(-1_000_000, 1_000_000) | st.integers(0, 10**10) | st.integers(0, 10**15),
    ),
    min_size=1,
    max_size=12,
)


@pytest.mark.smoke
@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(rates, st.floats(0, 1), steps)
def test_the_sql_spends_exactly_what_the_pure_bucket_says(
    tenant: Tenant, rate: tuple[int, int], fill: float, steps: list[tuple[int, int]]
):
    """Same levels, same refusals, at every size that the limits allow: no product leaves 64 bits."""
    starts, per_ms = rate
    now = NOW
    model = bucket(starts=starts, per_ms=per_ms, level=int(fill * starts * per_ms * 1000))
    set_bucket(starts, per_ms, model.level, model.level_at)
    for amount, elapsed in steps:
        now += elapsed
        possible = model.left(now) >= amount
        assert spend(tenant, amount, now) is possible
        if possible:
            level = model.level_now(now) - amount * model.per_us
            model = StartBudget(model.starts, model.per_us, level, max(now, model.level_at))
        assert stored_budget(tenant) == model


# -- counters


def count(tenant: Tenant, *, queue: tuple[int, int] = (0, 0), application: tuple[int, int] = (0, 0)) -> None:
    """Adds (unfinished, running); rolled back by the caller's error or balanced by the caller."""
    statements, judge = counter_statements({tenant.queue_id: queue}, {tenant.application_id: application})
    run_transaction(lambda tx: judge(tx.script(statements)))


@pytest.mark.parametrize(("whose", "full"), [("queue", QueueFull), ("application", ApplicationFull)])
def test_a_counter_may_reach_its_limit_exactly_and_refuses_the_transaction_beyond_it(
    tenant: Tenant, whose: str, full: Any
):
    set_limits = f.change_queue if whose == "queue" else f.set_quotas
    set_limits(tenant, max_unfinished=5, max_running=5)
    for delta, error in (((6, 0), full), ((0, 6), RunningLimit)):
        with f.refused(error):
            count(tenant, **{whose: delta})
    count(tenant, **{whose: (5, 5)})
    count(tenant, **{whose: (-5, -5)})
    set_limits(tenant, max_running=0)
    with f.refused(RunningLimit):
        count(tenant, **{whose: (0, 1)})


def test_what_shrinks_is_held_against_no_limit(tenant: Tenant):
    """A limit that was lowered below what is held takes nothing away and blocks no one who gives back."""
    count(tenant, queue=(4, 4), application=(4, 4))
    f.change_queue(tenant, max_unfinished=0, max_running=0)
    f.set_quotas(tenant, max_unfinished=0, max_running=0)
    count(tenant, queue=(-4, -4), application=(-4, -4))
    assert (f.application_row(tenant).unfinished, f.application_row(tenant).running) == (0, 0)


def test_queues_come_before_applications_each_by_id():
    queues = {"b": (1, 0), "a": (1, 0)}
    statements, _ = counter_statements(queues, {"z": (1, 0), "y": (1, 0)})
    order = [(sql.split()[1], params[1]) for sql, params in statements]
    assert order == [("orbit_queue", "a"), ("orbit_queue", "b"), ("orbit_application", "y"), ("orbit_application", "z")]


def test_a_counter_that_does_not_change_is_not_touched():
    statements, judge = counter_statements({"a": (0, 0)}, {})
    assert statements == []
    judge([])


# -- counters that are wrong


@pytest.mark.parametrize("end", [f.finish, f.lose], ids=["reported", "lost"])
def test_a_counter_that_says_too_little_stops_no_end(tenant: Tenant, end: Callable[[Offer], object]):
    """Whatever made it wrong: a report and a sweep are worth more than a counter."""
    f.submit_many(tenant, 2, resource_key="k")
    offer = f.run_one(tenant)
    for table in ("orbit_queue", "orbit_application"):
        f.execute(f"UPDATE {table} SET unfinished = 0, running = 0")
    f.execute("UPDATE orbit_resource_key SET held = 0")
    end(offer)
    assert f.row(offer).state in (TaskState.SUCCEEDED, TaskState.UNKNOWN)
    assert f.application_row(tenant).running == f.queue_row(tenant.queue_id).running == 0
    assert f.key_row(tenant).held == 0
    for finding in checks.run_check("counters"):
        assert finding.drift is not None
        checks.repair(finding.drift, actor=SYSTEM)
    recheck_resource_keys()
