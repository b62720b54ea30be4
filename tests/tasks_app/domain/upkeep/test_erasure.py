"""When the payload of a sensitive task is erased, and what goes with it."""

import json

import pytest
from django.db import connection

from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.core.attempts import logs
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.errors import FailedPrecondition, IdempotencyConflict
from tasks_app.models import Erasure, Event
from tasks_app.rules.submission_request import Debounce
from tasks_app.states import TaskState
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine
SECRET = '"s3cret-link"'
SENSITIVE = {"payload": SECRET, "sensitive": True}


def kept() -> set[str]:
    """The tasks that have the secret after all erasures were checked."""
    Erasure.objects.update(due_at=f.now())
    erase_due()
    return {row.task_id for row in f.rows_of("orbit_task") if row.payload == SECRET}


def test_success_erases_every_quotation_and_the_key_still_deduplicates(tenant):
    task = f.running(tenant, key="k", retry=f.SAFE_AT_ONCE, **SENSITIVE)
    f.renew(task, percent=5, message=SECRET)
    logs.append([logs.Lines(task.task.attempt_id, SECRET)])
    f.finish(task, Report.FAILED, error_message=SECRET, error_details=SECRET)
    f.finish(task, result=SECRET)  # a late report
    task = f.run_one(tenant)
    f.step(task, "render", result=SECRET)
    assert kept() and task.payload == SECRET
    f.finish(task)

    erase_due()

    assert [name for name in connection.introspection.table_names() if "s3cret" in repr(f.rows_of(name))] == []
    assert f.accept(tenant, key="k", retry=f.SAFE_AT_ONCE, **SENSITIVE).receipt.deduplicated
    with pytest.raises(IdempotencyConflict):
        f.accept(tenant, key="k", retry=f.SAFE_AT_ONCE, payload=SECRET)


def test_a_failed_task_is_erased_with_its_replay(tenant):
    failed = f.id_of(f.in_state(tenant, TaskState.FAILED, **SENSITIVE))
    replays.replay(tenant.principal, failed, key="undone")
    replays.undo(tenant.principal, failed, actor=SYSTEM)
    assert kept() == {failed}
    replay = replays.replay(tenant.principal, failed, key="again").task_id
    f.finish(f.run_one(tenant))
    kept()
    assert not kept() and not Erasure.objects.exists()
    assert replays.replay(tenant.principal, failed, key="again").task_id == replay


def test_dismissed_and_superseded_tasks_are_erased_and_cannot_be_replayed(tenant):
    failed = f.id_of(f.in_state(tenant, TaskState.FAILED, **SENSITIVE))
    replays.dismiss(tenant.principal, failed, revision=f.row(failed).revision, reason="obsolete", actor=SYSTEM)
    superseded, last = (f.submit(tenant, debounce=Debounce("k", 60_000, None), **SENSITIVE) for _ in range(2))
    f.cancel(tenant, last)
    assert kept() == {last}
    for task_id in (failed, superseded):
        with f.refused(FailedPrecondition, "erased"):
            replays.replay(tenant.principal, task_id, key=task_id)


def test_a_child_inherits_the_option_and_is_erased_with_its_parent(tenant):
    parent = f.running(tenant, **SENSITIVE)
    child = f.submit_child(tenant, parent, payload=SECRET)
    f.finish(f.run_one(tenant))
    assert f.row(child).is_sensitive and child in kept()
    f.finish(parent)
    assert not kept()


def test_a_reconciled_task_keeps_its_payload_for_a_day(tenant):
    f.reconcile(tenant, f.in_state(tenant, TaskState.UNKNOWN, **SENSITIVE), Decision.SUCCEEDED)
    assert kept()
    f.execute("UPDATE orbit_event SET created_at = created_at - %s", [86_400 * f.SECOND])
    assert not kept()


def test_the_errors_that_a_gather_recorded_are_erased(tenant):
    task = f.running(tenant, **SENSITIVE)
    f.step(task, "gather 1", result=json.dumps({"parent": f.id_of(task), "children": ""}))
    f.step(task, "gather 1:ended", result=json.dumps([{"error": {"code": "REFUSED", "message": SECRET}}]))
    f.finish(task)
    assert not kept() and "s3cret" not in repr(f.rows_of("orbit_step"))


def test_a_report_that_arrives_after_the_erasure_keeps_only_its_outcome(tenant):
    lost = f.running(tenant, retry=f.SAFE_AT_ONCE, **SENSITIVE)
    f.lose(lost)
    f.finish(f.run_one(tenant))
    assert not kept()
    f.finish(lost, Report.FAILED, error_message=SECRET)
    assert {row.late_report for row in f.rows_of("orbit_attempt")} == {None, '{"outcome": "FAILED"}'}


def test_readers_of_the_feed_still_get_the_percentage(tenant):
    task = f.running(tenant, **SENSITIVE)
    f.renew(task, percent=5, message=SECRET)
    f.finish(task)
    assert not kept()
    assert json.loads(Event.objects.get(type="PROGRESS").data) == {"percent": 5, "message": None}
