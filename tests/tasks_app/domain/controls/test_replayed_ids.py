"""Cancels and signals to the ID of a replayed task reach its latest replay."""

import pytest

from tasks_app.contract.outbox.tree_cancels import CancelAnswer, CancelRequest
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls.relayed_cancels import cancel_for_relay
from tasks_app.domain.workflows.trees import Cancel, Scope, cancel_task
from tasks_app.errors import FailedPrecondition, IdempotencyConflict, NotFound, RevisionConflict
from tasks_app.states import TaskState
from tests.support.domain.dead_letters import replay, undo
from tests.support.domain.failures import failed
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

S = TaskState


def replayed_twice(tenant: Tenant) -> tuple[str, str]:
    original = failed(tenant)
    first = replay(tenant, original)
    f.finish(f.run_one(tenant), Report.FAILED)
    return original, replay(tenant, first)


def signals_of(task: f.Task) -> dict[str, str]:
    return {step.name: step.result for step in f.rows_of("orbit_step", "task_id = %s", [f.id_of(task)])}


def test_a_cancel_reaches_the_replay_of_the_replay(tenant: Tenant):
    original, latest = replayed_twice(tenant)
    f.cancel(tenant, original)
    assert (f.state(original), f.state(latest)) == (S.FAILED, S.CANCELED)


@pytest.mark.parametrize("scope", ["TASK", "TREE"])
def test_a_cancel_from_an_outbox_reaches_the_replay(tenant: Tenant, scope: str):
    original, latest = replayed_twice(tenant)
    answers = cancel_for_relay(tenant.principal, {original: CancelRequest(None, scope)}, SYSTEM)
    assert (answers, f.state(latest)) == ({original: CancelAnswer()}, S.CANCELED)


def test_the_cancel_of_a_tree_covers_the_children_of_the_original_and_of_the_replay(tenant: Tenant):
    original = f.running(tenant)
    old_child = f.submit_child(tenant, original, delay_ms=60_000)
    f.finish(original, Report.FAILED)
    replay(tenant, original, steps=False)
    latest = f.run_one(tenant)
    new_child = f.submit_child(tenant, latest)
    cancel_task(tenant.principal, f.id_of(original), Cancel(SYSTEM, scope=Scope.TREE))
    assert (f.state(old_child), f.state(new_child)) == (S.CANCELED, S.CANCELED)
    assert f.row(latest).cancel_requested_at is not None


def test_the_cancel_of_a_replayed_parent_covers_a_child_that_was_replayed_before_it(tenant: Tenant):
    parent = f.running(tenant)
    child = f.submit_child(tenant, parent)
    f.finish(f.run_one(tenant), Report.FAILED)
    f.finish(parent, Report.FAILED)
    for task in (child, parent):
        replay(tenant, task)
    cancel_task(tenant.principal, f.row(parent).replayed_as, Cancel(SYSTEM, scope=Scope.TREE))
    assert f.state(f.row(child).replayed_as) == S.CANCELED


def test_a_cancel_with_a_revision_from_before_the_replay_is_a_conflict(tenant: Tenant):
    original = f.in_state(tenant, S.CANCELED)
    seen = f.row(original).revision
    replay(tenant, original)
    with f.refused(RevisionConflict):
        f.cancel(tenant, original, revision=seen)


def test_a_refusal_gives_the_state_of_the_replay(tenant: Tenant):
    original, _latest = replayed_twice(tenant)
    f.finish(f.run_one(tenant))
    with f.refused(FailedPrecondition, "SUCCEEDED"):
        f.cancel(tenant, original)
    with f.refused(FailedPrecondition, "SUCCEEDED"):
        f.signal(tenant, original, "paid")


def test_another_tenant_does_not_reach_the_replay(tenant: Tenant):
    original, _latest = replayed_twice(tenant)
    other = f.make_tenant()
    with f.refused(NotFound):
        f.cancel(other, original)
    with f.refused(NotFound):
        f.signal(other, original, "paid")


def test_a_signal_wakes_the_replay_of_the_replay(tenant: Tenant):
    original, latest = replayed_twice(tenant)
    f.wait(f.run_one(tenant), "paid")
    f.signal(tenant, original, "paid", "7", key="once")
    assert (f.state(latest), signals_of(latest)) == (S.READY, {"signal:paid": "7"})
    with f.nothing_changes():
        f.signal(tenant, original, "paid", "7", key="once")


def test_a_signal_can_be_sent_again_only_if_the_replay_has_discarded_it(tenant: Tenant):
    original = f.running(tenant)
    f.signal(tenant, original, "paid", "7", key="once")
    f.finish(original, Report.FAILED)
    replay(tenant, original)
    with f.nothing_changes():
        f.signal(tenant, original, "paid", "7", key="once")
    with f.refused(IdempotencyConflict):
        f.signal(tenant, original, "paid", "8", key="once")

    undo(tenant, original)
    started_over = replay(tenant, original, steps=False)
    with f.refused(IdempotencyConflict):
        f.signal(tenant, original, "shipped", key="once")
    f.signal(tenant, original, "paid", "8", key="once")
    assert signals_of(started_over) == {"signal:paid": "8"}
    with f.nothing_changes():
        f.signal(tenant, original, "paid", "8", key="once")
