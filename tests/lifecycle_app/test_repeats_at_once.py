"""Concurrent repeats of a create, a delete, a report or a connection get the answers of consecutive ones."""

from functools import partial
from typing import Any

import pytest

from lifecycle_app.domain import storage_nodes, transitions
from lifecycle_app.models import StorageNode
from lifecycle_app.states import AckResult, IntentState
from tasks_app.errors import AlreadyExists, FailedPrecondition
from tests.lifecycle_app.peers import greeting
from tests.lifecycle_app.site import GID, Site, new_id, progress
from tests.support.lifecycle.gateway import RunningPart, read_to_the_end
from tests.tasks_app.concurrency import await_lock_wait, beside, holding, together

ROW_LOCKS = pytest.mark.server_only("SQLite has one writer at a time")


@ROW_LOCKS
def test_a_create_that_lost_a_race_returns_the_state_of_the_winner(site: Site, monkeypatch: pytest.MonkeyPatch):
    lock_intent = transitions.lock_intent

    def let_another_create_commit_afterwards(*key: Any) -> Any:
        monkeypatch.setattr(transitions, "lock_intent", lock_intent)
        absent = lock_intent(*key)
        beside(partial(site.unknown, GID)).result()
        return absent

    monkeypatch.setattr(transitions, "lock_intent", let_another_create_commit_afterwards)
    with pytest.raises(AlreadyExists) as refusal:
        site.create(GID)
    (detail,) = refusal.value.details
    assert (detail["state"], detail.get("operation_id")) == (IntentState.UNKNOWN, site.intent(GID).operation_id)


@ROW_LOCKS
def test_concurrent_deletes_of_a_row_without_an_intent_get_one_delete_id(site: Site):
    site.old_row(GID)
    with holding("orbit_lifecycle_task", "task_id = %s", [site.row(GID).task_id]):
        deletes = [beside(partial(site.delete, GID)) for _ in range(2)]
        await_lock_wait(at_least=2)
    assert [delete.result() for delete in deletes] == [site.intent(GID).delete_operation_id] * 2


@ROW_LOCKS
def test_a_report_that_waited_for_another_one_to_adopt_a_row_is_applied(site: Site):
    site.old_row(GID, status="DOWNLOADING", progress=10)
    node, operation_id, reports = site.connect(), new_id(), []
    with holding("orbit_lifecycle_task", "task_id = %s", [site.row(GID).task_id]):
        for revision, percent in ((1, 20), (2, 30)):
            entry = progress(GID, operation_id, percent=percent)
            reports.append(beside(partial(site.report, node, entry, revision=revision)))
            await_lock_wait(at_least=revision)
    first, second = (one.result() for one in reports)
    assert first is not None and second is AckResult.APPLIED
    assert site.row(GID).progress == 30


def test_concurrent_connections_do_not_pass_the_limit_of_storage_nodes(site: Site, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(storage_nodes, "NAMESPACE_STORAGE_NODES_MAX", 2)
    site.connect("first")
    answers = together([partial(site.connect, name) for name in "abcd"])
    assert sum(isinstance(answer, FailedPrecondition) for answer in answers) == 3
    assert StorageNode.objects.count() == 2
    assert site.connect("first").name == "first"


def test_a_storage_node_beyond_the_limit_is_disconnected(site: Site, monkeypatch: pytest.MonkeyPatch, caplog: Any):
    monkeypatch.setattr(storage_nodes, "NAMESPACE_STORAGE_NODES_MAX", 0)
    caplog.set_level("INFO")
    with RunningPart(site) as part, part.stranger() as peer:
        peer.sendall(greeting("new", site.tenant.token))
        read_to_the_end(peer)
    assert any("the limit is 0" in str(vars(record)) for record in caplog.records)
    assert not StorageNode.objects.exists()
