"""The look at the whole system: once for all nodes, bounded, and told where a priority begins and ends to starve."""

import logging
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from django.db import OperationalError, connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from prometheus_client.parser import text_string_to_metric_families

from tasks_app.api.views.service_views import ObservationCollector
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.reports import statistics
from tasks_app.domain.upkeep import observation
from tasks_app.domain.upkeep.observation import Observation
from tasks_app.observability import telemetry
from tests.support.domain.observation import look_again, queue_with
from tests.support.domain.plans import come_due, make
from tests.support.metrics_token import SCRAPER
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant, due, now, run_one, submit

pytestmark = pytest.mark.usefixtures("database")


def scrape() -> dict[str, dict[tuple[tuple[str, str], ...], float]]:
    """Every sample by name and labels."""
    found: dict[str, dict[tuple[tuple[str, str], ...], float]] = {}
    for family in text_string_to_metric_families(Client().get("/metrics", headers=SCRAPER).content.decode()):
        for sample in family.samples:
            found.setdefault(sample.name, {})[tuple(sorted(sample.labels.items()))] = sample.value
    return found


def by(label: str, samples: dict[Any, float]) -> dict[str, float]:
    return {dict(labels)[label]: value for labels, value in samples.items()}


@pytest.fixture
def lines() -> Iterator[list[logging.LogRecord]]:
    """What is logged by the events of tasks_app."""
    records: list[logging.LogRecord] = []
    handler = logging.Handler()
    handler.emit = records.append  # type: ignore[method-assign]
    level = telemetry.logger.level
    telemetry.logger.setLevel(logging.INFO)
    telemetry.logger.addHandler(handler)
    yield records
    telemetry.logger.removeHandler(handler)
    telemetry.logger.setLevel(level)


def starving_lines(records: list[logging.LogRecord]) -> list[tuple[str, int]]:
    return [(one.getMessage(), one.priority) for one in records if "starving" in one.getMessage()]


def test_one_observation_is_taken_however_many_nodes_ask():
    assert observation.latest() is None
    assert observation.observe_if_due()
    first = observation.latest()
    assert not observation.observe_if_due()
    assert observation.latest() == first


def test_a_node_that_was_overtaken_keeps_nothing(monkeypatch):
    """Its look took so long that another node began one of its own."""
    real = observation._observe

    def overtaken(before: Observation) -> Observation:
        monkeypatch.setattr(observation, "_observe", real)
        look_again()
        return real(before)

    monkeypatch.setattr(observation, "_observe", overtaken)
    assert not observation.observe_if_due()


def test_a_long_scan_is_followed_by_a_long_pause(monkeypatch):
    began_at = now()
    real = observation._observe
    monkeypatch.setattr(observation, "_observe", lambda before: replace(real(before), seconds=7.0))
    observation.observe_if_due()
    (row,) = factories.rows_of("orbit_observation")
    assert row.due_at - began_at >= 7 * observation.PAUSE_RATIO * factories.SECOND


@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_metrics_report_the_backlog_by_queue_and_priority(policy: str):
    before = now()
    tenant = factories.make_tenant(policy=policy, application="shop")
    for priority, seconds_ago in ((9, 700), (9, 5), (1, 3)):
        due(submit(tenant, priority=priority), seconds_ago=seconds_ago)
    submit(tenant, priority=9, delay_ms=60_000)
    run_one(tenant)
    look_again()
    found = scrape()
    (namespace,) = factories.rows_of("orbit_namespace", "namespace_id = %s", [tenant.namespace_id])

    def labels(**more: str) -> tuple[tuple[str, str], ...]:
        return tuple(sorted({"application": "shop", "namespace": namespace.name, "queue": "main", **more}.items()))

    assert found["orbit_backlog_tasks"] == {labels(priority="9"): 1, labels(priority="1"): 1}
    assert (
        5 <= found["orbit_backlog_oldest_wait_seconds"][labels(priority="9")] <= 5 + (now() - before) / factories.SECOND
    )
    assert found["orbit_starving"] == {labels(priority="9"): 0, labels(priority="1"): 0}
    assert found["orbit_queue_unfinished"] == {labels(): 4}
    assert found["orbit_queue_running"] == {labels(): 1}
    assert found["orbit_application_running"] == {(("application", "shop"),): 1}
    assert set(found["orbit_counter_drift"].values()) == {0}


@pytest.mark.parametrize("policy", ["AGED", "STRICT"])
def test_a_starving_priority_is_reported_when_it_begins_and_when_it_ends(policy: str, lines):
    tenant = factories.make_tenant(policy=policy)
    due(submit(tenant, priority=3), seconds_ago=660)
    due(submit(tenant, priority=9), seconds_ago=10)
    assert look_again().starving[0].priority == 3
    assert scrape()["orbit_starving_tiers"][()] == 1
    look_again()
    assert starving_lines(lines) == [("priority is starving", 3)]
    assert lines[-1].queue_id == tenant.queue_id
    factories.claim_ids(tenant, limit=2)
    look_again()
    assert starving_lines(lines) == [("priority is starving", 3), ("priority is no longer starving", 3)]
    assert scrape()["orbit_starving_tiers"][()] == 0
    look_again()
    assert len(starving_lines(lines)) == 2


def test_many_that_starve_at_once_do_not_flood_the_log(tenant: Tenant, lines, monkeypatch):
    monkeypatch.setattr(observation, "STARVING_LOGGED", 2)
    for priority in range(5):
        due(submit(tenant, priority=priority), seconds_ago=1000)
    look_again()
    assert len(starving_lines(lines)) == 2
    assert lines[-1].count == 3


def test_queues_beyond_those_that_are_named_are_summed(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(observation, "QUEUES_NAMED", 1)
    for size in (3, 2, 1):
        queue_with(tenant, size)
    look_again()
    found = scrape()
    by_queue = by("queue", found["orbit_backlog_tasks"])
    assert sorted(by_queue.values()) == [3, 3]
    assert by_queue["other"] == 3
    assert by("queue", found["orbit_queue_unfinished"])["other"] == 3


def test_a_queue_that_is_itself_called_other_is_in_the_sum_and_no_series_is_there_twice(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(observation, "QUEUES_NAMED", 2)
    for table in ("application", "namespace"):
        execute(f"UPDATE orbit_{table} SET name = 'other'")
    for name, size in (("other", 3), ("long", 2), ("short", 1)):
        queue_with(tenant, size, name)
    look_again()
    for family in ObservationCollector().collect():
        assert len({tuple(sample.labels.items()) for sample in family.samples}) == len(family.samples), family.name
    found = scrape()
    assert by("queue", found["orbit_backlog_tasks"]) == {"long": 2, "other": 4}
    assert by("application", found["orbit_application_unfinished"]) == {"other": 6}


def test_a_priority_beyond_a_truncated_scan_is_not_reported_as_recovered(lines, monkeypatch):
    tenant = factories.make_tenant(policy="STRICT")  # its claim index has the urgent ones first
    urgent, starving = submit(tenant, priority=9), submit(tenant, priority=1)
    due(starving, seconds_ago=5000)
    look_again()
    monkeypatch.setattr(observation, "ROWS_MAX", 1)
    assert [tier.priority for tier in look_again().tiers] == [9], urgent
    monkeypatch.undo()
    assert [what for what, _ in starving_lines(lines)] == ["priority is starving"]
    execute(f"UPDATE orbit_task SET available_at = available_at + 5000000000 WHERE task_id = '{starving}'")
    look_again()
    assert [what for what, _ in starving_lines(lines)] == ["priority is starving", "priority is no longer starving"]


def test_an_observation_reads_a_bounded_number_of_rows_and_reports_what_it_left_out(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(observation, "ROWS_MAX", 4)
    short, long = queue_with(tenant, 2), queue_with(tenant, 10)
    found = look_again()
    assert {tier.queue_id: tier.waiting for tier in found.tiers} == {short: 2, long: 2}
    assert found.cut == 8
    monkeypatch.setattr(observation, "QUEUES_MAX", 1)
    assert look_again().left_out == 1


def test_tasks_in_backoff_are_distinguished_from_delayed_ones(tenant: Tenant):
    submit(tenant, retry=factories.SAFE)
    factories.finish(run_one(tenant), Report.FAILED, retry_after_ms=3_600_000)
    again = submit(tenant, retry=factories.SAFE)
    factories.finish(run_one(tenant), Report.FAILED, retry_after_ms=3_600_000)
    submit(tenant, delay_ms=60_000)
    factories.cancel(tenant, again)
    found = statistics.of_queue(tenant.principal, tenant.queue_id)
    assert (found.counts["SCHEDULED"], found.backing_off) == (2, 1)
    look_again()
    shown = by("why", scrape()["orbit_queue_scheduled"])
    assert shown == {"delayed": 1, "back_off": 1}


def test_counters_that_drifted_are_seen_until_they_are_fixed(tenant: Tenant, lines):
    submit(tenant)
    run_one(tenant)
    execute("UPDATE orbit_queue SET unfinished = unfinished + 2, running = running + 1")
    execute("UPDATE orbit_application SET unfinished = unfinished + 5, running = running + 1")
    look_again(), look_again()
    drift = by("counter", scrape()["orbit_counter_drift"])
    assert drift == {"unfinished": 2, "running": 1, "application_unfinished": 3, "application_running": 0}
    assert sorted(one.id for one in lines if "counters are wrong" in one.getMessage()) == sorted(
        [tenant.queue_id, tenant.application_id]
    )
    execute("UPDATE orbit_queue SET unfinished = unfinished - 2, running = running - 1")
    execute("UPDATE orbit_application SET unfinished = unfinished - 5, running = running - 1")
    look_again()
    assert set(scrape()["orbit_counter_drift"].values()) == {0}


def test_every_queue_is_compared_in_its_turn(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(observation, "DRIFT_QUEUES", 1)
    queues = sorted([tenant.queue_id, tenant.queue(), tenant.queue()])
    execute("UPDATE orbit_queue SET unfinished = 1")
    seen = [len(look_again().drifts) for _ in queues]
    assert seen == [1, 2, 3]
    execute("UPDATE orbit_queue SET unfinished = 0")
    assert [len(look_again().drifts) for _ in range(4)][-1] == 0


@pytest.mark.parametrize("what", ["task", "lease", "plan"])
def test_what_should_have_happened_is_reported_until_it_happens(tenant: Tenant, lines, what: str):
    """Nothing sweeps and nothing fires here."""
    task_id = submit(tenant, delay_ms=60_000 if what == "task" else None)
    if what == "lease":
        run_one(tenant)
    look_again()
    assert lines == []
    if what == "task":
        due(task_id, seconds_ago=100)
    elif what == "lease":
        factories.set_columns(task_id, lease_until=now() - 100 * factories.SECOND)
    else:
        come_due(make(tenant), ago_us=100 * factories.SECOND)
    look_again(), look_again()
    late = scrape()["orbit_needs_person_oldest_seconds"][(("kind", "late_applications"),)]
    assert late >= 100
    name = factories.application_row(tenant).name
    assert [(one.getMessage(), one.applications) for one in lines] == [("scheduled state changes are overdue", [name])]
    execute("DELETE FROM orbit_plan")
    factories.sweep()
    look_again()
    assert lines[-1].getMessage() == "scheduled state changes are no longer overdue"


def test_what_waits_for_a_person_is_counted_by_kind(tenant: Tenant):
    submit(tenant)
    factories.lose(run_one(tenant))
    factories.pause(tenant)
    look_again()
    found = by("kind", scrape()["orbit_needs_person"])
    assert set(found) == set(observation.ATTENTION_KINDS) >= {"unknown_operations", "silent_workers", "dead_letters"}
    assert (found["unknown_tasks"], found["paused_queues"]) == (1, 1)
    assert sum(found.values()) == 2


def test_a_scrape_reads_one_row_of_the_database_and_no_task(tenant: Tenant):
    submit(tenant)
    look_again()
    with CaptureQueriesContext(connection) as asked:
        scrape()
    assert ["orbit_observation" in query["sql"] for query in asked] == [True]


def test_a_database_that_is_away_takes_only_its_own_series_away(monkeypatch):
    look_again()

    def fail() -> None:
        raise OperationalError(2003, "no host db.internal")

    monkeypatch.setattr(observation, "latest", fail)
    found = scrape()
    assert found["orbit_observation_readable"] == {(): 0}
    assert "orbit_backlog_tasks" not in found
    assert "orbit_tasks_accepted_total" in found
    assert "orbit_build_info" in found


def execute(sql: str) -> None:
    run_transaction(lambda tx: tx.execute(sql))
