"""Runs the queries with which the restore guide compares a restored database with the one that it replaced."""

import re
from collections.abc import Iterator

import pytest
from django.db import connection

from tasks_app.domain.tasks import replays
from tasks_app.rules.attempt_items import StepEvent
from tasks_app.rules.endings import Report
from tasks_app.states import TaskState
from tests.support.server import ROOT
from tests.tasks_app import factories as f
from tests.tasks_app.factories import SAFE, Tenant

GUIDE = (ROOT / "docs/production/backups.md").read_text()

pytestmark = pytest.mark.each_engine


def rows_of(heading: str) -> list[tuple]:
    """The `backup_` tables are the restored database, and the real tables are the copy named `latest`."""
    (sql,) = re.findall(rf"### {heading}\n.*?```sql\n(.*?)```", GUIDE, re.DOTALL)
    with connection.cursor() as cursor:
        cursor.execute(sql.replace(" orbit_", " backup_").replace("latest.orbit_", "orbit_"))
        return list(cursor.fetchall())


def found_by(heading: str) -> set[str]:
    return {task_id for task_id, *_ in rows_of(heading)}


@pytest.fixture
def back_up(tenant: Tenant) -> Iterator:
    def copy_tables() -> None:
        columns = "task_id, state, attempts, parent_task_id, replayed_as, dismissed_at"
        f.execute(f"CREATE TEMPORARY TABLE backup_task AS SELECT {columns} FROM orbit_task")
        f.execute("CREATE TEMPORARY TABLE backup_step AS SELECT step_id, state FROM orbit_step")

    yield copy_tables
    f.execute("DROP TABLE IF EXISTS backup_task")
    f.execute("DROP TABLE IF EXISTS backup_step")


def failed(tenant: Tenant) -> str:
    return f.row(f.in_state(tenant, TaskState.FAILED)).task_id


def test_lost_tasks_are_the_unfinished_tasks_and_dead_letters_submitted_after_the_backup(tenant: Tenant, back_up):
    parent = f.running(tenant)
    back_up()
    f.in_state(tenant, TaskState.SUCCEEDED)
    dead_letter = failed(tenant)
    replay = replays.replay(tenant.principal, failed(tenant), key="again").task_id
    child = f.submit_child(tenant, parent)

    assert found_by("Finding lost tasks") == {dead_letter, replay, child}


def test_steps_and_signals_are_found_even_within_the_attempt_that_was_backed_up(tenant: Tenant, back_up):
    workflow = f.running(tenant, retry=SAFE)
    f.step(workflow, "price")
    f.step(workflow, "charge", StepEvent.BEGUN)
    f.step(workflow, "charge", StepEvent.UNDONE)
    back_up()
    f.step(workflow, "charge", StepEvent.BEGUN)
    f.step(workflow, "charge", StepEvent.DONE, "7")
    f.signal(tenant, workflow, "approved", "true")

    assert rows_of("Finding lost steps and signals") == [
        (workflow.task.task_id, "charge", "DONE", 1, "7"),
        (workflow.task.task_id, "signal:approved", "SIGNAL", 0, "true"),
    ]


def test_lost_children_that_have_started_or_were_canceled_would_run_again(tenant: Tenant, back_up):
    parent = f.running(tenant)
    f.finish(f.running(tenant, **f.child_of(parent)))
    back_up()
    finished = f.running(tenant, **f.child_of(parent))
    f.finish(finished)
    canceled, _queued = f.submit_child(tenant, parent), f.submit_child(tenant, parent)
    f.cancel(tenant, canceled)

    assert found_by("Finding children that would run again") == {finished.task.task_id, canceled}


def test_the_lost_steps_of_a_replayed_workflow_are_listed_only_for_its_replay(tenant: Tenant, back_up):
    workflow = f.running(tenant)
    back_up()
    f.step(workflow, "charge")
    f.finish(workflow, Report.FAILED)
    replay = replays.replay(tenant.principal, workflow.task.task_id, key="again")

    assert found_by("Finding lost steps and signals") == {replay.task_id}


def test_dead_letters_that_were_handled_after_the_backup_are_outdated(tenant: Tenant, back_up):
    replayed, dismissed, _still_dead = (failed(tenant) for _ in range(3))
    on_last_attempt = f.running(tenant)
    back_up()
    replays.replay(tenant.principal, replayed, key="again")
    replays.dismiss(tenant.principal, dismissed, revision=f.row(dismissed).revision, reason="old", actor=f.SYSTEM)
    f.finish(on_last_attempt)
    f.execute("UPDATE backup_task SET state = 'FAILED' WHERE state = 'RUNNING'")  # Its lease expires after the restore.

    assert found_by("Finding outdated dead letters") == {replayed, dismissed, on_last_attempt.task.task_id}


def test_tasks_that_started_or_ended_after_the_backup_would_run_again(tenant: Tenant, back_up):
    f.in_state(tenant, TaskState.SUCCEEDED)
    f.submit(tenant, delay_ms=3_600_000)
    canceled = f.submit(tenant, delay_ms=3_600_000)
    queued = f.submit_many(tenant, 2)
    back_up()
    f.cancel(tenant, canceled)
    finished, _still_running = f.run_all(tenant, 2)
    f.finish(finished)

    assert found_by("Finding tasks that would run again") == {canceled, *queued}
