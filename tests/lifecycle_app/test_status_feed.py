"""Status changes of operations in the event feed."""

import os

import pytest

from lifecycle_app.domain import status_feed
from lifecycle_app.models import Notification
from orbit_sdk import OrbitClient
from tasks_app import ids
from tests.lifecycle_app.site import Site, make_site
from tests.support.server import ServerProcess
from tests.support.serving.subscribers import receive, subscribe
from tests.tasks_app.factories import submit

pytestmark = pytest.mark.each_engine


def read_all(site: Site, *, limit: int, after: int = 0) -> tuple[list[str], int]:
    found = []
    while True:
        entries, after = status_feed.read_feed(site.tenant.principal, after=after, limit=limit)
        found += [entry.status if isinstance(entry, Notification) else entry.task_id for entry in entries]
        if len(entries) < limit:
            return found, after


def test_pages_of_any_size_have_each_change_and_event_once(site: Site):
    site.deleted(7)
    make_site(site.play).submitted(8)
    task_ids = [submit(site.tenant) for _ in range(3)]

    found, end = read_all(site, limit=2)

    assert [one for one in found if one in task_ids] == task_ids
    assert [one for one in found if one not in task_ids] == ["SUBMITTED", "DELETE_PENDING", "DELETED"]
    assert [read_all(site, limit=limit) for limit in (1, 3, 50)] == [(found, end)] * 3


def test_a_change_that_commits_late_is_not_skipped(site: Site):
    site.submitted(7)
    _, end = read_all(site, limit=50)
    site.delete(7)
    Notification.objects.filter(status="DELETE_PENDING").update(notification_id=ids.id_floor(0))

    assert read_all(site, limit=50, after=end)[0] == ["DELETE_PENDING"]


@pytest.mark.slow
def test_changes_of_another_process_are_pushed_on_request(site: Site):
    with ServerProcess(os.environ["ORBIT_DATABASE_URL"], arguments=("--roles", "api")) as server:
        with subscribe(server, site.tenant.token, "operations=true") as websocket:
            receive(websocket, "heartbeat")
            intent = site.submitted(7)
            first = receive(websocket, "operation.status")
        site.delete(7)
        with OrbitClient(server.url, site.tenant.token) as client:
            second = next(client.subscribe_events(after=first["cursor"], operations=True))
            assert submit(site.tenant) == next(client.subscribe_events()).task_id

    assert (first["operation_id"], first["status"]) == (intent.operation_id, "SUBMITTED")
    assert (second.gid, second.status) == (7, "DELETE_PENDING")
