"""The migrations that repair what earlier servers have stored. Each test runs them twice, in small batches."""

from importlib import import_module

import pytest
from django.apps import apps
from django.db import connection

from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.queries import event_feed
from tasks_app.domain.upkeep import checks
from tasks_app.domain.upkeep.rechecks import recheck_sequences
from tasks_app.models import CountPart, Ending, Erasure, Node, Queue, Task, TaskTag
from tasks_app.rules.submission_request import Debounce
from tasks_app.states import TaskState
from tests.support.domain.consistency import assert_sound
from tests.support.domain.servers import register_node
from tests.tasks_app import factories as f
from tests.tasks_app.domain.core.test_watches import celery_task, failed, listed, of_celery, settled, settlements

pytestmark = pytest.mark.each_engine
migration = import_module("tasks_app.migrations.0059_repairs_after_older_servers")
endings = import_module("tasks_app.migrations.0064_endings")


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(migration, "BATCH_ROWS", 2)
    monkeypatch.setattr(endings, "BATCH_ROWS", 2)


@pytest.fixture(autouse=True)
def old_failures(database):
    """The table that a later migration drops."""
    f.execute("CREATE TABLE orbit_failure AS SELECT task_id, queue_id, revision watch_id FROM orbit_task WHERE 1 = 0")
    yield
    f.execute("DROP TABLE orbit_failure")


def migrate():
    for _ in range(2):
        migration.repair(apps, connection.schema_editor())
    for _ in range(2):
        endings.fill(apps, connection.schema_editor())


def test_a_queue_with_parts_is_counted_again_and_returns_if_it_was_deleted_with_tasks(tenant):
    f.running(tenant)
    f.in_state(tenant, TaskState.UNKNOWN)
    f.in_state(tenant, TaskState.SUCCEEDED)
    f.in_state(tenant, TaskState.SCHEDULED)
    waiting = f.submit(tenant)
    f.submit(tenant, queue_id=f.make_queue(tenant))
    queue = Queue.objects.filter(pk=tenant.queue_id)
    queue.update(unfinished=0, running=0, parts_folded_at=f.now(), deleted_at=f.now(), max_unfinished=0)
    f.execute("UPDATE orbit_application SET unfinished = 1, running = 0")
    CountPart.objects.create(queue_id=tenant.queue_id, application_id=queue.get().application_id, unfinished=7)

    migrate()

    assert queue.values_list("unfinished", "running", "deleted_at", "max_unfinished").get() == (4, 1, None, None)
    assert (f.application_row(tenant).unfinished, CountPart.objects.count()) == (5, 0)
    assert f.claim_ids(tenant) == [waiting]
    assert_sound()


def test_each_unrecorded_failure_since_the_watch_is_recorded_unless_it_was_confirmed(tenant, strict_tenant):
    failed(tenant)
    listed(tenant)
    ended = [f.id_of(f.in_state(tenant, TaskState(name))) for name in ("FAILED", "CANCELED", "EXPIRED")]
    confirmed = failed(tenant)
    f.in_state(tenant, TaskState.SUCCEEDED)
    f.cancel(tenant, f.submit(tenant, handler="other"))
    failed(strict_tenant)
    for _ in range(2):
        f.submit(tenant, debounce=Debounce("k", 60_000, None))
    replays.replay(tenant.principal, ended[0], key="undone")
    replays.undo(tenant.principal, ended[0], actor=SYSTEM)
    Ending.objects.all().delete()
    f.execute("INSERT INTO orbit_failure VALUES (%s, %s, %s)", [confirmed, tenant.queue_id, migration.CONFIRMED])
    Node.objects.filter(pk=register_node()).update(version="1.8.0", state="STOPPED", heartbeat_at=f.now())

    migrate()

    assert (listed(tenant), Ending.objects.count()) == (ended, len(ended))


def test_a_handled_failure_does_not_return_if_every_server_recorded_failures(tenant):
    listed(tenant)
    failed(tenant)
    Ending.objects.all().delete()
    Node.objects.filter(pk=register_node()).update(version="1.10.0")

    migrate()

    assert listed(tenant) == []


def test_the_endings_that_a_cursor_may_not_have_passed_are_listed(tenant, monkeypatch):
    monkeypatch.setattr(endings, "CELERY_POSITIONS", 1)
    settled(tenant)
    celery_task(tenant, TaskState.FAILED)  # long since read
    celery_task(tenant, TaskState.CANCELED)
    event_feed.assign_positions(tenant.namespace_id)
    f.reconcile(tenant, celery_task(tenant, TaskState.UNKNOWN), Decision.SUCCEEDED)
    celery_task(tenant, TaskState.SUCCEEDED)
    settled(tenant, Decision.FAILED)
    settled(tenant, Decision.RETRY)
    recorded = settlements(tenant), of_celery(tenant)[1:]
    Ending.objects.all().delete()

    migrate()

    assert (settlements(tenant), of_celery(tenant)) == recorded
    assert [len(found) for found in recorded] == [2, 4]


@pytest.mark.parametrize("report", [Report.SUCCEEDED, Report.FAILED])
def test_sequences_continue_or_halt_after_their_heads_have_ended(tenant, report):
    heads = [f.running(tenant, sequence_key=key) for key in "abc"]
    seconds = [f.submit(tenant, sequence_key=key) for key in "abc"]
    for head, key in zip(heads, "abc", strict=True):
        f.set_columns(head, sequence_key=None)  # A server before 1.9.0 does not read the column.
        f.finish(head, report)
        f.set_columns(head, sequence_key=key)
    assert sum("is stuck" in finding.text for finding in checks.run_check("sequences")) == 3

    migrate()
    recheck_sequences()

    assert sorted(f.claim_ids(tenant, limit=5)) == (seconds if report is Report.SUCCEEDED else [])
    assert list(checks.run_check("sequences")) == []


def test_a_sound_sequence_keeps_its_order(tenant):
    head = f.running(tenant, sequence_key="k")
    second, _third = f.submit_many(tenant, 2, sequence_key="k")

    migrate()
    recheck_sequences()

    assert f.claim_ids(tenant, limit=5) == []
    f.finish(head)
    assert f.claim_ids(tenant, limit=5) == [second]


def test_tag_rows_get_their_handlers_and_final_states(tenant):
    for state in (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED, TaskState.READY):
        f.in_state(tenant, state, tags=("a", "b", "c"))
    f.submit(f.make_tenant(), tags=("a",))
    complete = set(TaskTag.objects.values_list())
    TaskTag.objects.update(final_state="")
    accepted_by_newer_server = Task.objects.get(state=TaskState.FAILED).pk
    TaskTag.objects.exclude(task_id=accepted_by_newer_server).update(handler_ref=0)

    migrate()

    assert set(TaskTag.objects.values_list()) == complete


def test_the_replays_and_descendants_of_a_sensitive_task_become_sensitive(tenant):
    original = failed(tenant, sensitive=True)
    replay = replays.replay(tenant.principal, original, key="again").task_id
    child = f.id_of(f.submit_child(tenant, f.run_one(tenant)))
    f.submit(tenant)
    Task.objects.exclude(pk=original).update(is_sensitive=None)
    Erasure.objects.exclude(pk=original).delete()

    migrate()

    sensitive = set(Task.objects.filter(is_sensitive=True).values_list("pk", flat=True))
    assert sensitive == set(Erasure.objects.values_list("pk", flat=True)) == {original, replay, child}
