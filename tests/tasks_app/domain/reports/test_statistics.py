"""Counting what stands in a queue costs no look at the rows of a long backlog."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.domain.reports import attention, statistics
from tests.support.domain.table_statistics import ON_POSTGRESQL, analyze_tables, without_statistics
from tests.support.plans import explain
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant, make_tenant


@pytest.mark.server_only("EXPLAIN names the index of each step")
def test_every_read_of_a_queues_tasks_is_answered_from_an_index_alone(tenant: Tenant):
    factories.submit_together(tenant, *({"priority": number} for number in range(10)))
    with CaptureQueriesContext(connection) as asked:
        statistics.of_queue(tenant.principal, tenant.queue_id)
    steps = [step for query in asked if "orbit_task" in query["sql"] for step in explain(query["sql"], ())]
    of_tasks = [step for step in steps if step["table"] == "orbit_task"]
    assert len(of_tasks) >= 4
    for step in of_tasks:
        if connection.vendor == "postgresql":
            assert step["type"] == "Index Only Scan" or step["key"] == "task_to_wake", step
            continue
        assert step["key"] in ("task_to_claim", "task_to_wake"), step
        if step["key"] == "task_to_claim":
            assert "Using index" in step["Extra"].split("; "), step


@pytest.mark.skipif(not ON_POSTGRESQL, reason="the other engines obey index hints")
def test_due_tasks_are_found_by_time_in_a_queue_that_the_planner_takes_for_empty(database: None):
    with without_statistics():
        factories.submit_together(make_tenant(), *[{"delay_ms": 1}] * 30)
        analyze_tables()
        tenant = make_tenant()
        with CaptureQueriesContext(connection) as asked:
            statistics.of_queue(tenant.principal, tenant.queue_id)
        [sql] = [query["sql"] for query in asked if "wake_at <=" in query["sql"]]
        indexes = {step["key"] for step in explain(sql, ()) if step["table"] == "orbit_task"}

    assert indexes == {"task_to_claim", "task_to_wake"}


@pytest.mark.parametrize(("policy", "count"), [("STRICT", "2"), ("AGED", "2+")])
def test_starving_priorities_are_found_at_the_front_of_a_long_queue(database: None, monkeypatch, policy, count):
    monkeypatch.setattr(statistics, "LONG_QUEUE", 50)
    monkeypatch.setattr(statistics, "FRONT_ROWS", 10)
    tenant = make_tenant(policy=policy)
    factories.backlog(factories.submit(tenant, priority=9), 100)
    assert attention.starving().count == 0
    factories.due(factories.submit(tenant, priority=0), seconds_ago=900)
    factories.due(factories.submit(tenant, priority=1, handler="other"), seconds_ago=700)
    found = attention.starving()
    assert found.count_text == count
    assert found.oldest_at == min(row.available_at for row in factories.rows_of("orbit_task"))


@pytest.mark.smoke
def test_only_the_states_that_are_asked_for_are_counted(tenant: Tenant):
    factories.submit(tenant)
    factories.finish(factories.run_one(tenant))
    factories.submit(tenant)
    unfinished = statistics.of_queue(tenant.principal, tenant.queue_id, states=["READY"])
    everything = statistics.of_queue(tenant.principal, tenant.queue_id)
    assert (everything.counts["READY"], everything.counts["SUCCEEDED"]) == (1, 1)
    assert unfinished.counts["READY"] == 1
    assert "SUCCEEDED" not in unfinished.counts


def test_a_long_queue_is_counted_once_for_everybody_who_asks(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(statistics, "LONG_QUEUE", 1)
    monkeypatch.setattr(statistics, "CACHE_FACTOR", 1e9)

    def ready() -> int:
        return statistics.of_queue(tenant.principal, tenant.queue_id).counts["READY"]

    factories.submit(tenant)
    assert ready() == 1  # short, so the next one counts anew
    factories.submit(tenant)
    assert ready() == 2
    factories.submit(tenant)
    assert ready() == 2

    monkeypatch.setattr(statistics, "CACHE_FACTOR", 0)
    statistics._long_queues.clear()
    assert ready() == 3
    factories.submit(tenant)
    assert ready() == 4
