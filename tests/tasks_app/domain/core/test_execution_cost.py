"""What it costs the database to run tasks: durable commits, round trips and statements, counted by the server and by a
proxy in front of it, never timed. `api/test_accept_cost.py` counts what comes before."""

from collections.abc import Callable
from typing import Any, TypeVar

import pytest
from django.db import connection

from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.rules.attempt_items import RenewItem
from tasks_app.states import TaskState
from tests.support.database_proxy import DatabaseProxy
from tests.support.domain.statement_count import statements
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

pytestmark = [
    pytest.mark.server_only("commits are flushed, and statements travel, to a server"),
    pytest.mark.parametrize("count", [1, 32], ids=["one task", "32 tasks"]),
]

T = TypeVar("T")


@pytest.fixture
def cost_of(tenant: Tenant, proxy: DatabaseProxy) -> Callable[[Callable[[], T]], tuple[T, tuple[int, int, int]]]:
    """Does something; what it gave, and its commits, round trips and statements."""
    f.submit(tenant)
    f.finish(f.run_one(tenant))  # rows that are made on demand exist from now on

    def measure(action: Callable[[], T]) -> tuple[T, tuple[int, int, int]]:
        asked, commits, trips = statements(proxy), len(proxy.commits), proxy.round_trips
        done = action()
        return done, (len(proxy.commits) - commits, proxy.round_trips - trips, statements(proxy) - asked - 1)

    return measure


def assert_at_most(cost: tuple[int, int, int], *, round_trips: int, sent: int) -> None:
    """Exactly one commit, and no more than so many round trips and statements."""
    commits, used_round_trips, used_statements = cost
    assert commits == 1
    assert used_round_trips <= round_trips
    assert used_statements <= sent


def test_claim_start_renew_and_finish_are_a_commit_each(tenant: Tenant, cost_of: Callable[..., Any], count: int):
    f.submit_together(tenant, *({} for _ in range(count)))
    order = f.order(tenant, limit=32)
    claimed, claim = cost_of(lambda: claims.claim(order))
    _, start = cost_of(lambda: f.start_all(tenant, claimed.offers))
    _, renew = cost_of(lambda: attempts.renew([RenewItem(f.held(one)) for one in claimed.offers]))
    _, progress = cost_of(lambda: attempts.renew([RenewItem(f.held(one), 5, "begun") for one in claimed.offers]))
    assert_at_most(progress, round_trips=4, sent=9)
    _, finish = cost_of(lambda: attempts.move([f.report_of(one) for one in claimed.offers]))
    assert_at_most(claim, round_trips=4, sent=10)
    assert_at_most(start, round_trips=3, sent=10)
    assert_at_most(renew, round_trips=3, sent=6)
    assert_at_most(finish, round_trips=3, sent=10)
    assert [row.state for row in f.rows_of("orbit_task")] == [TaskState.SUCCEEDED] * (count + 1)


def test_what_ends_shares_the_commit_of_the_next_claim(tenant: Tenant, cost_of: Callable[..., Any], count: int):
    f.submit_together(tenant, *({} for _ in range(2 * count)))
    order = f.order(tenant, limit=count)
    claimed = claims.claim(order)
    f.start_all(tenant, claimed.offers)
    reports = [f.report_of(one) for one in claimed.offers]
    (_, outcome), both = cost_of(lambda: run_cycle(reports, order))
    assert len(outcome.offers) == count
    assert_at_most(both, round_trips=5, sent=15)


def test_work_that_is_started_with_the_claim_needs_no_commit_more(
    tenant: Tenant, cost_of: Callable[..., Any], count: int
):
    f.submit_together(tenant, *({"retry": f.SAFE} for _ in range(count)))
    order = f.order(tenant, limit=count, starter=f.starter(tenant))
    claimed, claim = cost_of(lambda: claims.claim(order))
    assert {offer.task.state for offer in claimed.offers} == {TaskState.RUNNING} and len(claimed.offers) == count
    assert_at_most(claim, round_trips=4, sent=13)


def test_a_resource_key_is_handed_on_in_one_commit(tenant: Tenant, cost_of: Callable[..., Any], count: int):
    f.submit_together(tenant, *({"resource_key": "k"} for _ in range(count + 1)))
    report, order = f.report_of(f.run_one(tenant)), f.order(tenant, limit=10)
    (_, outcome), both = cost_of(lambda: run_cycle([report], order))
    _, start = cost_of(lambda: f.start_all(tenant, outcome.offers))
    assert len(outcome.offers) == 1
    # PostgreSQL reads the key's row again each time that it has locked it.
    assert_at_most(both, round_trips=19, sent=31 if connection.vendor == "postgresql" else 28)
    assert_at_most(start, round_trips=3, sent=10)


def test_the_next_starts_share_the_commit_of_the_finishes(tenant: Tenant, cost_of: Callable[..., Any], count: int):
    f.submit_together(tenant, *({} for _ in range(2 * count)))
    running, reserved = f.run_all(tenant, count), f.claim(tenant, limit=count).offers
    reports = [
        f.report_of(ended, next=f.held(following), starter=f.starter(tenant))
        for ended, following in zip(running, reserved, strict=True)
    ]
    _, both = cost_of(lambda: attempts.move(reports, wait=False))
    assert {f.state(offer) for offer in reserved} == {TaskState.RUNNING}
    assert_at_most(both, round_trips=3, sent=14)


def test_fairness_keys_without_a_backlog_add_no_round_trip_to_a_finish(
    tenant: Tenant, cost_of: Callable[..., Any], count: int
):
    f.submit_together(tenant, *({"fairness_key": f"key {number}"} for number in range(count)))
    reports = [f.report_of(one) for one in f.run_all(tenant, count)]
    _, finish = cost_of(lambda: attempts.move(reports, wait=False))
    assert_at_most(finish, round_trips=3, sent=13)
