"""Status changes of operations in the event feed."""

import json
import os

import pytest

from lifecycle_app.domain import status_feed
from lifecycle_app.models import Notification
from orbit_project.serving.subscriptions import subscribers
from orbit_project.serving.subscriptions.subscription import Subscription
from orbit_sdk import OrbitClient
from tasks_app import ids
from tasks_app.api.requests.cursors import feed_cursor
from tasks_app.domain.queries.event_feed import Place
from tasks_app.errors import InvalidArgument
from tasks_app.instants import format_rfc3339
from tests.lifecycle_app.site import Site, make_site
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import prune
from tests.support.server import ServerProcess
from tests.support.serving.subscribers import receive, subscribe
from tests.tasks_app.factories import now, submit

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


def test_a_reader_from_now_leaves_old_changes_to_a_reader_from_the_beginning(site: Site):
    site.submitted(7)
    site.submitted(8)
    for number, pk in enumerate(Notification.objects.order_by("pk").values_list("pk", flat=True), start=1):
        Notification.objects.filter(pk=pk).update(notification_id=ids.id_floor(number * 1000), created_at=number)
    site.submitted(9)
    after, since = status_feed.start_now(site.tenant.namespace_id)
    site.delete(7)
    submit(site.tenant)

    new, _ = status_feed.read_feed(site.tenant.principal, after=after, since=since, limit=50, with_events=False)

    assert [(change.gid, change.status) for change in new] == [(7, "DELETE_PENDING")]
    assert Notification.objects.get(position=None).gid == 8
    everything, _ = status_feed.read_feed(site.tenant.principal, after=0, limit=50, with_events=False)
    assert [change.status for change in everything if change.gid == 7] == ["SUBMITTED", "DELETE_PENDING"]
    assert len(everything) == 4


def test_a_subscriber_from_a_time_gets_the_changes_since(site: Site):
    site.submitted(7)
    moment = format_rfc3339(now())
    site.submitted(8)
    read_all(site, limit=50)

    subscription = Subscription(site.tenant.token, f"operations=true&events=false&after={moment}")

    assert [
        json.loads(message)["data"]["gid"] for message in subscribers.read_for_group([subscription])[subscription]
    ] == [8]


def test_only_a_subscriber_to_operations_is_told_of_deleted_changes(site: Site, in_days):
    cursor = feed_cursor(site.tenant.principal, Place(0))
    connected = Subscription(site.tenant.token, f"operations=true&after={cursor}")
    site.submitted(7)
    in_days(31, prune)

    assert isinstance(subscribers.read_for_group([connected])[connected], InvalidArgument)
    with pytest.raises(InvalidArgument, match="retention"):
        Subscription(site.tenant.token, f"operations=true&after={cursor}")
    assert Subscription(site.tenant.token, f"after={cursor}").place == Place(0)


@pytest.mark.slow
def test_a_subscriber_can_take_only_new_changes(site: Site):
    site.submitted(7)
    with (
        ServerProcess(os.environ["ORBIT_DATABASE_URL"], arguments=("--roles", "api")) as server,
        subscribe(server, site.tenant.token, "operations=true&events=false&after=now") as websocket,
    ):
        assert json.loads(websocket.recv(30))["type"] == "heartbeat"
        submit(site.tenant)
        site.delete(7)
        while (message := json.loads(websocket.recv(30)))["type"] == "heartbeat":
            pass

    assert (message["type"], message["data"]["status"]) == ("operation.status", "DELETE_PENDING")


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
