"""`GET /v1/ready-handlers`: what a worker compares with its own handlers."""

import pytest
from django.db import connection

from tasks_app.domain.queries import due_work
from tests.support.domain.query_costs import BACKLOG, assert_not_more, work_of
from tests.support.domain.table_statistics import analyze_tables, misleading_statistics  # noqa: F401
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


def test_each_queue_lists_the_handlers_of_its_ready_tasks_once(tenant, caller, foreign_caller):
    f.running(tenant, resource_key="held")
    f.submit(tenant, handler="later", delay_ms=600_000)
    f.submit(tenant, handler="a", resource_key="held")
    f.submit(tenant, handler="b", resource_key="free")
    f.submit_many(tenant, 2, handler="b")
    f.submit(tenant, handler="b", handler_version="2", fairness_key="key")
    empty_queue = f.make_queue(tenant)

    first = caller.get("/v1/ready-handlers?limit=1").expect(200).data
    second = caller.get(f"/v1/ready-handlers?cursor={first['next_cursor']}").expect(200).data

    handlers = [{"handler": name, "handler_version": own} for name, own in [("a", "1"), ("b", "1"), ("b", "2")]]
    assert first["items"] == [{"queue_id": tenant.queue_id, "handlers": handlers}]
    assert second == {"items": [{"queue_id": empty_queue, "handlers": []}], "next_cursor": None}
    assert [item["handlers"] for item in foreign_caller.get("/v1/ready-handlers").data["items"]] == [[]]


@pytest.mark.usefixtures("misleading_statistics")
@pytest.mark.parametrize("analyzed", [False, True])
def test_the_list_does_not_read_the_backlog(tenant, analyzed):
    def read():
        due_work.page_of_ready_handlers(tenant.principal, limit=10, after=None)

    f.submit(tenant, handler="idle", delay_ms=600_000)
    f.submit(tenant)
    if analyzed and connection.vendor != "sqlite":
        analyze_tables()
    alone = work_of(read)
    f.backlog(f.submit(tenant), BACKLOG)
    assert_not_more(work_of(read), alone)
