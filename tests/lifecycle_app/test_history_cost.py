"""The lifecycle's calls and jobs do not read the downloads that are complete."""

from copy import copy

import pytest

from lifecycle_app.domain import delivery, operations, storage_nodes
from lifecycle_app.models import LifecycleTask, OperationIntent, StorageNode
from lifecycle_app.statuses import DisplayStatus, NodeStatus
from tasks_app.databases.transactions import run_transaction
from tests.lifecycle_app.site import Site, new_id, progress
from tests.support.domain.query_costs import assert_not_more, work_of

pytestmark = pytest.mark.each_engine


@pytest.fixture
def node(site: Site):
    """A storage node that has completed the download 1."""
    operation_id, connected = site.delivered(1)
    site.report(connected, progress(1, operation_id, NodeStatus.COMPLETE))
    yield connected
    for model in (OperationIntent, LifecycleTask):  # The copies are not metered.
        model.objects.filter(namespace_id=site.namespace_id, gid__gt=1).delete()


def add_history(site: Site, gids: range, requester: str = "ana") -> None:
    """Adds copies of the download 1."""
    first_row, first_intent = site.row(1), site.intent(1)
    rows, intents = [], []
    for gid in gids:
        row, intent = copy(first_row), copy(first_intent)
        row.pk = intent.pk = intent.operation_id = intent.task_id = new_id()
        row.gid = intent.gid = gid
        row.requester = requester
        rows.append(row)
        intents.append(intent)
    LifecycleTask.objects.bulk_create(rows)
    OperationIntent.objects.bulk_create(intents)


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
