"""Retention: each sort of row has its period, nothing goes before its task ended, batches are small."""

import dataclasses
import itertools
import json
import time
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

import pytest
from django.apps import apps
from django.db import connection, transaction

from tasks_app import ids
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit, retention
from tasks_app.domain.audit import SYSTEM, Actor
from tasks_app.domain.controls import bulk_replay, replays
from tasks_app.domain.controls.replays import dismiss
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.plans import firing, plans
from tasks_app.domain.queries.event_feed import read_feed
from tasks_app.domain.retention import Retention, pacing
from tasks_app.domain.retention.pacing import rows_of_next_read
from tasks_app.domain.upkeep import checks, row_checks
from tasks_app.models import ActorKind, AuditEntry, Operation
from tests.support.domain.plans import definition
from tests.support.domain.retention import DAY, count, finished, prune, upgrade
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories
from tests.tasks_app.concurrency import beside
from tests.tasks_app.factories import Tenant, accept, cancel, finish, lose, now, row, rows_of, run_one, submit

TASKS = retention.kinds()[0]
row_checks.register_checks()


# -- periods


def test_periods_are_those_of_the_settings(database: None, settings: Any) -> None:
    days = {kind.name: kind.days() for kind in retention.kinds()}
    assert days == {
        **dict.fromkeys(("tasks", "events", "firings", "reports", "notifications"), 30),
        "succeeded": 7,
        "generated keys": 7,
        "receipts": 90,
        "audit": 400,
        "submission audit": 30,
        "bulk": 400,
        "cancels": 400,
        "positions": 400,
        "throughput": 14,
        "task logs": 7,
        "bursts": 0,
        "unique keys": 0,
        "merged calls": 1,
        "merges": 1,
        "joined calls": 30,
        "deleted plans": 90,
    }
    settings.ORBIT = dataclasses.replace(settings.ORBIT, retain_tasks_days=5, retain_audit_days=6)
    assert {kind.name: kind.days() for kind in retention.kinds()}["tasks"] == 5


def test_a_unique_key_stays_until_its_task_ends_and_a_joined_call_until_it_is_deleted(tenant: Tenant, in_days) -> None:
    for key in ("ended", "ended", "held", "held"):
        submit(tenant, unique_key=key, delay_ms=60_000_000 if key == "held" else None)
    finish(run_one(tenant))
    for days, kept in ((1, (1, 2)), (31, (1, 1))):
        in_days(days, prune)
        assert (count("orbit_unique_key"), count("orbit_joined_call")) == kept


def test_a_unique_key_stays_while_an_earlier_task_is_stopping(tenant: Tenant, in_days) -> None:
    submit(tenant, unique_key="k")
    cancel(tenant, stopping := run_one(tenant))
    cancel(tenant, submit(tenant, unique_key="k"))
    in_days(1, prune)
    assert count("orbit_unique_key") == 2  # the key's row, and the loan that names the stopping task
    in_days(1 / 86_400)  # Its lease is still valid then.
    finish(stopping)
    in_days(1, prune)
    assert count("orbit_unique_key") == 0


@pytest.mark.smoke
def test_each_sort_of_row_has_its_own_period(tenant: Tenant, in_days) -> None:
    upgrade()
    finished(tenant)
    entries = count("orbit_audit_entry")
    tables = ("orbit_task", "orbit_attempt", "orbit_event", "orbit_idempotency_record", "orbit_audit_entry")
    for days, kept in (
        (29.9, [1, 1, 3, 1, entries]),
        (30.1, [0, 0, 0, 1, entries - 1]),
        (89.9, [0, 0, 0, 1, entries - 1]),
        (90.1, [0, 0, 0, 0, entries - 1]),
        (399.9, [0, 0, 0, 0, entries - 1]),
        (400.1, [0, 0, 0, 0, 0]),
    ):
        in_days(days, prune)
        assert [count(table) for table in tables] == kept, days
        assert [finding for name in checks.names() for finding in checks.run_check(name)] == []


def write_entries(*entries: tuple[ActorKind, str]) -> None:
    def write(tx: Tx) -> None:
        for actor_kind, action in entries:
            audit.write(tx, Actor(actor_kind, "ada"), action, "task", "a task")

    run_transaction(write)


def test_only_submissions_by_clients_and_plans_leave_the_audit_log_early(database: None, in_days) -> None:
    submissions = ["task.submit", "plan.fire", "task.superseded"]
    entries = set(itertools.product(ActorKind, [*submissions, "task.cancel", "task.replay", "task.signal"]))
    write_entries(*entries)
    in_days(31)
    assert prune("submission audit", dry_run=True) == prune("submission audit") == {"submission audit": 6}
    deleted = entries - set(AuditEntry.objects.values_list("actor_kind", "action"))
    assert deleted == set(itertools.product([ActorKind.CREDENTIAL, ActorKind.SYSTEM], submissions))


def test_submissions_from_before_the_upgrade_keep_the_period_of_the_audit_log(tenant: Tenant, in_days) -> None:
    before = finished(tenant)
    import_module("tasks_app.migrations.0031_audit_position").keep_existing_entries(apps, connection.schema_editor())
    finished(tenant)
    for days, kept in ((31, [before]), (399, [before]), (401, [])):
        in_days(days, prune)
        assert [entry.object_id for entry in rows_of("orbit_audit_entry", "action = 'task.submit'")] == kept
        assert list(checks.run_check("receipts")) == []


def test_a_longer_period_does_not_turn_deleted_entries_into_faults(tenant: Tenant, in_days, settings: Any) -> None:
    finished(tenant, Report.FAILED)
    in_days(31)
    assert prune("tasks", "submission audit") == {"tasks": 0, "submission audit": 1}
    settings.ORBIT = dataclasses.replace(settings.ORBIT, retain_submission_audit_days=400)
    assert list(checks.run_check("receipts")) == []


def test_interrupted_runs_miss_no_submission_and_reread_no_kept_entry(database: None, in_days, monkeypatch) -> None:
    (kind,) = [kind for kind in retention.kinds() if kind.name == "submission audit"]
    write_entries(*[(ActorKind.SYSTEM, "task.submit"), (ActorKind.USER, "task.cancel")] * 12)
    in_days(2, lambda: write_entries((ActorKind.SYSTEM, "task.submit")))
    monkeypatch.setattr(pacing, "LATEST_CHUNK_START_SECONDS", 0)  # A batch ends after its first statement.
    in_days(31)
    assert [next(retention.run(kind)).rows for _ in range(3)] == [5, 5, 2]
    assert next(retention.run(kind)).is_last, "no entry was left to read"
    in_days(33)
    assert prune(kind.name) == {kind.name: 1}


def test_steps_waits_and_family_ties_go_with_their_task(tenant: Tenant, in_days) -> None:
    submit(tenant, retry=factories.SAFE_AT_ONCE)
    parent = run_one(tenant)
    factories.step(parent, "charge")
    factories.submit_child(tenant, parent)
    finish(run_one(tenant))
    factories.wait(parent, children=True)
    in_days(31, prune)
    assert count("orbit_task") == 2, "the parent may read the child's result again"
    finish(run_one(tenant, supports_steps=True))
    in_days(62, prune)
    assert [rows_of(table) for table in ("orbit_task", "orbit_step", "orbit_wait", "orbit_child")] == [[]] * 4


def test_a_tasks_period_counts_from_its_end(tenant: Tenant, in_days) -> None:
    upgrade()
    task_id = submit(tenant)
    in_days(40)
    finish(run_one(tenant))
    in_days(69.9, prune)
    assert row(task_id).state == "SUCCEEDED"
    in_days(70.1, prune)
    assert rows_of("orbit_task") == []


def test_a_dead_letter_is_kept_for_longer_and_does_not_go_without_a_trace(tenant: Tenant, in_days) -> None:
    dead, dismissed = finished(tenant, Report.FAILED), finished(tenant, Report.FAILED)
    dismiss(tenant.principal, dismissed, revision=row(dismissed).revision, reason="seen", actor=SYSTEM)
    for days in (31, 89.9):
        in_days(days, prune)
        assert [one.task_id for one in rows_of("orbit_task")] == [dead]
    assert rows_of("orbit_audit_entry", "action = 'dead_letters.prune'") == []
    in_days(90.1, prune)
    assert count("orbit_task") == 0
    (entry,) = rows_of("orbit_audit_entry", "action = 'dead_letters.prune'")
    assert (entry.object_id, json.loads(entry.data)["tasks"]) == (tenant.namespace_id, 1)


@pytest.mark.parametrize("state", ["READY", "SCHEDULED", "RESERVED", "RUNNING", "UNKNOWN"])
def test_nothing_of_an_unfinished_task_goes_however_old_it_is(tenant: Tenant, in_days, state: str) -> None:
    delay_ms = 60_000 if state == "SCHEDULED" else None
    task_id = submit(tenant, key="mine", delay_ms=delay_ms)
    if state == "RESERVED":
        factories.claim_one(tenant)
    elif state == "RUNNING":
        run_one(tenant)
    elif state == "UNKNOWN":
        lose(run_one(tenant))
    assert row(task_id).state == state
    before = factories.snapshot()
    in_days(399, prune)
    assert factories.snapshot() == before
    assert accept(tenant, key="mine", delay_ms=delay_ms).receipt.deduplicated, "its receipt still answers"


def test_an_unknown_task_that_was_reconciled_goes_after_its_period(tenant: Tenant, in_days) -> None:
    task_id = submit(tenant)
    lose(run_one(tenant))
    in_days(100, prune)
    factories.reconcile(tenant, task_id, Decision.SUCCEEDED)
    prune("events", "receipts")
    assert rows_of("orbit_idempotency_record") == [], "90 days are over and the task has ended"
    in_days(131, prune)
    assert [count(table) for table in ("orbit_task", "orbit_attempt", "orbit_event")] == [0, 0, 0]


def test_a_receipt_answers_after_its_task_was_pruned(tenant: Tenant, in_days) -> None:
    task_id = submit(tenant, key="mine")
    cancel(tenant, task_id)
    in_days(60, prune)
    again = accept(tenant, key="mine")
    assert (again.receipt.task_id, again.receipt.deduplicated) == (task_id, True)
    in_days(91, prune)
    assert accept(tenant, key="mine").receipt.task_id != task_id


def test_frozen_selections_go_with_the_receipts(tenant: Tenant, in_days) -> None:
    finished(tenant, Report.FAILED)
    order = bulk_replay.ReplayCriteria(tenant.queue_id, limit=5)
    bulk_replay.replay_many(tenant.principal, order, key="all", is_over=lambda: False)
    finish(run_one(tenant))
    where = f"operation = '{Operation.TASKS_REPLAY.value}'"
    assert len(rows_of("orbit_idempotency_record", where)) == 2
    in_days(91, prune)
    assert rows_of("orbit_idempotency_record", where) == []


def test_firings_go_with_the_tasks_period(tenant: Tenant, in_days) -> None:
    plan = plans.create(tenant.principal, "p", definition(tenant), actor=SYSTEM).plan
    firing.trigger(tenant.principal, plan.plan_id, key="1")
    finish(run_one(tenant))
    firing.trigger(tenant.principal, plan.plan_id, key="2")
    in_days(31)
    firing.trigger(tenant.principal, plan.plan_id, key="3")
    assert prune("firings") == {"firings": 1}
    assert len(rows_of("orbit_plan_firing")) == 2, "one is new, and the task of the other has not ended"


def test_the_feed_continues_over_pruned_events(tenant: Tenant, in_days) -> None:
    finished(tenant)
    page = read_feed(tenant.principal, after=0, limit=2)
    in_days(31, prune)
    task_id = submit(tenant)
    events = read_feed(tenant.principal, after=page.next_position, limit=10).events
    assert [(event.task_id, event.position) for event in events] == [(task_id, 4)]


def test_retention_is_behind_a_day_after_something_could_have_gone(tenant: Tenant, in_days) -> None:
    finished(tenant)
    for days, is_behind in ((30.9, False), (31.1, True)):
        in_days(days)
        assert retention.is_behind(TASKS) is is_behind


def test_the_old_rows_of_a_task_that_has_just_ended_are_not_overdue(tenant: Tenant, in_days) -> None:
    finished(tenant)
    ended_at = now() + 100 * DAY
    run_transaction(lambda tx: tx.execute("UPDATE orbit_task SET finished_at = %s", [ended_at]))
    kinds = [kind for kind in retention.kinds() if kind.name in ("events", "receipts")]
    for days, is_behind in ((100.9, False), (101.1, True)):
        in_days(days)
        assert [retention.is_behind(kind) for kind in kinds] == [is_behind, is_behind]


def test_tasks_that_are_due_in_years_are_kept_and_do_not_hide_that_retention_is_behind(tenant: Tenant, in_days) -> None:
    distant = {"delay_ms": 3650 * DAY // 1000}
    first = submit(tenant, key="distant", **distant)
    factories.submit_many(tenant, pacing.READ_ROWS_MIN, **distant)
    finished(tenant)
    in_days(3649)
    assert retention.is_behind(TASKS)

    assert prune()["tasks"] == 1

    assert not retention.is_behind(TASKS)
    assert submit(tenant, key="distant", **distant) == first


# -- batches


def old_tasks(tenant: Tenant, number: int, *, attempts: int = 1) -> list[str]:
    """Tasks that ended 40 days ago, with attempts, events and receipts; quick to make."""
    submit(tenant)
    (pattern,) = rows_of("orbit_task")
    at = now() - 40 * DAY
    made = [ids.new_id(at) for _ in range(number)]

    def write(tx: Tx) -> None:
        columns = [c for c in vars(pattern) if c not in ("dispatch_at", "wake_at", "attention")]
        changes = {
            "state": "SUCCEEDED", "result": "1", "finished_at": at, "created_at": at, "updated_at": at,
            "available_at": at, "attempts": attempts, "max_attempts": attempts,
        }  # fmt: skip
        tx.insert(
            "orbit_task",
            columns,
            [[{**vars(pattern), **changes, "task_id": task_id}[c] for c in columns] for task_id in made],
        )
        tx.insert(
            "orbit_attempt",
            ("attempt_id", "task_id", "number", "fencing_token", "session_id", "worker_name", "node_id", "state",
             "started_at", "finished_at"),
            [
                (ids.new_id(at), task_id, number, number, "5" * 32, "w", "n", "SUCCEEDED", at, at)
                for task_id in made
                for number in range(1, attempts + 1)
            ],
        )  # fmt: skip

    run_transaction(write)
    return made


def batch_size(monkeypatch: pytest.MonkeyPatch, rows: int) -> None:
    monkeypatch.setattr(pacing, "FIRST_READ_ROWS", rows)
    monkeypatch.setattr(pacing, "rows_of_next_read", lambda before, took: rows)


@pytest.fixture
def deletes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """How many rows each DELETE took."""
    counts: list[int] = []
    execute, send = Tx.execute, Tx._send

    def watched_execute(tx: Tx, sql: str, params: Any = ()) -> int:
        rows = execute(tx, sql, params)
        if sql.startswith("DELETE"):
            counts.append(rows)
        return rows

    def watched_send(tx: Tx, statements: Any, read: Any) -> Any:
        results = send(tx, statements, read)
        counts.extend(rows for (sql, _), rows in zip(statements, results, strict=True) if sql.startswith("DELETE"))
        return results

    monkeypatch.setattr(Tx, "execute", watched_execute)
    monkeypatch.setattr(Tx, "_send", watched_send)
    return counts


@pytest.mark.parametrize(("tasks", "attempts"), [(1300, 1), (100, 30)])
def test_statements_delete_at_most_500_rows(tenant: Tenant, monkeypatch, deletes, tasks: int, attempts: int) -> None:
    old_tasks(tenant, tasks, attempts=attempts)
    batch_size(monkeypatch, pacing.ROWS_MAX)
    done = list(retention.run(TASKS))
    assert sum(batch.rows for batch in done) == tasks
    assert sum(deletes) == tasks + tasks * attempts and max(deletes) <= 500
    assert [batch.is_last for batch in done] == [False] * (len(done) - 1) + [True]


@pytest.mark.parametrize("rows", [1, 19, 20])
def test_a_batch_smaller_than_asked_for_is_the_last(tenant: Tenant, rows: int, monkeypatch) -> None:
    batch_size(monkeypatch, 20)
    old_tasks(tenant, rows)
    assert prune("tasks") == {"tasks": rows}


def test_what_may_not_go_is_walked_over(tenant: Tenant, in_days, monkeypatch) -> None:
    """The oldest ones are unfinished: they must not hide what is behind them."""
    kept = [submit(tenant) for _ in range(3)]
    for _ in range(4):
        cancel(tenant, submit(tenant))
    batch_size(monkeypatch, 2)
    in_days(31, prune)
    assert [task.task_id for task in rows_of("orbit_task", "1 = 1 ORDER BY task_id")] == kept


def test_stopped_at_any_batch_it_continues_at_the_next_run(tenant: Tenant, monkeypatch) -> None:
    batch_size(monkeypatch, 20)
    monkeypatch.setattr(pacing, "LATEST_CHUNK_START_SECONDS", 3600.0)
    old_tasks(tenant, 100)
    assert sum(batch.rows for batch in itertools.islice(retention.run(TASKS), 2)) == 40
    assert sum(batch.rows for batch in retention.run(TASKS)) == 60


def test_two_nodes_at_once_delete_each_row_once(tenant: Tenant, monkeypatch) -> None:
    batch_size(monkeypatch, 20)
    old_tasks(tenant, 100)
    rows = 0
    for pair in itertools.zip_longest(retention.run(TASKS), retention.run(TASKS)):
        rows += sum(batch.rows for batch in pair if batch)
    assert rows == 100
    assert rows_of("orbit_task", "finished_at IS NOT NULL") == []


@pytest.mark.server_only("SQLite locks no rows")
def test_a_row_that_somebody_holds_is_left_for_the_next_run(tenant: Tenant) -> None:
    made = old_tasks(tenant, 3)
    with transaction.atomic(durable=True):
        Tx().row("SELECT 1 FROM orbit_task WHERE task_id = %s FOR UPDATE", [made[1]])
        first = beside(lambda: prune("tasks")).result()
    assert (first, prune("tasks")) == ({"tasks": 2}, {"tasks": 1})


def test_dry_run_counts_and_deletes_nothing(tenant: Tenant, in_days) -> None:
    finished(tenant)
    finished(tenant)
    submit(tenant)
    in_days(31)
    before = factories.snapshot()
    wanted = prune(dry_run=True)
    assert factories.snapshot() == before
    assert (wanted["tasks"], wanted["events"], wanted["receipts"], wanted["audit"]) == (2, 6, 0, 0)
    assert prune() == wanted


# -- pace


def test_a_slow_batch_makes_the_next_one_smaller_and_a_quick_one_larger() -> None:
    assert rows_of_next_read(100, took=0.08) == 50
    assert rows_of_next_read(100, took=0.001) == 200
    assert rows_of_next_read(100, took=0.04) == 100
    assert rows_of_next_read(400, took=0.001) == pacing.ROWS_MAX == 500
    assert rows_of_next_read(30, took=1) == pacing.READ_ROWS_MIN


class Slow:
    """Every statement takes as long as is said; the clock that retention reads is this one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, seconds_a_row: float) -> None:
        self.now = 0.0
        self.statements: list[int] = []

        def delete(tx: Tx, keys: Sequence[str], cutoff: int) -> int:
            self.statements.append(len(keys))
            self.now += seconds_a_row * len(keys)
            return TASKS.delete(tx, keys, cutoff)

        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        self.kind = dataclasses.replace(TASKS, delete=delete)


@pytest.mark.parametrize("ms_a_row", [0.01, 1, 10])
def test_a_batch_ends_in_time_however_slow_the_disk_is(tenant: Tenant, monkeypatch, ms_a_row: float) -> None:
    old_tasks(tenant, 100)
    batch_size(monkeypatch, 500)
    slow = Slow(monkeypatch, seconds_a_row=ms_a_row / 1000)
    done = list(retention.run(slow.kind))
    assert sum(batch.rows for batch in done) == 100
    assert max(batch.locked_seconds for batch in done) < 0.1
    assert rows_of("orbit_task", "finished_at IS NOT NULL") == []


def test_a_batch_that_was_cut_resumes_after_its_last_row(tenant: Tenant, monkeypatch) -> None:
    old_tasks(tenant, 60)
    slow = Slow(monkeypatch, seconds_a_row=0.002)
    batches = [batch.rows for batch in retention.run(slow.kind)]
    if Tx().dialect.has_single_writer:
        assert (batches, slow.statements) == ([15, 15, 15, 15], [5] * 12)
    else:  # A batch starts with as many rows as the previous one suggests.
        assert (batches, slow.statements) == ([15, 20, 20, 5], [5, 5, 5, 20, 20, 5])


def test_a_statement_is_as_large_as_fits_into_half_of_the_time_that_is_left() -> None:
    assert pacing.rows_of_next_chunk(20, took=0.002, left=0.020) == 40  # twice as many, though 100 would fit
    assert pacing.rows_of_next_chunk(100, took=0.010, left=0.010) == 50
    assert pacing.rows_of_next_chunk(400, took=0.001, left=0.020) == pacing.ROWS_MAX
    assert pacing.rows_of_next_chunk(20, took=0.024, left=0.001) == pacing.CHUNK_ROWS_MIN == 5
    assert pacing.rows_of_next_chunk(20, took=0.0, left=0.020) == 40


@pytest.mark.parametrize(("worked", "rests"), [(0.0, 0.01), (0.05, 0.2), (10.0, 2.0)])
def test_rests_four_times_as_long_as_it_worked(worked: float, rests: float) -> None:
    assert retention.pause_seconds(worked) == rests


def test_the_loop_does_one_batch_at_a_time_and_rests_after_each(tenant: Tenant) -> None:
    old_tasks(tenant, 250)
    rests: list[float] = []
    loop = Retention(sleep=rests.append)
    steps = 0
    while loop.step():
        steps += 1
    assert steps == len(rests) >= len(retention.kinds())
    assert rows_of("orbit_task", "finished_at IS NOT NULL") == []
    assert loop.step(), "the next round begins"


def test_the_loop_restarts_after_a_failure(tenant: Tenant, monkeypatch) -> None:
    old_tasks(tenant, 3)
    loop = Retention(sleep=lambda seconds: None)
    with monkeypatch.context() as patch:
        patch.setattr(
            "tasks_app.domain.retention.batches.reading",
            lambda: (_ for _ in ()).throw(RuntimeError("the database is away")),
        )
        with pytest.raises(RuntimeError):
            loop.step()
    while loop.step():
        pass
    assert rows_of("orbit_task", "finished_at IS NOT NULL") == []


def test_a_replayed_task_stays_as_long_as_its_replay(tenant: Tenant, in_days: Callable[..., Any]) -> None:
    replay_id = replays.replay(tenant.principal, finished(tenant, Report.FAILED), key="again").task_id
    in_days(31)
    assert prune("tasks") == {"tasks": 0}

    cancel(tenant, replay_id)
    in_days(62)
    assert [prune("tasks"), prune("tasks")] == [{"tasks": 1}] * 2


def failed_workflow_with_a_child(tenant: Tenant, **fields: Any) -> tuple[str, str]:
    parent = factories.running(tenant, **fields)
    child_id = factories.submit_child(tenant, parent)
    factories.step(parent, "gather 1")
    finish(run_one(tenant), Report.FAILED)
    dismiss(tenant.principal, child_id, revision=row(child_id).revision, reason="seen", actor=SYSTEM)
    finish(parent, Report.FAILED)
    return parent.task.task_id, child_id


def test_children_stay_for_as_long_as_their_workflow_can_be_replayed(tenant: Tenant, in_days) -> None:
    family = failed_workflow_with_a_child(tenant)
    in_days(89.9, prune)
    assert {task.task_id for task in rows_of("orbit_task")} == set(family)
    in_days(90.1, prune)
    assert count("orbit_task") == 0


@pytest.mark.parametrize("is_replayed", [False, True])
def test_children_stay_while_their_workflow_halts_a_sequence_or_is_replayed(
    tenant: Tenant, in_days, is_replayed
) -> None:
    parent_id, child_id = failed_workflow_with_a_child(tenant, sequence_key="customer")
    if is_replayed:
        replays.replay(tenant.principal, parent_id, key="again", actor=SYSTEM)
    in_days(100, prune)
    assert row(child_id).state == "FAILED"


@pytest.mark.parametrize("days", [8, 89.9])
def test_the_replays_of_children_stay_as_long_as_their_workflow(tenant: Tenant, in_days, days) -> None:
    parent_id, child_id = failed_workflow_with_a_child(tenant)
    first = replays.replay(tenant.principal, child_id, key="first", actor=SYSTEM).task_id
    cancel(tenant, first)
    second = replays.replay(tenant.principal, first, key="second", actor=SYSTEM).task_id
    finish(run_one(tenant))
    in_days(days, prune)
    assert {task.task_id for task in rows_of("orbit_task")} == {parent_id, child_id, first, second}
    for _ in range(3):
        in_days(90.1, prune)
    assert count("orbit_task") == 0
