"""A canceled parent can undo its work with children."""

import pytest

from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine


@pytest.fixture
def canceled(caller):
    parent = f.running(caller.tenant, tags=("order:7",))
    caller.post(f"/v1/tasks/{f.id_of(parent)}:cancel-tree", {}).expect(200)
    return parent


def submit(caller, key, **members):
    task = {"queue_id": caller.tenant.queue_id, "handler": "h", "handler_version": "v1", "payload_version": "v1"}
    return caller.post("/v1/tasks", {**task, "payload": 1, **members}, key=key)


def test_only_an_undoing_child_is_not_canceled_on_arrival(caller, canceled):
    forward = submit(caller, "ship", **f.child_of(canceled)).expect(201)
    undoing = submit(caller, "refund", undo=True, **f.child_of(canceled)).expect(201)

    assert [f.state(one.data["task"]["task_id"]) for one in (forward, undoing)] == ["CANCELED", "READY"]


def test_only_a_child_can_undo(caller):
    assert b"undo: must be given together with parent_task_id" in submit(caller, "refund", undo=True).expect(400).body


def test_repeating_the_cancel_spares_an_undoing_child(caller, canceled):
    refund = f.submit_child(caller.tenant, canceled, undo=True)

    caller.post(f"/v1/tasks/{f.id_of(canceled)}:cancel-tree", {}).expect(200)
    caller.post("/v1/tasks:cancel", {"tag": "order:7", "tree": True}).expect(200)
    assert f.state(refund) == "READY"

    assert f.cancel(caller.tenant, refund).state == "CANCELED"
