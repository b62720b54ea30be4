"""Retention with a distant database, with several nodes, and with many rows that must stay."""

import threading
import time
from types import SimpleNamespace

import pytest
from django.db import connection, transaction

from orbit_project.serving import maintenance
from tasks_app.contract.idempotency_keys import new_direct_key
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx
from tasks_app.domain import retention
from tasks_app.domain.retention import Retention, kind, pacing, rounds
from tasks_app.management.commands import orbit_prune
from tasks_app.runtime import periodic
from tests.support.domain.retention import count, finished, retain
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside
from tests.tasks_app.domain.retention.test_retention import TASKS, batch_size, old_tasks
from tests.tasks_app.management.commands import output

MINUTE = 1 / 1440


def node():
    return Retention(sleep=lambda seconds: None)


def run_round(retention_of_node):
    steps = 0
    while retention_of_node.step():
        steps += 1
    return steps


@pytest.fixture
def read(monkeypatch):
    """The keys of the rows that retention has read."""
    keys, oldest = [], kind.oldest_rows

    def watched(*arguments):
        rows, last = oldest(*arguments)
        keys.extend(row[0] for row in rows)
        return rows, last

    monkeypatch.setattr(kind, "oldest_rows", watched)
    return keys


@pytest.mark.parametrize("round_trip_ms", [1, 30])
@pytest.mark.parametrize("name", ["tasks", "succeeded"])
def test_round_trips_neither_shrink_batches_nor_lengthen_pauses(tenant, in_days, monkeypatch, name, round_trip_ms):
    old_tasks(tenant, 1200)
    if name == "succeeded":
        in_days(-30)
    trips = []

    def distant(execute, *arguments):
        trips.append(1)
        return execute(*arguments)

    monkeypatch.setattr(time, "monotonic", lambda: len(trips) * round_trip_ms / 1000)
    (kind,) = [kind for kind in retention.kinds() if kind.name == name]
    with connection.execute_wrapper(distant):
        batches = list(retention.run(kind))

    assert sum(batch.rows for batch in batches) == 1200
    assert len(batches) <= 5
    assert retention.pause_seconds(batches[-1].seconds) <= 5 * round_trip_ms * pacing.PAUSE_RATIO / 1000


def test_the_loop_does_not_rest_in_the_middle_of_a_round(monkeypatch):
    remaining, done = list(range(3 * periodic.BATCHES_MAX)), threading.Event()
    monkeypatch.setattr(Retention, "step", lambda self: bool(remaining and remaining.pop()) or done.set())
    (loop,) = [loop for loop in maintenance.loops() if loop.name == "retention"]
    loop._wake.set()
    loop.start()
    try:
        assert done.wait(20)
    finally:
        loop.stop()


def test_one_node_works_and_another_takes_over_when_it_stops(tenant, in_days):
    first, second = node(), node()
    for minutes in (0, 2, 4):
        in_days(minutes * MINUTE)
        assert (run_round(first) > 0, run_round(second)) == (True, 0)

    in_days(8 * MINUTE)
    assert (run_round(second) > 0, run_round(first)) == (True, 0)


def test_a_node_that_takes_over_continues_in_the_middle_of_a_table(tenant, in_days, read, monkeypatch):
    kept = f.submit_many(tenant, 5)
    monkeypatch.setattr(pacing, "FIRST_READ_ROWS", 2)
    monkeypatch.setattr("tasks_app.domain.retention.rounds.RENEW_SECONDS", 0)
    monkeypatch.setattr(rounds, "kinds", lambda: [TASKS])
    in_days(31)
    stalled = node()
    assert stalled.step() and stalled.step()

    in_days(31 + 4 * MINUTE)
    run_round(node())

    assert [read.count(task_id) for task_id in sorted(kept)[:2]] == [1, 1]
    assert not stalled.step()


def test_a_restarted_node_reads_no_kept_row_again(tenant, in_days, read):
    for _ in range(2):
        f.submit(tenant, unique_key="joined")
    f.finish(f.run_one(tenant), Report.FAILED, retryable=False)
    in_days(31)
    run_round(node())
    assert (count("orbit_task"), count("orbit_joined_call")) == (1, 1)
    read.clear()

    in_days(31.1)
    assert run_round(node()) > 0

    assert read == []


@pytest.mark.parametrize("prune", [lambda: run_round(node()), lambda: output("orbit_prune")], ids=["node", "command"])
def test_failures_and_callers_keys_are_not_read_until_their_own_period_ends(tenant, in_days, read, monkeypatch, prune):
    batch_size(monkeypatch, 2)
    for _ in range(4):
        finished(tenant, Report.FAILED)
    in_days(8, prune)
    read.clear()

    in_days(9, prune)

    assert read == []
    in_days(91, prune)
    assert (count("orbit_task"), count("orbit_idempotency_record")) == (0, 0)


def test_a_task_that_ends_late_is_deleted_with_its_key(tenant, in_days, monkeypatch):
    batch_size(monkeypatch, 1)
    f.submit(tenant, key=new_direct_key())
    for _ in range(2):
        f.cancel(tenant, f.submit(tenant))
    in_days(8, lambda: run_round(node()))
    f.finish(f.run_one(tenant))
    in_days(9, lambda: run_round(node()))

    in_days(15.1, lambda: run_round(node()))

    assert (count("orbit_task"), count("orbit_idempotency_record")) == (2, 2)


@pytest.mark.server_only("SQLite locks no rows")
def test_a_task_that_was_locked_is_read_again(tenant, in_days, monkeypatch):
    batch_size(monkeypatch, 1)
    locked, _ = finished(tenant), finished(tenant)
    in_days(8)
    with transaction.atomic(durable=True):
        Tx().row("SELECT 1 FROM orbit_task WHERE task_id = %s FOR UPDATE", [locked])
        beside(lambda: run_round(node())).result()
    assert count("orbit_task") == 1

    in_days(9, lambda: run_round(node()))

    assert count("orbit_task") == 0


def test_a_changed_period_applies_to_kept_rows_at_once(tenant, in_days, settings):
    finished(tenant, Report.FAILED)
    in_days(41)
    run_round(node())
    retain(settings, DEAD_LETTERS=40)
    in_days(41.1)
    run_round(node())
    assert count("orbit_task") == 0


def test_a_clock_that_was_set_back_does_not_stop_retention(tenant, in_days):
    in_days(300)
    run_round(node())
    in_days(0)
    finished(tenant)
    in_days(8)
    run_round(node())
    assert count("orbit_task") == 0


def test_nodes_wait_while_orbit_prune_runs(tenant, monkeypatch):
    running, steps = node(), []
    run_round(running)
    old_tasks(tenant, 150)
    # Only the command's own pauses count, because other threads sleep too.
    clock = SimpleNamespace(sleep=lambda seconds: steps.append(run_round(running)))
    monkeypatch.setattr(orbit_prune, "time", clock)

    output("orbit_prune")

    assert set(steps) == {0}
    assert run_round(running) > 0
