"""Atomic work can commit after its attempt has lost the lease. Its children still belong to the task."""

import pytest

from tasks_app.domain.workflows.trees import Scope
from tests.support.domain.inquiries import ATOMIC, Worker
from tests.tasks_app import factories as f
from tests.tasks_app.api.test_undo_children import submit

pytestmark = pytest.mark.each_engine


@pytest.fixture
def lost(tenant):
    offer = f.running(tenant, retry=f.SAFE_AT_ONCE)
    f.lose(offer)
    return offer


@pytest.mark.parametrize("runs_again", [False, True])
def test_a_cancel_of_the_tree_covers_the_child(caller, tenant, lost, runs_again):
    if runs_again:
        f.run_one(tenant)
    child_id = submit(caller, "k", committed=True, **f.child_of(lost)).expect(201).data["receipt"]["task_id"]

    f.cancel(tenant, lost, scope=Scope.TREE)

    assert f.state(child_id) == "CANCELED"


@pytest.mark.parametrize(("scope", "state"), [(Scope.TREE, "CANCELED"), (Scope.CHILDREN, "READY")])
@pytest.mark.parametrize("is_atomic", [False, True], ids=["an atomic step", "an atomic task"])
def test_only_an_earlier_cancel_of_the_tree_covers_a_late_child(caller, tenant, is_atomic, scope, state):
    if is_atomic:
        parent = Worker(tenant, ATOMIC).lose(retry=f.SAFE_AT_ONCE)
    else:
        parent = f.running(tenant, retry=f.SAFE_AT_ONCE)
        f.lose(parent)
    f.cancel(tenant, parent, scope=scope)
    assert f.state(parent) == ("UNKNOWN" if is_atomic else "CANCELED")

    late = submit(caller, "k", committed=True, parent_task_id=f.id_of(parent), parent_fencing_token="1")

    assert f.state(late.expect(201).data["receipt"]["task_id"]) == state


def test_the_next_attempt_repeats_the_child_without_a_conflict(caller, tenant, lost):
    again = f.run_one(tenant)
    first = submit(caller, "k", committed=True, **f.child_of(lost)).data["receipt"]

    assert submit(caller, "k", **f.child_of(again)).data["receipt"]["task_id"] == first["task_id"]


def test_other_children_need_a_running_attempt(caller, lost):
    submit(caller, "k", **f.child_of(lost)).expect(409, "FAILED_PRECONDITION")


def test_the_parent_must_have_started_in_the_same_namespace(caller, tenant):
    for parent_id in (f.submit(tenant), f.id_of(f.running(f.make_tenant()))):
        answer = submit(caller, "k", committed=True, parent_task_id=parent_id, parent_fencing_token="0")
        answer.expect(409, "FAILED_PRECONDITION")
    assert b"committed: must be given together with parent_task_id" in submit(caller, "k", committed=True).body
