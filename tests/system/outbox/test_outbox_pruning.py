"""Both relays delete an entry, and release its generated key, once Orbit has deleted its succeeded task."""

from datetime import timedelta

import pytest
from django.db.models import F

from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import Outbox
from orbit_sdk import NotFound
from orbit_sdk.contract.idempotency_keys import is_outbox_key, new_outbox_key
from orbit_sdk.contract.outbox import pruning
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import app_handles
from orbit_sdk.contrib.django.relay import Relay
from tasks_app.contract.rulings import Report
from tasks_app.domain.retention import Retention, succeeded_tasks
from tasks_app.models import IdempotencyRecord, Namespace
from tests.support.domain.retention import count, finished, prune, retain, upgrade
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.support.sdk.backend import fresh_tasks
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.relays import SUPERSEDED, client_of, collected_database, write
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


class Project:
    def __init__(self, kind, tenant, in_days):
        self.tenant, self._in_days, self._day = tenant, in_days, 0
        self._retention = Retention(sleep=lambda seconds: None)
        if kind == "sdk":
            self._relay = Relay(client_of(tenant))
            self.send, self._prune = self._relay.run_once, lambda: self._relay._prune_if_due(None)
        else:
            namespace = Namespace.objects.get(pk=tenant.namespace_id)
            self._relay = Outbox(OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database()))
            self.send, self._prune = self._relay.send, self._relay._pruner.step_if_due

    def run(self, key, report=Report.SUCCEEDED):
        write(key, queue="main")
        self.send()
        f.finish(f.run_one(self.tenant), report, retryable=False)
        return key

    def prune_on(self, day):
        passed, self._day = timedelta(days=day - self._day), day
        OutboxEntry.objects.update(**{name: F(name) - passed for name in ("next_attempt_at", "updated_at")})
        self._in_days(day)
        while self._retention.step():
            pass
        if passed:
            self._relay._pruner._revisit_at = 0
        self._relay._pruner._due_at = 0
        while self._prune():
            pass
        return set(OutboxEntry.objects.values_list("key", flat=True))


@pytest.fixture(params=["sdk", "node"])
def project(request, transactional_db, in_days):
    return Project(request.param, f.make_tenant(), in_days)


def test_entries_follow_their_tasks_and_kept_ones_are_not_asked_about_again(project, monkeypatch):
    failed = {project.run(new_outbox_key(), Report.FAILED) for _ in range(3)}
    monkeypatch.setattr(pruning, "KEYS_MAX", 2)
    monkeypatch.setattr("tasks_app.contract.outbox.pruning.KEYS_MAX", 2)
    succeeded = {project.run(new_outbox_key()), project.run("mine")}
    OutboxEntry.objects.update(next_attempt_at=OutboxEntry.objects.first().next_attempt_at)
    assert project.prune_on(6.9) == failed | succeeded
    assert project.prune_on(7.1) == project.prune_on(29.9) == failed

    asked, release = [], succeeded_tasks.release_generated_keys
    monkeypatch.setattr(
        succeeded_tasks, "release_generated_keys", lambda caller, keys: asked.extend(keys) or release(caller, keys)
    )
    assert (project.prune_on(29.9), asked) == (failed, [])
    assert project.prune_on(30.1) == set()
    assert set(IdempotencyRecord.objects.values_list("idempotency_key", flat=True)) == failed | {"mine"}


@pytest.mark.parametrize(("given", "days"), [({}, 30), ({"SUCCEEDED": 45}, 45)])
def test_an_existing_outbox_keeps_its_period_until_the_setting_is_given(project, settings, given, days):
    key = project.run(new_outbox_key())
    upgrade()
    retain(settings, **given)
    assert (project.prune_on(days - 0.1), project.prune_on(days + 0.1)) == ({key}, set())


def test_an_entry_that_is_sent_again_late_creates_no_second_task(project):
    project.run(new_outbox_key())
    task_id = OutboxEntry.objects.get().task_id
    OutboxEntry.objects.update(state="PENDING", task_id="")  # The relay died before it recorded the receipt.
    project.prune_on(20)
    project.send()
    assert (OutboxEntry.objects.get().task_id, count("orbit_task")) == (task_id, 0)


def test_an_old_entry_that_was_just_sent_keeps_its_key_for_a_second_relay(project):
    key = project.run(new_outbox_key())
    OutboxEntry.objects.update(state="PENDING", task_id="")
    project.prune_on(10)
    project.send()
    assert (project.prune_on(10), count("orbit_idempotency_record")) == ({key}, 1)
    assert (project.prune_on(17.1), count("orbit_idempotency_record")) == (set(), 0)


def test_superseded_entries_expire_although_no_sent_one_gets_that_old(project):
    write("superseded")
    OutboxEntry.objects.update(**SUPERSEDED)
    project.prune_on(29)
    key = project.run(new_outbox_key())
    assert project.prune_on(31) == {key}


def test_row_counts_stop_growing_under_sustained_load(project, settings):
    retain(settings, SUCCEEDED=2)
    tables, counts = ("task", "attempt", "event", "audit_entry", "idempotency_record", "outbox_outboxentry"), []
    for step in range(1, 7):
        project.run(new_outbox_key())
        project.prune_on(step * 0.75)
        counts.append([count(f"orbit_{table}") for table in tables])
    assert counts[2:] == [counts[1]] * 4


def test_the_api_says_that_a_task_may_have_been_deleted(tenant, in_days):
    task_id = finished(tenant)
    in_days(8, prune)
    with pytest.raises(NotFound, match="deleted after its retention period"):
        client_of(tenant).get_task(task_id)


def test_deleted_results_and_handles_say_so_instead_of_waiting(db, orbit, monkeypatch):
    tasks = fresh_tasks()
    result = tasks.add.enqueue(1, 2)
    tasks.add.get_backend().enqueue_many(tasks.add, [((1, 2), {})])
    recent = tasks.greet.delay("a")
    orbit.run_pending()
    found = tasks.greet.app.get_result(recent.id)
    monkeypatch.setattr(app_handles, "SHORTEST_PERIOD", timedelta())
    old = tasks.greet.delay("b")
    orbit.run_pending()
    assert all(is_outbox_key(entry.key) for entry in OutboxEntry.objects.all())

    for delete in (orbit.store.tasks.clear, OutboxEntry.objects.all().delete):
        delete()
        for read in (result.refresh, lambda: tasks.add.get_result(result.id)):
            with pytest.raises(compat.TaskResultDoesNotExist, match="deleted after its retention period"):
                read()
        for handle in (found, old):
            with pytest.raises(NotFound):
                handle.get(timeout=0)
