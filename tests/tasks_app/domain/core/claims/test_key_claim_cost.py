"""What a claim reads in a queue with fairness keys depends neither on the number of keys nor on their backlogs."""

import pytest

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.core.claims import claims
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.upkeep.fairness_keys import KeyUpkeep
from tests.support.domain.query_costs import BACKLOG, assert_not_more, work_of
from tests.support.domain.table_statistics import misleading_statistics  # noqa: F401
from tests.tasks_app import factories as f

pytestmark = pytest.mark.usefixtures("misleading_statistics")

HOUR_MS = 3_600_000


def many_keys(tenant):
    f.backlog(f.submit(tenant, fairness_key="template"), BACKLOG)
    f.execute("UPDATE orbit_task SET fairness_key = task_id WHERE fairness_key = 'template'")
    keys = {"template", *(task.fairness_key for task in f.rows_of("orbit_task", "fairness_key = task_id"))}
    run_transaction(lambda tx: backlogs.refresh(tx, tenant.queue_id, keys))


def one_flooding_key(tenant):
    f.backlog(f.submit(tenant, fairness_key="flood"), BACKLOG)


def a_flood_without_a_key(tenant):
    f.backlog(f.submit(tenant), BACKLOG)


def a_paused_key(tenant):
    one_flooding_key(tenant)
    f.set_key(tenant, "flood", paused=True)


def a_limited_key(tenant):
    one_flooding_key(tenant)
    f.set_key(tenant, "flood", max_running=0)


def many_held_keys(tenant):
    f.change_queue(tenant, key_max_running=0)
    many_keys(tenant)


LOADS = [many_keys, one_flooding_key, a_flood_without_a_key, a_paused_key, a_limited_key, many_held_keys]


@pytest.mark.parametrize("load", LOADS, ids=lambda load: load.__name__)
def test_a_claim_reads_no_more_under_load_than_with_ten_keys(tenant, load):
    for number in range(10):
        f.set_key(tenant, f"key {number}", max_running=5)
    f.submit_together(tenant, *({"fairness_key": f"key {number % 10}"} for number in range(30)))
    order = f.order(tenant, limit=3)

    def claim():
        assert len(claims.claim(order).offers) == 3

    alone = work_of(claim)
    load(tenant)
    assert_not_more(work_of(claim), alone)


@pytest.mark.parametrize("limit", [1, 3])
def test_a_claim_reads_only_the_first_tasks_of_the_key_that_it_serves(tenant, limit):
    f.submit_together(tenant, *[{"fairness_key": "flood"}] * 10)
    order = f.order(tenant, limit=limit)

    def claim():
        assert len(claims.claim(order).offers) == limit

    alone = work_of(claim)
    one_flooding_key(tenant)
    assert_not_more(work_of(claim), alone)


@pytest.mark.parametrize("weight", [None, 2], ids=["no settings", "weight"])
def test_a_finish_reads_only_the_rows_of_its_own_key(tenant, weight):
    f.submit_many(tenant, 3, fairness_key="a")
    if weight:
        f.set_key(tenant, "a", weight=weight)
    first, second = f.run_all(tenant, 2)
    alone = work_of(lambda: f.finish(first))
    many_keys(tenant)
    f.execute(
        "INSERT INTO orbit_fairness_key (queue_id, fairness_key, weight, paused, tokens_at)"
        " SELECT queue_id, fairness_key, 2, FALSE, 0 FROM orbit_key_backlog WHERE fairness_key <> 'a'"
    )
    assert_not_more(work_of(lambda: f.finish(second)), alone)


def test_a_submit_and_the_periodic_check_do_not_read_a_keys_backlog(tenant):
    f.submit(tenant, fairness_key="flood")
    f.backlog(f.submit(tenant, fairness_key="flood"), BACKLOG)

    def costs():
        return work_of(lambda: f.submit(tenant, fairness_key="flood")), work_of(KeyUpkeep().step)

    before = costs()
    f.backlog(f.submit(tenant, fairness_key="flood"), BACKLOG)
    for loaded, alone in zip(costs(), before, strict=True):
        assert_not_more(loaded, alone)
