"""A web process reads Orbit's tables before they are migrated to its release, without a node."""

from datetime import timedelta

import pytest
from django.db import transaction

from orbit_sdk import ChildCounts
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.site.outbox_search import exact_matches
from orbit_sdk.contrib.django.site.task_states import TaskStatus, task_statuses
from tests.support.sdk.backend import fresh_tasks, settings_of
from tests.support.sdk.derived_site import PROJECT, derived_site
from tests.support.server import manage
from tests.support.worker_sockets import WorkerSocket

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
LAST_MIGRATIONS = {"1.9.0": "0047", "1.8.0": "0041"}


def succeed(site, orbit, task_id, result):
    task = orbit.get_task(task_id)
    worker = WorkerSocket(site.server.websocket_url, orbit.credentials.token)
    worker.hello([task.queue_id], handlers=[(task.handler, "v1")])
    (offer,) = worker.offers(1)
    worker.start(offer)
    worker.finish(offer, "SUCCEEDED", result=result)
    worker.close()


def test_every_read_works_on_the_schemas_of_earlier_releases(django_db_setup, django_db_blocker, settings, monkeypatch):
    monkeypatch.setattr("orbit_sdk.contrib.django.site.task_states.READ_SECONDS", 60)
    settings.TASKS = settings_of(NODE={})
    tasks = fresh_tasks()
    backend = tasks.add.get_backend()
    with django_db_blocker.unblock(), derived_site() as site, backend.client:
        done, handle = tasks.add.enqueue(1, 2), tasks.greet.delay("Ada")
        with OrbitBackend("default", {"OPTIONS": {"NODE": {"URL": site.server.url}}}).client as orbit:
            Relay(orbit).run_once()
            succeed(site, orbit, done.id, 3)
            succeed(site, orbit, handle.id, "Hello")
            expected = orbit.get_task(done.id)
            tagged = tasks.add.using(tags="stored").enqueue(6, 7)
            Relay(orbit).run_once()
        site.server.stop()
        entry = OutboxEntry.objects.get(task_id=expected.task_id)
        # Only Orbit's tables can now lead the admin's search from the task ID to the entry.
        OutboxEntry.objects.filter(pk=entry.pk).update(next_attempt_at=entry.updated_at + timedelta(days=1))

        for release, migration in LAST_MIGRATIONS.items():
            manage(site.database_url, "migrate", "tasks_app", migration)
            unsent = tasks.add.using(tags=release).enqueue(4, 5)

            with transaction.atomic(using=PROJECT):
                result = tasks.add.get_result(done.id)
                assert (result.wait(0).return_value, result.attempts, result.progress) == (3, 1, None)
                assert result.child_counts() == ChildCounts(0, 0, 0, 0)
                assert backend.reader.task(done.id).raw == expected.raw
                assert tasks.app.get_result(handle.id).get(0) == "Hello"
                assert [found.id for found in backend.find_results(tag=release)] == [unsent.id]
                assert backend.find_results(tag=release, before=done.id) == []
                assert backend.reader.cancelable_with_tag(release) == {}
                with_tag = [tagged.id] if release == "1.9.0" else []
                found = backend.find_results(tag="stored", task=tasks.add, status="READY")
                assert [result.id for result in found] == with_tag
                assert len(backend.reader.cancelable_with_tag("stored")) == len(with_tag)
            assert list(task_statuses("", [entry])) == [TaskStatus(entry.task_id, "SUCCEEDED", 1)]
            assert exact_matches(entry.task_id) == [entry]
