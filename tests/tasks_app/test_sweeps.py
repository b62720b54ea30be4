"""Sweeps: what time does to tasks, by the row's own policy, and never by an old reading."""

from __future__ import annotations

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app import overload, telemetry
from tasks_app.attempt_items import Answer
from tasks_app.domain.tasks import sweeps
from tasks_app.endings import Report
from tasks_app.hints import Hint, HintKind
from tasks_app.states import Lane, TaskState
from tasks_app.transactions import Tx, unit
from tests.support.waiting import eventually
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside, connect_outside, together
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import NEVER, Tenant, make_tenant

S = TaskState
ROWS_ARE_LOCKED = pytest.mark.mariadb_only("SQLite admits one writer: nobody can come in between")


# -- what is due


def test_what_is_not_due_is_left_alone(tenant: Tenant):
    f.submit(tenant, delay_ms=60_000)
    f.submit(tenant, expires_in_ms=60_000)
    f.submit(tenant)
    f.run_one(tenant)
    f.claim_one(tenant)
    seen = f.snapshot()
    assert sweeps.sweep_due() == sweeps.Swept(0, 0)
    assert f.snapshot() == seen


def test_workers_here_hear_of_a_task_that_another_node_made_ready(
    tenant: Tenant, told: list[Hint], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sweeps, "AHEAD_US", 60 * f.SECOND)
    task_id = f.submit(tenant, delay_ms=1_000)
    sweeps.sweep_due()
    with monkeypatch.context() as other_node:
        other_node.setattr(sweeps, "_line", sweeps._Line())
        eventually(lambda: sweeps.sweep_due() and f.state(task_id) is S.READY)
    told.clear()
    assert (sweeps.sweep_due().seen, sweeps.sweep_due().seen) == (0, 0)
    assert told == [Hint(HintKind.CAME_DUE, application_id=f.row(task_id).application_id)]


def test_a_task_that_runs_past_its_deadline_may_still_report_until_its_lease_ends(tenant: Tenant):
    task_id = f.submit(tenant, expires_in_ms=60_000)
    offer = f.run_one(tenant)
    f.pass_deadline(task_id)
    assert f.sweep() == 0
    assert f.finish(offer).state is S.SUCCEEDED


def test_a_yielded_task_comes_back_to_its_place_when_its_delay_is_over(strict_tenant: Tenant):
    first, second = f.submit(strict_tenant), f.submit(strict_tenant)
    offer = f.claim_one(strict_tenant)
    f.release(offer)
    f.set_columns(first, lane=Lane.YIELDED.value, visible_at=f.now() + 60 * f.SECOND)
    assert f.claim_ids(strict_tenant) == [second]
    f.set_columns(first, visible_at=f.now())
    f.sweep()
    task = f.row(first)
    assert (task.lane, task.visible_at, task.revision) == (Lane.OPEN, None, 1)
    assert f.claim_ids(strict_tenant) == [first]


def test_a_yielded_task_of_a_busy_key_comes_back_held(strict_tenant: Tenant):
    yielded = f.submit(strict_tenant, resource_key="k")
    f.set_columns(yielded, lane=Lane.YIELDED.value, visible_at=f.now())
    f.submit(strict_tenant, resource_key="k")
    f.run_one(strict_tenant)
    f.sweep()
    assert f.row(yielded).lane == Lane.HELD


# -- batches


def test_a_sweep_takes_a_bounded_batch_oldest_first_and_says_that_there_is_more(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(sweeps, "BATCH", 3)
    ids = [f.submit(tenant, delay_ms=60_000) for _ in range(4)]
    for place, task_id in enumerate(reversed(ids)):
        f.due(task_id, seconds_ago=100 - place)
    swept = sweeps.sweep_due()
    assert (swept, swept.more) == (sweeps.Swept(3, 3), True)
    assert [f.state(task_id) for task_id in ids] == [S.SCHEDULED, S.READY, S.READY, S.READY]
    assert sweeps.sweep_due().more is False


def test_tasks_of_many_tenants_and_kinds_are_swept_in_one_batch(database: None):
    tenants = [make_tenant(), make_tenant(policy="STRICT")]
    for tenant in tenants:
        f.submit(tenant, retry=NEVER)
        f.expire_lease(f.run_one(tenant).task.task_id)
        f.due(f.submit(tenant, delay_ms=60_000), seconds_ago=1)
        f.pass_deadline(f.submit(tenant, expires_in_ms=60_000, resource_key="k"))
    assert sweeps.sweep_due() == sweeps.Swept(6, 6)


def test_simultaneous_sweeps_share_the_work(tenant: Tenant):
    for _ in range(40):
        f.submit(tenant)
    offers = f.claim(tenant, limit=40).offers
    f.start_all(tenant, offers)
    for offer in offers:
        f.expire_lease(offer.task.task_id)
    together([f.sweep] * 4)
    f.sweep()
    assert {row.state for row in f.rows_of("orbit_task")} == {"UNKNOWN"}
    assert len(f.rows_of("orbit_event", "type = 'UNKNOWN'")) == 40


# -- an old reading changes nothing


def between_reading_and_writing(points: Points, act: object) -> None:
    points.once("sweep.read", lambda: beside(act).result())  # type: ignore[arg-type]


@ROWS_ARE_LOCKED
@pytest.mark.parametrize("report", [Report.SUCCEEDED, Report.FAILED])
def test_a_finish_that_commits_between_the_sweeps_look_and_its_write_stands(
    tenant: Tenant, points: Points, report: Report
):
    """The lease ends in the moment between; the sweep has seen it as run out."""
    task_id = f.submit(tenant)
    offer = f.run_one(tenant)
    f.expire_lease(task_id)

    def finish_in_time() -> None:
        f.set_columns(task_id, lease_until=f.now() + f.SECOND)
        assert f.finish(offer, report).answer is Answer.COMMITTED

    between_reading_and_writing(points, finish_in_time)
    assert sweeps.sweep_due() == sweeps.Swept(1, 0)
    task = f.row(task_id)
    assert (task.state, task.losses, task.attempts) == (report.name, 0, 1)
    assert f.events_of(task_id) == ["ACCEPTED", "STARTED", report.name]


@ROWS_ARE_LOCKED
def test_a_renewal_that_commits_in_between_keeps_the_lease(tenant: Tenant, points: Points):
    task_id = f.submit(tenant)
    offer = f.run_one(tenant)
    f.expire_lease(task_id)

    def renew_in_time() -> None:
        f.set_columns(task_id, lease_until=f.now() + f.SECOND)
        assert f.renew(offer).answer is Answer.RENEWED

    between_reading_and_writing(points, renew_in_time)
    assert sweeps.sweep_due().changed == 0
    assert f.state(task_id) is S.RUNNING


@ROWS_ARE_LOCKED
def test_a_cancel_that_commits_in_between_stands(tenant: Tenant, points: Points):
    task_id = f.submit(tenant, expires_in_ms=60_000)
    f.pass_deadline(task_id)
    between_reading_and_writing(points, lambda: f.cancel(tenant, task_id))
    assert sweeps.sweep_due().changed == 0
    assert f.events_of(task_id) == ["ACCEPTED", "CANCELED"]


@ROWS_ARE_LOCKED
def test_a_row_that_somebody_holds_is_passed_over_and_swept_later(tenant: Tenant, points: Points):
    held, free = f.submit(tenant, delay_ms=60_000), f.submit(tenant, delay_ms=60_000)
    for task_id in (held, free):
        f.due(task_id, seconds_ago=1)

    def sweep_beside() -> None:
        beside(lambda: sweeps.sweep_due()).result()

    def hold(tx: Tx) -> None:
        tx.row("SELECT task_id FROM orbit_task WHERE task_id = %s FOR UPDATE", [held])
        sweep_beside()

    unit(hold)
    assert (f.state(held), f.state(free)) == (S.SCHEDULED, S.READY)
    f.sweep()
    assert f.state(held) is S.READY


# -- one tenant and the others


def test_the_backlog_of_one_application_does_not_keep_another_waiting(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(sweeps, "BATCH", 4)
    other = make_tenant()
    crowd = [f.submit(tenant, delay_ms=60_000) for _ in range(12)]
    last = f.submit(other, delay_ms=60_000)
    for task_id in crowd:
        f.due(task_id, seconds_ago=100)
    f.due(last, seconds_ago=0)
    assert sweeps.sweep_due().more
    assert f.state(last) is S.READY
    f.sweep()
    assert {f.state(task_id) for task_id in crowd} == {S.READY}


def test_an_application_that_floods_the_node_has_a_smaller_part_of_each_batch(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(overload, "flooding", {tenant.application_id})
    monkeypatch.setattr(sweeps, "FLOODING_SHARE_MAX", 1)
    for one in [tenant, make_tenant()] * 3:
        f.due(f.submit(one, delay_ms=60_000), seconds_ago=1)
    assert [sweeps.sweep_due().changed for _ in range(3)] == [1 + 3, 1, 1]


def test_every_application_has_its_turn_where_there_are_more_than_fit_a_batch(database: None, monkeypatch):
    monkeypatch.setattr(sweeps, "APPLICATIONS_PER_BATCH", 2)
    due = [f.submit(make_tenant(), delay_ms=60_000) for _ in range(5)]
    for task_id in due:
        f.due(task_id, seconds_ago=1)
    assert [sweeps.sweep_due().more for _ in range(3)] == [True, True, False]
    assert {f.state(task_id) for task_id in due} == {S.READY}


@ROWS_ARE_LOCKED
def test_rows_that_a_dead_session_holds_do_not_hide_those_behind_them(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(sweeps, "BATCH", 3)
    held = [f.submit(tenant, delay_ms=60_000) for _ in range(7)]
    free = f.submit(tenant, delay_ms=60_000)
    for task_id in held:
        f.due(task_id, seconds_ago=10)
    f.due(free, seconds_ago=1)
    with connect_outside() as other:
        cursor = other.cursor()
        cursor.execute("START TRANSACTION")
        # By the primary key: a scan of another index would lock the free row as well.
        cursor.execute("SELECT 1 FROM orbit_task FORCE INDEX (PRIMARY) WHERE task_id IN %s FOR UPDATE", [held])
        while sweeps.sweep_due().more:
            pass
        assert f.state(free) is S.READY
    eventually(lambda: sweeps.sweep_due() and {f.state(task_id) for task_id in held} == {S.READY})


@ROWS_ARE_LOCKED
def test_a_row_whose_lock_is_gone_comes_due_although_the_backlog_of_another_tenant_goes_on(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(sweeps, "BATCH", 4)
    monkeypatch.setattr(sweeps, "LOCKED_SECONDS", 0, raising=False)
    crowd = [f.submit(tenant, delay_ms=60_000) for _ in range(12)]
    held = f.submit(make_tenant(), delay_ms=60_000)
    for task_id in (*crowd, held):
        f.due(task_id, seconds_ago=1)
    with connect_outside() as outside, outside.cursor() as cursor:
        cursor.execute("START TRANSACTION")
        cursor.execute("SELECT 1 FROM orbit_task FORCE INDEX (PRIMARY) WHERE task_id = %s FOR UPDATE", [held])
        assert sweeps.sweep_due().more
        outside.rollback()
    assert f.state(held) is S.SCHEDULED
    assert sweeps.sweep_due().more, "the backlog is still there"
    assert f.state(held) is S.READY


def break_row(task_id: str) -> None:
    """A value that the table refuses, so that every later change of the row fails, whoever makes it."""
    if connection.vendor == "mysql" and not connection.mysql_is_mariadb:
        pytest.skip("MySQL cannot be made to take such a row")
    off, on = (
        ("SET check_constraint_checks = 0", "SET check_constraint_checks = 1")
        if connection.vendor == "mysql"
        else ("PRAGMA ignore_check_constraints = ON", "PRAGMA ignore_check_constraints = OFF")
    )
    with connection.cursor() as cursor:
        cursor.execute(off)
        cursor.execute("UPDATE orbit_task SET visible_at = 1 WHERE task_id = %s", [task_id])
        cursor.execute(on)


def test_a_row_that_fails_is_set_aside_and_reported_and_everything_else_goes_on(tenant: Tenant, monkeypatch):
    told: list[dict[str, object]] = []
    monkeypatch.setattr(telemetry, "set_aside", lambda kind, error, **facts: told.append({"kind": kind, **facts}))
    other = make_tenant()
    tasks = [f.submit(one, delay_ms=60_000) for one in (tenant, tenant, tenant, other)]
    for task_id in tasks:
        f.due(task_id, seconds_ago=1)
    broken, *sound = tasks
    break_row(broken)
    assert sweeps.sweep_due().changed == 3
    assert {f.state(task_id) for task_id in sound} == {S.READY}
    assert [(one["kind"], one["task_id"], one["application"]) for one in told] == [
        ("task", broken, f.application_row(tenant).name)
    ]
    sweeps.sweep_due()
    assert told[-1]["pause_seconds"], "the second failure was no chance: it is left alone for a while"
    count = len(told)
    assert sweeps.sweep_due() == sweeps.Swept(0, 0)
    assert len(told) == count
    f.set_columns(broken, visible_at=None)


@ROWS_ARE_LOCKED
def test_a_held_counter_of_one_application_stops_no_other(tenant: Tenant):
    other = make_tenant()
    mine, theirs = f.submit(tenant, expires_in_ms=60_000), f.submit(other, expires_in_ms=60_000)
    for task_id in (mine, theirs):
        f.pass_deadline(task_id)
    with connect_outside() as holder:
        cursor = holder.cursor()
        cursor.execute("START TRANSACTION")
        cursor.execute(f"SELECT 1 FROM orbit_application WHERE application_id = '{tenant.application_id}' FOR UPDATE")
        assert sweeps.sweep_due().changed == 1
        assert (f.state(mine), f.state(theirs)) == (S.READY, S.EXPIRED)
    eventually(lambda: sweeps.sweep_due() and f.state(mine) is S.EXPIRED)


def test_a_sweep_of_an_idle_system_is_two_reads(tenant: Tenant):
    f.submit(tenant, delay_ms=60_000)
    with CaptureQueriesContext(connection) as asked:
        assert sweeps.sweep_due() == sweeps.Swept(0, 0)
    assert len(asked) <= 2


# -- who is told


def test_the_holder_of_what_was_swept_is_told(tenant: Tenant, told: list[Hint]):
    reserved, running = f.submit(tenant), f.submit(tenant)
    offers = f.claim(tenant, limit=2).offers
    f.start(tenant, offers[1])
    for task_id in (reserved, running):
        f.expire_lease(task_id)
    told.clear()
    f.sweep()
    revoked = {hint.task_id: hint for hint in told if hint.kind is HintKind.RESERVATION_REVOKED}
    assert {task_id: hint.detail for task_id, hint in revoked.items()} == {
        reserved: "LEASE_LOST",
        running: "LEASE_LOST",
    }
    assert all(hint.session_id == tenant.session_id for hint in revoked.values())
    assert {hint.task_id for hint in told if hint.kind is HintKind.WORK_ADDED} == {reserved}


# -- resource keys to look at again


def test_a_key_whose_waiter_was_passed_over_is_looked_at_again(tenant: Tenant):
    first = f.submit(tenant, resource_key="k")
    ref = f.key_row(tenant).resource_ref
    f.set_columns(first, lane=Lane.HELD.value)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE orbit_resource_key SET recheck_at = %s WHERE resource_ref = %s", [f.now(), ref])
    assert sweeps.recheck_resource_keys() == 1
    assert (f.row(first).lane, f.key_row(tenant).recheck_at) == (Lane.KEYED, None)
    assert sweeps.recheck_resource_keys() == 0
