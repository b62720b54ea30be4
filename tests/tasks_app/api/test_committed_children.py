"""Atomic work can commit after its attempt has lost the lease. Its children still belong to the task."""

import json

import pytest

from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.workflows.trees import Cancel, Scope, cancel_task
from tasks_app.errors import FailedPrecondition
from tasks_app.models import Event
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


def end(tenant, lost, state):
    if state == "CANCELED":
        f.cancel(tenant, lost)
    elif state == "EXPIRED":
        f.expire(lost)
    else:
        f.finish(f.run_one(tenant), Report[state], retryable=False)
    assert f.state(lost) == state


def late_child_of(caller, lost):
    return submit(caller, "k", committed=True, **f.child_of(lost)).expect(201).data["receipt"]["task_id"]


@pytest.mark.parametrize("state", ["CANCELED", "EXPIRED", "FAILED", "SUCCEEDED"])
@pytest.mark.parametrize("is_root", [True, False], ids=["the root", "a descendant"])
def test_a_cancel_of_the_tree_covers_the_late_child_of_an_ended_task(caller, tenant, is_root, state):
    if not is_root:
        root = f.running(tenant)
        f.submit_child(tenant, root, retry=f.SAFE_AT_ONCE)
        f.finish(root)
        lost = f.run_one(tenant)
    else:
        root = lost = f.running(tenant, retry=f.SAFE_AT_ONCE)
    f.lose(lost)
    end(tenant, lost, state)
    earlier_events = f.events_of(lost)

    for _repeat in range(2):
        cancel_task(tenant.principal, f.id_of(root), Cancel(SYSTEM, scope=Scope.TREE))

    assert f.state(late_child_of(caller, lost)) == "CANCELED"
    assert f.state(lost) == state
    assert f.events_of(lost) == [*earlier_events, "CANCEL_REQUESTED"]


@pytest.mark.parametrize(("scope", "state"), [(Scope.TREE, "CANCELED"), (Scope.CHILDREN, "READY")])
def test_a_cancel_of_the_descendants_alone_covers_a_late_child_by_its_scope(caller, tenant, lost, scope, state):
    end(tenant, lost, "FAILED")

    cancel_task(tenant.principal, f.id_of(lost), Cancel(SYSTEM, scope=scope, spares_root=True))

    assert f.state(late_child_of(caller, lost)) == state


@pytest.mark.parametrize("state", ["CANCELED", "FAILED"])
def test_the_late_child_of_an_ended_task_runs_if_nobody_canceled_the_tree(caller, tenant, lost, state):
    end(tenant, lost, state)

    assert f.state(late_child_of(caller, lost)) == "READY"


@pytest.mark.parametrize(("earlier", "shown"), [(None, "refunded"), ("a duplicate", "a duplicate")])
def test_the_late_child_of_an_ended_task_gets_the_first_reason_given(caller, tenant, lost, earlier, shown):
    f.cancel(tenant, lost, reason=earlier)

    cancel_task(tenant.principal, f.id_of(lost), Cancel(SYSTEM, "refunded", Scope.TREE))

    event = Event.objects.get(task_id=late_child_of(caller, lost), type="CANCELED")
    assert json.loads(event.data or "{}").get("reason") == shown


def test_a_refused_cancel_leaves_the_late_child_alone(caller, tenant, lost):
    end(tenant, lost, "FAILED")

    with pytest.raises(FailedPrecondition):
        cancel_task(tenant.principal, f.id_of(lost), Cancel(SYSTEM, scope=Scope.TREE, requires_unfinished=True))

    assert f.state(late_child_of(caller, lost)) == "READY"


def test_a_cancel_that_needs_an_unfinished_task_and_finds_one_covers_the_late_child(caller, tenant, lost):
    again = f.run_one(tenant)
    unfinished_id = f.submit_child(tenant, again)
    f.finish(again, Report.FAILED, retryable=False)

    done = cancel_task(tenant.principal, f.id_of(lost), Cancel(SYSTEM, scope=Scope.TREE, requires_unfinished=True))

    assert done.descendants == 1
    assert f.state(unfinished_id) == f.state(late_child_of(caller, lost)) == "CANCELED"


@pytest.mark.parametrize("state", ["CANCELED", "FAILED", "SUCCEEDED"])
def test_the_cancel_of_an_ended_tasks_tree_does_not_advance_its_sequence(tenant, state):
    first = f.running(tenant, retry=f.SAFE_AT_ONCE, sequence_key="order")
    later_ids = [f.submit(tenant, sequence_key="order") for _ in range(2)]
    f.lose(first)
    end(tenant, first, state)
    f.run_all(tenant, limit=2)
    states = [f.state(task_id) for task_id in later_ids]

    cancel_task(tenant.principal, f.id_of(first), Cancel(SYSTEM, scope=Scope.TREE))

    assert f.events_of(first)[-1] == "CANCEL_REQUESTED"
    assert [f.state(task_id) for task_id in later_ids] == states
    assert not f.claim(tenant).offers


def test_a_task_that_lost_no_attempt_keeps_its_history(tenant):
    root = f.running(tenant)
    child_id = f.submit_child(tenant, root)
    f.finish(root)
    f.finish(f.run_one(tenant))
    histories = [f.events_of(root), f.events_of(child_id)]

    cancel_task(tenant.principal, f.id_of(root), Cancel(SYSTEM, scope=Scope.TREE))

    assert [f.events_of(root), f.events_of(child_id)] == histories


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
