"""How much work there was over time: counted in memory after commits, stored by the minute, kept for two weeks."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.reports import throughput
from tasks_app.domain.reports.throughput import PERIODS, Figures
from tasks_app.domain.retention import is_behind, kinds, run
from tasks_app.instants import process_now_us
from tasks_app.observability import tallies
from tasks_app.observability.tallies import MINUTE_US
from tasks_app.states import EventType
from tests.tasks_app.factories import SECOND, Tenant, finish, make_tenant, now, rows_of, run_one, submit

HOUR, DAY, WEEK = PERIODS


@pytest.fixture(autouse=True)
def nothing_counted() -> None:
    tallies.drain()


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A minute that begins during a test would move its counts to another span."""
    now_us = process_now_us()
    monkeypatch.setattr(Tx, "now_us", now_us)
    monkeypatch.setattr(tallies, "process_now_us", lambda: now_us)


def move(minutes: int) -> None:
    """What was stored happened so many minutes earlier."""
    tables = ("orbit_throughput", "orbit_run_tally")
    updates = [(f"UPDATE {table} SET began_at = began_at - %s", [minutes * MINUTE_US]) for table in tables]
    run_transaction(lambda tx: tx.script(updates))


def test_what_happens_to_a_task_is_seen_a_minute_later(tenant: Tenant):
    for outcome in (Report.SUCCEEDED, Report.FAILED):
        submit(tenant)
        finish(run_one(tenant), outcome)
    throughput.store()
    throughput.store()  # nothing is counted twice
    move(1)
    found = throughput.overview(HOUR, by="queue")
    assert found.total.now.numbers[:5] == (2, 2, 1, 1, 0)
    assert [line.identity for line in found.lines] == [tenant.queue_id]
    assert found.points[-1][1].per_minute["accepted"] == 2
    assert found.total.now.waited_ms(95) is not None


def test_several_nodes_add_to_the_same_row(tenant: Tenant):
    for _ in range(3):
        submit(tenant)
        throughput.store()
    spans = {row.span_seconds: row.accepted for row in rows_of("orbit_throughput")}
    assert spans == {60: 3, 600: 3, 3600: 3}


def test_what_could_not_be_stored_is_stored_the_next_time(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    submit(tenant)
    with monkeypatch.context() as patched:
        patched.setattr(throughput, "add", lambda tx, counted: tx.execute("no such statement"))
        with pytest.raises(Exception, match="(?i)syntax"):
            throughput.store()
    throughput.store()
    assert {row.accepted for row in rows_of("orbit_throughput")} == {1}


def test_a_period_is_compared_with_the_same_time_a_week_ago_and_tenants_see_their_own(tenant: Tenant):
    other = make_tenant(application="other")
    at = now()
    counted: tallies.Tallies = {}
    for owner, number, weeks in ((tenant, 60, 0), (tenant, 240, 1), (other, 5, 0)):
        for minute in range(1, 121):
            for _ in range(number // 60 or 1):
                moment = at - minute * MINUTE_US - weeks * throughput.WEEK_SECONDS * SECOND
                tallies.count_in(counted, moment, EventType.ACCEPTED, owner.queue_id, 1)
    run_transaction(lambda tx: throughput.add(tx, counted, now_us=at))
    found = throughput.overview(HOUR, by="application", tenants=frozenset([tenant.application_id]))
    (line,) = found.lines
    assert line.identity == tenant.application_id and line.before is not None
    assert line.now.per_minute["accepted"] == 1
    assert 2 < line.before.per_minute["accepted"] <= 4
    assert len(throughput.overview(DAY, by="application").lines) == 2


def test_old_spans_are_deleted_and_a_week_stays_comparable(tenant: Tenant):
    tallies.count(EventType.SUCCEEDED, tenant.queue_id, 1, ran_us=1000)
    throughput.store()
    (kind,) = (kind for kind in kinds() if kind.name == "throughput")
    for minutes, kept in ((150, {600, 3600}), (2 * 24 * 60, {3600}), (13 * 24 * 60, set())):
        move(minutes)
        assert sum(batch.rows for batch in run(kind)) == 1
        assert {row.span_seconds for row in rows_of("orbit_throughput")} == kept
        assert {row.span_seconds for row in rows_of("orbit_run_tally")} == kept


def test_cleanup_is_behind_only_a_day_after_a_span_has_expired(tenant: Tenant):
    submit(tenant)
    throughput.store()
    (kind,) = (kind for kind in kinds() if kind.name == "throughput")
    move(3 * 60)
    assert not is_behind(kind)
    move(24 * 60)
    assert is_behind(kind)


def test_waits_are_distinguished_by_their_classes():
    numbers = [0] * tallies.THROUGHPUT_COUNTERS
    numbers[5 + 2] = 90  # of 100 to 300 ms
    numbers[5 + 5] = 10  # of 3 to 10 s
    figures = Figures(1).plus(numbers)
    assert 100 < (figures.waited_ms(50) or 0) < 300
    assert 3000 < (figures.waited_ms(95) or 0) < 10_000
    assert Figures(1).waited_ms(50) is None
