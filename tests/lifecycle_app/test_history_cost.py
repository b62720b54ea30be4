"""The lifecycle's calls and jobs do not read the downloads that are complete."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy

import pytest

from lifecycle_app.domain import delivery, operations, status_feed, storage_nodes
from lifecycle_app.domain.storage_nodes import Connected
from lifecycle_app.models import LifecycleTask, Notification, OperationIntent, StorageNode
from lifecycle_app.states import DisplayStatus, NodeStatus
from tasks_app.databases.transactions import run_transaction
from tests.lifecycle_app.site import Site, confirm, make_site, new_id, progress
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.support.domain.table_statistics import ON_POSTGRESQL
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


HISTORY_MODELS = (Notification, OperationIntent, LifecycleTask)


@pytest.fixture
def node(site: Site):
    """A storage node that has completed the download 1. PostgreSQL's statistics know only another tenant."""
    other = make_site(site.play)
    with first_download(other):
        add_history(other, range(100, 300))
        if ON_POSTGRESQL:
            f.execute(f"ANALYZE {', '.join(model._meta.db_table for model in HISTORY_MODELS)}")
        with first_download(site) as connected:
            yield connected


@contextmanager
def first_download(site: Site) -> Iterator[Connected]:
    """Completes the download 1 and yields its storage node. Afterwards deletes the copies, which are not metered."""
    operation_id, connected = site.delivered(1)
    site.report(connected, progress(1, operation_id, NodeStatus.COMPLETE))
    yield connected
    for model in HISTORY_MODELS:
        model.objects.filter(namespace_id=site.namespace_id, gid__gte=10).delete()


def add_history(site: Site, gids: range, requester: str = "ana") -> None:
    """Adds copies of the download 1, whose gids must be 10 or more."""
    first_row, first_intent = site.row(1), site.intent(1)
    last_change = Notification.objects.filter(namespace_id=site.namespace_id, gid=1).latest("pk")
    rows, intents, changes = [], [], []
    for gid in gids:
        row, intent, change = copy(first_row), copy(first_intent), copy(last_change)
        row.pk = intent.pk = intent.operation_id = intent.task_id = change.pk = change.operation_id = new_id()
        row.gid = intent.gid = change.gid = change.position = gid
        row.requester = requester
        rows.append(row)
        intents.append(intent)
        changes.append(change)
    LifecycleTask.objects.bulk_create(rows)
    OperationIntent.objects.bulk_create(intents)
    Notification.objects.bulk_create(changes)


def listed(site: Site, requester: str, *, states=(), limit: int = 10) -> list[int]:
    gids, cursor = [], None
    while True:
        found, cursor = operations.page(site.namespace_id, states, requester, limit=limit, behind=cursor)
        gids += [intent.gid for intent in found]
        if cursor is None:
            return gids


def test_choosing_a_node_and_finding_absent_ones_skip_complete_downloads(site: Site, node):
    def choose() -> None:
        load = run_transaction(lambda tx: delivery.unfinished_rows(tx, site.namespace_id))
        assert list(load.values()) == [0]

    def find_absent() -> None:
        assert not storage_nodes.offline_with_work(StorageNode.objects.filter(namespace_id=site.namespace_id))

    choosing = work_of(choose)
    add_history(site, range(100, 600))
    assert_not_more(work_of(choose), choosing)

    storage_nodes.disconnected(node)
    StorageNode.objects.filter(namespace_id=site.namespace_id).update(disconnected_at=0)
    finding = work_of(find_absent)
    add_history(site, range(600, 1100))
    assert_not_more(work_of(find_absent), finding)


def test_the_life_of_a_download_does_not_read_the_others(site: Site, node):
    site.limit(per_week=10)

    def live(gid: int) -> None:
        operation_id = site.submitted(gid).operation_id
        assert site.commands(node)
        assert delivery.with_work([node]) == []
        site.report(node, progress(gid, operation_id, NodeStatus.COMPLETE))
        assert operations.get(site.namespace_id, gid).operation_id == operation_id
        operations.add_favorite(site.namespace_id, gid, "ana")
        site.report(node, confirm(gid, site.delete(gid)), revision=2)
        assert site.state(gid) == "DELETED"
        status_feed.read_feed(site.tenant.principal, after=10_000, limit=100, since=1, with_events=False)

    live(2)
    before = work_of(lambda: live(3))

    add_history(site, range(100, 1100))

    assert_not_more(work_of(lambda: live(4)), before)


def test_every_status_but_complete_counts_as_load(site: Site, node):
    rows = LifecycleTask.objects.filter(namespace_id=site.namespace_id)
    for status in DisplayStatus:
        rows.update(status=status, delivery="NONE")
        load = run_transaction(lambda tx: delivery.unfinished_rows(tx, site.namespace_id))
        assert sum(load.values()) == (status is not DisplayStatus.COMPLETE), status
    rows.update(status=DisplayStatus.COMPLETE, delivery="SETTLED")


@pytest.mark.usefixtures("node")
def test_a_requesters_list_does_not_read_the_downloads_of_others(site: Site):
    add_history(site, range(10, 13), "bo")
    before = work_of(lambda: listed(site, "bo"))

    add_history(site, range(100, 1100))

    assert listed(site, "bo") == [12, 11, 10]
    assert_not_more(work_of(lambda: listed(site, "bo")), before)


@pytest.mark.usefixtures("node")
def test_a_requester_with_many_downloads_gets_each_once_and_in_order(site: Site, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(operations, "_FIRST_SEARCH_ROWS", 2)
    add_history(site, range(10, 20), "bo")
    add_history(site, range(100, 130))
    add_history(site, range(20, 25), "bo")

    assert listed(site, "bo", limit=3) == list(range(24, 9, -1))
    assert listed(site, "bo", states=["SUBMITTED"], limit=4) == list(range(24, 9, -1))
    assert listed(site, "bo", states=["UNKNOWN"]) == []
