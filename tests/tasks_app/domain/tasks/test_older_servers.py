"""Newer servers make up for what a server before 1.9.0 leaves out when it ends a task."""

from datetime import timedelta

import pytest
from django.db.models import F

from lifecycle_app.domain import ownership
from orbit_project.serving.idle_poll import idle_loops
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tasks.controls import replays
from tasks_app.domain.tasks.ledger import failure_watches
from tasks_app.domain.tasks.ledger.failure_watches import confirm
from tasks_app.domain.tasks.sweeps.sequence_rechecks import recheck_sequences
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.domain.upkeep.sequences import catch_up_with_older_servers
from tasks_app.ids import new_id
from tasks_app.models import Erasure, Failure, Node, Task
from tasks_app.rules.debounce import Debounce
from tasks_app.rules.endings import Report
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.domain.tasks.test_failure_watches import failed, listed

pytestmark = pytest.mark.each_engine


@pytest.fixture(autouse=True)
def old_server(tenant):
    now = database_now_us()
    Node.objects.create(
        node_id="old", incarnation=new_id(now), version="1.8.0", state="SERVING", started_at=now, heartbeat_at=now
    )


def test_each_unrecorded_failure_since_the_watch_is_listed_once(tenant, strict_tenant):
    failed(tenant)
    listed(tenant)
    ended = [f.id_of(f.in_state(tenant, TaskState(name))) for name in ("FAILED", "CANCELED", "EXPIRED")]
    f.in_state(tenant, TaskState.SUCCEEDED)
    f.cancel(tenant, f.submit(tenant, handler="other"))
    failed(strict_tenant)
    for _ in range(2):
        f.submit(tenant, debounce=Debounce("k", 60_000, None))
    replays.replay(tenant.principal, ended[0], key="undone")
    replays.undo(tenant.principal, ended[0], actor=SYSTEM)
    Failure.objects.all().delete()  # That server writes no such rows.

    assert listed(tenant) == ended
    confirm(tenant.principal, ended)
    assert listed(tenant) == []


def test_failures_are_found_after_a_new_server_has_taken_the_name(tenant):
    listed(tenant)
    task_id = failed(tenant)
    Failure.objects.all().delete()

    ownership.beat(ownership.Owner("old"), roles="api", take_name=True)

    assert listed(tenant) == [task_id]


def test_a_long_search_continues_with_the_next_request(tenant, monkeypatch):
    monkeypatch.setattr(failure_watches, "_EVENTS_MAX", 2)
    monkeypatch.setattr(failure_watches, "_COMMIT_LAG", timedelta(0))
    monkeypatch.setattr(failure_watches, "_ID_LEAD", timedelta(milliseconds=1))
    listed(tenant)
    ended = [failed(tenant) for _ in range(3)]
    Failure.objects.all().delete()

    pages = [listed(tenant) for _ in range(20)]

    assert len(pages[0]) < len(ended)
    assert pages[-1] == ended


def test_a_confirmed_failure_does_not_keep_sensitive_arguments(tenant):
    listed(tenant)
    task_id = failed(tenant, sensitive=True)
    f.set_columns(task_id, dismissed_at=f.now())
    confirm(tenant.principal, [task_id])
    Erasure.objects.update(due_at=f.now())

    erase_due()

    assert f.row(task_id).erased_at is not None


def test_a_sequence_goes_on_after_that_server_has_ended_its_head(tenant):
    head, second = f.running(tenant, sequence_key="k"), f.submit(tenant, sequence_key="k")
    f.set_columns(head, sequence_key=None)  # That server does not read the column.
    f.finish(head, Report.SUCCEEDED)
    f.set_columns(head, sequence_key="k")
    assert "older servers" not in idle_loops()

    catch_up_with_older_servers()
    recheck_sequences()

    assert Task.objects.get(pk=f.id_of(second)).state == TaskState.READY
    Node.objects.update(heartbeat_at=F("heartbeat_at") - 3_600_000_000)
    assert "older servers" in idle_loops()
