"""A cancel of a large tree continues where its last call ran out of time."""

import pytest

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.workflows import trees
from tasks_app.domain.workflows.tree_walk import TreeWalk
from tasks_app.domain.workflows.trees import Cancel, Outcome, Scope
from tasks_app.models import Task
from tasks_app.models.bulk import CancelRemainder
from tests.tasks_app import factories as f

CHILDREN = 20


@pytest.fixture
def parent(tenant, monkeypatch):
    monkeypatch.setattr(trees, "BATCH_TASKS_MAX", 2)
    offer = f.running(tenant)
    f.submit_many(tenant, CHILDREN, **f.child_of(offer))
    f.wait(offer, children=True)
    return f.id_of(offer)


def cancel_briefly(tenant, *task_ids):
    cancels = dict.fromkeys(task_ids, Cancel(SYSTEM, scope=Scope.TREE))
    return trees.cancel_tasks(tenant.principal, cancels, is_over=lambda: True)


def cancel_in_turns(tenant, task_id):
    canceled = 0
    while True:
        done = cancel_briefly(tenant, task_id)
        canceled += done.descendants
        if done.outcomes[task_id] is Outcome.CANCELED:
            return canceled


def test_the_reads_of_a_child_do_not_grow_with_the_number_of_calls(tenant, parent, monkeypatch):
    read, rows = TreeWalk._read, []

    def counted(*arguments):
        members = read(*arguments)
        rows.extend(members)
        return members

    monkeypatch.setattr(TreeWalk, "_read", counted)

    assert cancel_in_turns(tenant, parent) == CHILDREN
    assert len(rows) <= 4 * CHILDREN and not CancelRemainder.objects.exists()


def test_a_lost_remainder_leaves_no_child_behind(tenant, parent):
    assert cancel_briefly(tenant, parent).outcomes == {parent: Outcome.UNFINISHED}
    CancelRemainder.objects.order_by("pk").first().delete()

    assert cancel_in_turns(tenant, parent) == CHILDREN - 2
    assert not Task.objects.filter(finished_at=None).exists()


def test_a_small_tree_does_not_wait_for_a_large_one(tenant, parent):
    small = f.running(tenant, queue_id=f.make_queue(tenant))
    child = f.submit(tenant, **f.child_of(small))
    cancel_briefly(tenant, parent)

    done = cancel_briefly(tenant, parent, f.id_of(small))

    assert f.state(child) is f.TaskState.CANCELED and done.outcomes[parent] is Outcome.UNFINISHED


def cancel_unfinished_in_turns(tenant, *task_ids):
    """Repeats the cancels as a relay does, and returns the errors."""
    cancel, errors = Cancel(SYSTEM, scope=Scope.TREE, requires_unfinished=True), {}
    while task_ids:
        done = trees.cancel_tasks(tenant.principal, dict.fromkeys(task_ids, cancel), is_over=lambda: True)
        errors |= done.errors
        task_ids = [task_id for task_id in done.task_ids(Outcome.UNFINISHED) if task_id not in errors]
    return errors


def ended_parent(tenant, *, is_nested=False):
    queue_id = f.make_queue(tenant)
    offer = f.running(tenant)
    ancestors = [offer, f.running(tenant, **f.child_of(offer))] if is_nested else [offer]
    f.submit_many(tenant, 6, queue_id=queue_id, **f.child_of(ancestors[-1]))
    for ancestor in ancestors:
        f.finish(ancestor)
    return f.id_of(offer)


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_tree_is_not_refused_as_ended_before_its_walk_is_complete(tenant, monkeypatch, is_nested):
    monkeypatch.setattr(trees, "BATCH_TASKS_MAX", 2)
    parents = ended_parent(tenant), ended_parent(tenant, is_nested=is_nested)

    assert cancel_unfinished_in_turns(tenant, *parents) == {}
    assert not Task.objects.filter(finished_at=None).exists()
