"""Sweeps: what time does to tasks, by the row's own policy, and never by an old reading."""

import math
import time

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from tasks_app.contract.rulings import Report
from tasks_app.databases.dialect import placeholders
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.sweeps import selection, sweeps
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Answer
from tasks_app.runtime import failure_backoff
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.overload import Load
from tasks_app.states import Lane, TaskState
from tests.support.waiting import eventually
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside, holding, together
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant, make_tenant

S = TaskState
ROWS_ARE_LOCKED = pytest.mark.server_only("SQLite admits one writer: nobody can come in between")


def due(tenant: Tenant, count: int = 1, *, seconds_ago: float = 1) -> list[str]:
    """Scheduled tasks whose time has come."""
    task_ids = f.submit_many(tenant, count, delay_ms=60_000)
    for task_id in task_ids:
        f.due(task_id, seconds_ago=seconds_ago)
    return task_ids


# -- what is due


def test_what_is_not_due_is_left_alone(tenant: Tenant):
    f.submit(tenant, delay_ms=60_000)
    f.submit(tenant, expires_in_ms=60_000)
    f.submit(tenant)
    f.run_one(tenant)
    f.claim_one(tenant)
    with f.nothing_changes():
        assert sweeps.sweep_due() == sweeps.Swept(0, 0)


@pytest.mark.smoke
def test_local_workers_get_a_task_that_another_node_made_ready(
    tenant: Tenant, told: list[Hint], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(selection, "LOOKAHEAD_US", 60 * f.SECOND)
    task_id = f.submit(tenant, delay_ms=500)
    sweeps.sweep_due()
    with monkeypatch.context() as other_node:
        other_node.setattr(sweeps, "_selector", selection.BatchSelector())
        eventually(lambda: sweeps.sweep_due() and f.state(task_id) is S.READY)
    told.clear()
    assert (sweeps.sweep_due().seen, sweeps.sweep_due().seen) == (0, 0)
    assert told == [Hint(HintKind.CAME_DUE, application_id=f.row(task_id).application_id)]


def test_a_task_that_runs_past_its_deadline_may_still_report_until_its_lease_ends(tenant: Tenant):
    offer = f.running(tenant, expires_in_ms=60_000)
    f.pass_deadline(offer)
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
    monkeypatch.setattr(selection, "BATCH", 3)
    ids = [due(tenant, seconds_ago=seconds)[0] for seconds in range(1, 5)]
    swept = sweeps.sweep_due()
    assert (swept, swept.more) == (sweeps.Swept(3, 3), True)
    assert [f.state(task_id) for task_id in ids] == [S.SCHEDULED, S.READY, S.READY, S.READY]
    assert sweeps.sweep_due().more is False


def test_tasks_of_many_tenants_and_kinds_are_swept_in_one_batch(database: None):
    tenants = [make_tenant(), make_tenant(policy="STRICT")]
    for tenant in tenants:
        f.expire_lease(f.running(tenant))
        due(tenant)
        f.pass_deadline(f.submit(tenant, expires_in_ms=60_000, resource_key="k"))
    assert sweeps.sweep_due() == sweeps.Swept(6, 6)


def test_simultaneous_sweeps_share_the_work(tenant: Tenant):
    f.submit_many(tenant, 40)
    f.run_all(tenant, 40)
    f.execute("UPDATE orbit_task SET lease_until = %s", [f.now()])
    together([f.sweep] * 4)
    f.sweep()
    assert {row.state for row in f.rows_of("orbit_task")} == {"UNKNOWN"}
    assert len(f.rows_of("orbit_event", "type = 'UNKNOWN'")) == 40


# -- an old reading changes nothing


def between_reading_and_writing(points: Points, act: object) -> None:
    points.once("sweep.read", lambda: beside(act).result())


@ROWS_ARE_LOCKED
@pytest.mark.parametrize("state", [S.SUCCEEDED, S.FAILED, S.RUNNING])
def test_a_finish_or_renewal_between_the_sweeps_read_and_its_write_is_kept(running: Offer, points: Points, state):
    """The sweep has seen the lease as expired."""
    f.expire_lease(running)

    def report_in_time() -> None:
        f.set_columns(running, lease_until=f.now() + 60 * f.SECOND)
        result = f.renew(running) if state is S.RUNNING else f.finish(running, Report[state])
        assert result.answer in (Answer.RENEWED, Answer.COMMITTED)

    between_reading_and_writing(points, report_in_time)
    assert sweeps.sweep_due() == sweeps.Swept(1, 0)
    task = f.row(running)
    assert (task.state, task.losses, task.attempts) == (state, 0, 1)
    assert f.events_of(running)[2:] == ([] if state is S.RUNNING else [state])


@ROWS_ARE_LOCKED
def test_a_cancel_that_commits_in_between_is_kept(tenant: Tenant, points: Points):
    task_id = f.submit(tenant, expires_in_ms=60_000)
    f.pass_deadline(task_id)
    between_reading_and_writing(points, lambda: f.cancel(tenant, task_id))
    assert sweeps.sweep_due().changed == 0
    assert f.events_of(task_id) == ["ACCEPTED", "CANCELED"]


# -- one tenant and the others


def test_the_backlog_of_one_application_does_not_keep_another_waiting(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(selection, "BATCH", 4)
    crowd, (last,) = due(tenant, 12, seconds_ago=100), due(make_tenant(), seconds_ago=0)
    assert sweeps.sweep_due().more
    assert f.state(last) is S.READY
    f.sweep()
    assert {f.state(task_id) for task_id in crowd} == {S.READY}


def test_an_application_that_floods_the_node_has_a_smaller_part_of_each_batch(tenant: Tenant, monkeypatch):
    load = Load(flooding=frozenset({tenant.application_id}))
    monkeypatch.setattr(selection, "FLOODING_SHARE_MAX", 1)
    due(tenant, 3)
    due(make_tenant(), 3)
    assert [sweeps.sweep_due(load).changed for _ in range(3)] == [1 + 3, 1, 1]


def test_every_application_has_its_turn_where_there_are_more_than_fit_a_batch(database: None, monkeypatch):
    monkeypatch.setattr(selection, "APPLICATIONS_PER_BATCH", 2)
    task_ids = [due(make_tenant())[0] for _ in range(5)]
    assert [sweeps.sweep_due().more for _ in range(3)] == [True, True, False]
    assert {f.state(task_id) for task_id in task_ids} == {S.READY}


@ROWS_ARE_LOCKED
def test_rows_that_a_dead_session_holds_do_not_hide_those_behind_them(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(selection, "BATCH", 3)
    held, (free,) = due(tenant, 7, seconds_ago=10), due(tenant)
    # By the primary key: a scan of another index would lock the free row as well.
    with holding(f"orbit_task{connection.dialect.force_primary_key()}", f"task_id IN ({placeholders(held)})", held):
        while sweeps.sweep_due().more:
            pass
        assert (f.state(held[0]), f.state(free)) == (S.SCHEDULED, S.READY)
    eventually(lambda: sweeps.sweep_due() and {f.state(task_id) for task_id in held} == {S.READY})


@ROWS_ARE_LOCKED
def test_a_row_whose_lock_is_gone_comes_due_although_the_backlog_of_another_tenant_continues(
    tenant: Tenant, monkeypatch
):
    monkeypatch.setattr(selection, "BATCH", 4)
    monkeypatch.setattr(selection, "LOCKED_SECONDS", 0)
    due(tenant, 12)
    (held,) = due(make_tenant())
    with holding(f"orbit_task{connection.dialect.force_primary_key()}", "task_id = %s", [held]):
        assert sweeps.sweep_due().more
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
    if connection.vendor == "postgresql":
        checks = "(SELECT conname, pg_get_expr(conbin, conrelid) AS rule FROM pg_constraint) checks"
        broken = f.rows_of(checks, "rule LIKE %s", ["%visible_at%"])
        off = "ALTER TABLE orbit_task " + ", ".join(f"DROP CONSTRAINT {one.conname}" for one in broken)
        on = "ALTER TABLE orbit_task " + ", ".join(
            f"ADD CONSTRAINT {one.conname} CHECK ({one.rule}) NOT VALID" for one in broken
        )
    with connection.cursor() as cursor:
        cursor.execute(off)
        cursor.execute("UPDATE orbit_task SET visible_at = 1 WHERE task_id = %s", [task_id])
        cursor.execute(on)


def test_a_row_that_fails_is_set_aside_and_reported_and_everything_else_continues(tenant: Tenant, monkeypatch):
    told: list[dict[str, object]] = []
    monkeypatch.setattr(
        telemetry, "due_change_failed", lambda kind, error, **facts: told.append({"kind": kind, **facts})
    )
    broken, *sound = due(tenant, 3) + due(make_tenant())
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
def test_a_held_counter_of_one_application_stops_no_other(tenant: Tenant, monkeypatch):
    monkeypatch.setattr(failure_backoff, "LOCK_SECONDS_MAX", 0.5)
    mine, theirs = f.submit(tenant), f.submit(make_tenant())
    f.execute("UPDATE orbit_task SET deadline_at = %s", [f.now()])
    with holding("orbit_application", "application_id = %s", [tenant.application_id]):
        assert sweeps.sweep_due().changed == 1
        assert (f.state(mine), f.state(theirs)) == (S.READY, S.EXPIRED)
    eventually(lambda: sweeps.sweep_due() and f.state(mine) is S.EXPIRED)


def test_a_sweep_of_an_idle_system_is_two_reads(tenant: Tenant):
    f.submit(tenant, delay_ms=60_000)
    with CaptureQueriesContext(connection) as asked:
        assert sweeps.sweep_due() == sweeps.Swept(0, 0)
    assert len(asked) <= 2


# -- who is told


def test_the_holder_of_a_swept_attempt_is_notified(tenant: Tenant, reserved: Offer, running: Offer, told: list[Hint]):
    f.execute("UPDATE orbit_task SET lease_until = %s", [f.now()])
    f.sweep()
    revoked = {(one.task_id, one.session_id, one.detail) for one in told if one.kind is HintKind.ATTEMPT_REVOKED}
    assert revoked == {(f.id_of(offer), tenant.session_id, "LEASE_LOST") for offer in (reserved, running)}
    assert {hint.task_id for hint in told if hint.kind is HintKind.WORK_ADDED} == {f.id_of(reserved)}


def test_a_sweep_says_when_the_next_task_is_due(tenant: Tenant, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(selection, "LOOKAHEAD_US", 3600 * 10**6)
    sweeps.sweep_due()
    assert sweeps.next_due_at() == math.inf

    f.submit(tenant, delay_ms=600_000)
    sweeps.sweep_due()

    assert sweeps.next_due_at() - time.monotonic() == pytest.approx(600, abs=60)
