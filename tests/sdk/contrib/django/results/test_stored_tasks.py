"""Counts the rows of Orbit's tables that a project reads for a search by tag."""

import pytest
from django.db import connection

from orbit_sdk.contrib.django.results.stored_tasks import OrbitTables, StoredTasks
from orbit_sdk.tasks.reading import TagSearch
from tasks_app.models import Namespace
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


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
