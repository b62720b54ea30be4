"""Counting a task's children, and canceling its whole tree."""

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.models import Event, Task
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import prune
from tests.tasks_app import books
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.each_engine


def counts(caller, task):
    found = caller.get(f"/v1/tasks/{f.id_of(task)}/child-counts").expect(200).data["counts"]
    return found["total"], found["succeeded"], found["failed"], found["unfinished"]


def cancel_tree(caller, task):
    return caller.post(f"/v1/tasks/{f.id_of(task)}:cancel-tree", {"reason": "withdrawn"})


def replay(caller, task, **body):
    return caller.post(f"/v1/tasks/{f.id_of(task)}:replay", body, key=f.id_of(task)).expect(201).data["task"]["task_id"]


def running_child(tenant, parent):
    f.submit_child(tenant, parent)
    return f.run_one(tenant)


@pytest.fixture
def parent(caller):
    f.submit(caller.tenant)
    return f.run_one(caller.tenant)


def test_the_tree_of_an_ended_parent_includes_replays_and_grandchildren(caller, parent):
    tenant = caller.tenant
    done, failed, unknown = (running_child(tenant, parent) for _ in range(3))
    f.lose(unknown)
    f.finish(failed, Report.FAILED)
    linked = replay(caller, failed)
    grandchild = f.submit_child(tenant, done)
    f.finish(done)
    assert counts(caller, parent) == (3, 1, 0, 2)
    f.finish(parent)
    f.cancel(tenant, linked)
    unlinked = replay(caller, linked)
    assert counts(caller, parent) == (3, 1, 0, 2)

    cancel_tree(caller, parent).expect(200)

    states = [f.state(one) for one in (parent, unknown, unlinked, grandchild)]
    assert states == ["SUCCEEDED", "UNKNOWN", "CANCELED", "CANCELED"]
    assert counts(caller, parent) == (3, 1, 1, 1)


@pytest.mark.parametrize("was_asked_before", [False, True])
def test_later_children_are_canceled_on_arrival(caller, parent, was_asked_before):
    child = running_child(caller.tenant, parent)
    if was_asked_before:
        f.cancel(caller.tenant, parent, reason="withdrawn")
        assert f.state(f.submit_child(caller.tenant, parent)) == "READY"

    cancel_tree(caller, parent).expect(200)
    with f.nothing_changes():
        cancel_tree(caller, parent).expect(200)

    for late in (f.submit_child(caller.tenant, one) for one in (parent, child)):
        assert "withdrawn" in Event.objects.get(task_id=late, type="CANCELED").data
    assert not Task.objects.filter(queue_id=caller.tenant.queue_id, state="READY").exists()


def test_a_descendant_outside_the_scope_is_reported_and_blocks_nothing(caller, parent):
    outside = f.submit_child(caller.tenant, parent, queue_id=f.make_queue(caller.tenant))
    inside = f.submit_child(caller.tenant, parent)

    answer = cancel_tree(Caller.of(caller.tenant, queue_ids=[caller.tenant.queue_id]), parent).expect(200)

    assert answer.data["refused"] == [outside]
    assert f.row(parent).cancel_requested_at is not None
    assert (f.state(outside), f.state(inside)) == ("READY", "CANCELED")


@pytest.mark.parametrize(("has_child", "status"), [(True, 200), (False, 409)])
def test_a_cancel_can_require_that_the_job_is_unfinished(caller, parent, has_child, status):
    f.finish(running_child(caller.tenant, parent))
    if has_child:
        f.submit_child(caller.tenant, parent)
    f.finish(parent)
    for _repeat in range(2):
        caller.post(f"/v1/tasks/{f.id_of(parent)}:cancel-tree", {"require_unfinished": True}).expect(status)


@pytest.mark.parametrize("steps", [True, False])
def test_replays_inherit_children_with_the_steps(caller, parent, steps):
    child = f.submit_child(caller.tenant, parent)
    f.step(parent, "gather 1", result="null")
    f.finish(parent, Report.FAILED)
    f.cancel(caller.tenant, first := replay(caller, parent))
    second = replay(caller, first, steps=steps)
    assert counts(caller, second) == ((1, 0, 0, 1) if steps else (0, 0, 0, 0))

    cancel_tree(caller, second).expect(200)

    assert f.state(child) == ("CANCELED" if steps else "READY")


def test_run_now_neither_escapes_nor_undoes_a_cancel(caller, parent):
    def run_now(task_id):
        return caller.post(f"/v1/tasks/{task_id}:run-now", {"revision": str(f.row(task_id).revision)})

    early, late = (f.submit_child(caller.tenant, parent, delay_ms=3_600_000) for _ in range(2))
    run_now(early).expect(200)
    assert counts(caller, parent) == (2, 0, 0, 2)

    cancel_tree(caller, parent).expect(200)

    run_now(late).expect(409)
    assert counts(caller, parent) == (2, 0, 2, 0)


def test_a_pruned_child_still_counts(caller, parent, in_days, monkeypatch):
    monkeypatch.setattr(books, "assert_balanced", lambda: None)  # The books do not allow for retention.
    f.finish(running_child(caller.tenant, parent))
    f.submit_child(caller.tenant, parent)
    f.finish(parent, Report.FAILED)
    in_days(31, prune)
    assert counts(caller, parent) == (2, 1, 0, 1)

    cancel_tree(caller, parent).expect(200)

    assert counts(caller, parent) == (2, 1, 1, 0)
