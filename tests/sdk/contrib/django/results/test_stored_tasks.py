"""What a project reads from Orbit's tables, and how many rows that takes."""

import pytest
from django.db import connection

from orbit_sdk import WaitingFor
from orbit_sdk.contrib.django.results.stored_tasks import OrbitTables, StoredTasks
from orbit_sdk.tasks.reading import TagSearch
from tasks_app.contract.rulings import Report
from tasks_app.instants import to_datetime
from tasks_app.models import Namespace
from tasks_app.rules.attempt_items import Snooze, Wait
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


def test_only_a_current_wait_of_the_tasks_own_code_is_reported(tenant):
    namespace = Namespace.objects.get(pk=tenant.namespace_id)
    stored = StoredTasks(OrbitTables(connection, ""), namespace.application.name, namespace.name)
    later = f.now() + 3600 * f.SECOND
    approval, woken, parent, snoozed, backing_off = (f.running(tenant, retry=f.SAFE) for _ in range(5))
    f.submit(tenant, **f.child_of(parent))

    f.wait(approval, "yes", "no", until=later)
    f.wait(woken, "go")
    f.signal(tenant, woken, "go")
    f.wait(parent, children=True)
    f.finish(snoozed, Report.WAITING, snooze=Snooze(60_000))
    f.finish(backing_off, Report.WAITING, wait=Wait(later), error_code="BUSY")

    assert stored.waiting_for(f.id_of(approval)) == WaitingFor(("yes", "no"), until=to_datetime(later))
    assert stored.waiting_for(f.id_of(parent)) == WaitingFor(children=True)
    assert {stored.waiting_for(f.id_of(task)) for task in (woken, snoozed, backing_off)} == {WaitingFor()}
    assert stored.waiting_for("0" * 32) is None


def test_a_large_tag_does_not_add_to_the_rows_read_for_one_task(tenant):
    namespace = Namespace.objects.get(pk=tenant.namespace_id)
    stored = StoredTasks(OrbitTables(connection, ""), namespace.application.name, namespace.name)
    job = f.submit(tenant, handler="job", tags=("me",))

    def search():
        assert [found.task.task_id for found in stored.with_tag(TagSearch("me", 20, ["job"]))] == [job]

    def work_after(tasks):
        f.backlog(f.submit(tenant), tasks)
        f.execute(
            "INSERT INTO orbit_task_tag (namespace_id, tag, task_id, handler_ref)"
            " SELECT namespace_id, 'me', task_id, handler_ref FROM orbit_task"
            " WHERE task_id NOT IN (SELECT task_id FROM orbit_task_tag)"
        )
        return min(work_of(search) for _ in range(2))

    few = work_after(100)
    assert_not_more(work_after(1000), few)
