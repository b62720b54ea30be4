"""Unique keys: at most one unfinished task for each queue, handler and key."""

from dataclasses import replace
from functools import partial

import pytest

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.cancels import standing_cancels
from tasks_app.domain.controls import bulk_replay, replays
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records import references
from tasks_app.domain.core.records.inquiry_rows import open_inquiry
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.sweeps.sweeps import sweep_due
from tasks_app.domain.merging.unique_keys import UniqueKeyHeld
from tasks_app.domain.plans import firing
from tasks_app.domain.queries import task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.errors import AlreadyExists, IdempotencyConflict, PermissionDenied, QueueFull
from tasks_app.models import PlanFiring, Task
from tasks_app.states import UNFINISHED, InquiryKind, TaskState
from tests.support.database_proxy import DatabaseProxy, Loss, When
from tests.support.domain import plans
from tests.support.domain.consistency import assert_sound
from tests.support.domain.submissions import SERVER, kind, kinds
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import await_lock_wait, beside, holding, together
from tests.tasks_app.conftest import Points
from tests.tasks_app.factories import Tenant

ROW_LOCKS = pytest.mark.server_only("SQLite admits one writer at a time")
unique = partial(f.submit, unique_key="k")


def failed(tenant: Tenant) -> str:
    return f.id_of(f.in_state(tenant, TaskState.FAILED, unique_key="k"))


@pytest.mark.parametrize("state", TaskState)
def test_a_task_holds_its_key_until_it_ends_or_becomes_unknown(tenant: Tenant, state: TaskState):
    first = f.id_of(f.in_state(tenant, state, unique_key="k", resource_key="r"))
    before = f.row(first)
    second = unique(tenant, handler_version="2")
    assert (second == first) is (state in UNFINISHED - {TaskState.UNKNOWN})
    assert (unique(tenant), f.row(first)) == (second, before)


def test_a_task_that_runs_again_after_an_unknown_outcome_still_holds_its_key(tenant: Tenant):
    task = f.in_state(tenant, TaskState.UNKNOWN, unique_key="k")
    f.reconcile(tenant, task, Decision.RETRY)
    assert unique(tenant) == f.id_of(task)


@pytest.mark.smoke
def test_a_running_task_gives_up_its_key_when_it_is_asked_to_stop(tenant: Tenant):
    old = f.running(tenant, unique_key="k")
    f.cancel(tenant, old)
    new = unique(tenant)
    f.finish(old)
    assert unique(tenant) == new != f.id_of(old)
    assert_sound()


def state_when_due(task_id: str) -> TaskState:
    Task.objects.filter(pk=task_id).update(available_at=f.row(task_id).created_at)
    sweep_due()
    return f.state(task_id)


@pytest.mark.parametrize("fields", [{}, {"delay_ms": 1}, {"handler_version": "2", "fairness_key": "a"}])
def test_the_next_task_starts_when_the_canceled_one_has_stopped(tenant: Tenant, fields: dict):
    old = f.running(tenant, unique_key="k")
    f.cancel(tenant, old)
    f.cancel(tenant, unique(tenant))
    new = unique(tenant, **fields)
    assert f.state(new) is state_when_due(new) is TaskState.SCHEDULED
    for other in ({"handler": "other"}, {"unique_key": "K"}, {"queue_id": f.make_queue(tenant)}):
        assert state_when_due(unique(tenant, delay_ms=1, **other)) is TaskState.READY
    assert_sound()
    f.finish(old)
    assert state_when_due(new) is TaskState.READY
    assert_sound()


def test_a_task_that_is_unknown_only_until_its_cancel_is_confirmed_holds_no_key(tenant: Tenant):
    old = f.id_of(f.in_state(tenant, TaskState.UNKNOWN, unique_key="k"))
    run_transaction(lambda tx: open_inquiry(tx, f.row(old), InquiryKind.ATOMIC, ending=TaskState.CANCELED))
    assert unique(tenant) != old


def test_a_waiting_task_holds_no_key_between_its_deadline_and_the_sweep(tenant: Tenant):
    old = unique(tenant, expires_in_ms=60_000)
    Task.objects.filter(pk=old).update(deadline_at=f.now() - 1)
    assert unique(tenant) != old


def test_a_key_belongs_to_one_queue_and_handler(tenant: Tenant):
    other = f.make_queue(tenant)
    variants = [{}, {"queue_id": other}, {"handler": "other"}, {"unique_key": "K"}, {"unique_key": None}]
    assert len({unique(tenant, **fields) for fields in variants}) == 5
    outsider = f.make_credential(tenant, queue_ids=[other])
    with f.refused(PermissionDenied):
        unique(tenant, principal=outsider)


def test_a_repeat_of_a_joined_submit_runs_nothing_after_the_task_has_ended(tenant: Tenant):
    offer = f.running(tenant, unique_key="k")
    receipt = f.accept(tenant, key="joined", unique_key="k").receipt
    f.finish(offer)
    with f.nothing_changes():
        assert f.accept(tenant, key="joined", unique_key="k").receipt == receipt
    with f.refused(IdempotencyConflict):
        f.accept(tenant, key="joined", unique_key="other")
    assert_sound()


def test_a_joined_reference_finds_the_children_and_only_in_its_namespace(tenant: Tenant):
    child = f.submit_child(tenant, f.running(tenant, unique_key="k"))
    unique(tenant, key="joined")
    reference = references.reference_of("joined")
    found, _ = task_lists.page(tenant.principal, TaskFilter(parent_task_id=reference), limit=5, before=None)
    assert [(task.task_id, task.unique_key) for task in found] == [(child, None)]
    assert references.resolve(f.make_tenant().namespace_id, reference) is None


def test_joining_needs_no_room_and_a_refused_submit_holds_nothing(tenant: Tenant):
    f.change_queue(tenant, max_unfinished=1)
    first = unique(tenant)
    items = [f.submission_of(tenant, key, unique_key=key) for key in ("other", "k", "k")]
    assert list(map(kind, submission.accept_some(tenant.principal, items))) == [QueueFull.__name__, "repeated"]
    f.cancel(tenant, first)
    assert kind(f.accept(tenant, unique_key="other")) == "new"


def test_a_call_that_was_canceled_in_an_outbox_neither_joins_nor_takes_the_key(tenant: Tenant):
    holder = unique(tenant)
    standing_cancels.store(
        [tenant.namespace_id], standing_cancels.StandingCancel(2, standing_cancels.Criteria(), SYSTEM, None)
    )
    covered = submission.accept(tenant.principal, replace(f.submission_of(tenant, unique_key="k"), enqueued_at=1))
    assert f.state(covered.receipt.task_id) is TaskState.CANCELED
    assert unique(tenant) == holder
    with f.refused(UniqueKeyHeld):
        replays.replay(tenant.principal, covered.receipt.task_id, key="r")


# -- replays and plans


def test_a_replay_holds_the_key_until_it_is_undone_and_is_refused_while_another_task_does(tenant: Tenant):
    replay = partial(replays.replay, tenant.principal, source := failed(tenant))
    assert replay(key="1").task_id == unique(tenant) == replay(key="1").task_id
    with f.refused(AlreadyExists):
        replay(key="2")
    replays.undo(tenant.principal, source, actor=SYSTEM)
    holder = unique(tenant)
    with f.refused(UniqueKeyHeld) as refusal:
        replay(key="2")
    assert refusal.value.details[0]["task_id"] == holder


def test_a_bulk_replay_takes_one_task_of_a_key_and_leaves_the_others_dead(tenant: Tenant):
    _, newer = failed(tenant), failed(tenant)
    criteria = bulk_replay.ReplayCriteria(tenant.queue_id)
    items = bulk_replay.replay_many(tenant.principal, criteria, key="all", is_over=lambda: False)
    assert [item.result.verdict.value for item in items] == ["ACCEPTED", "REJECTED"]
    assert Task.objects.get(attention="DEAD").pk == newer


def test_a_plan_skips_its_run_and_a_trigger_joins_while_the_key_is_held(tenant: Tenant):
    plan = plans.make(tenant, overlap="ALLOW", misfire="FIRE_ONCE", task={"handler": "h", "unique_key": "k"})
    holder = unique(tenant, handler="h")
    plans.come_due(plan, ago_us=f.SECOND)
    firing.fire_due()
    assert firing.trigger(tenant.principal, plan.pk, key="now").receipt.task_id == holder
    f.cancel(tenant, holder)
    assert firing.trigger(tenant.principal, plan.pk, key="now").receipt.task_id == holder
    plans.come_due(plan)
    firing.fire_due()
    firings = list(PlanFiring.objects.order_by("id").values_list("status", "task_id"))
    assert firings == [("SKIPPED", None), ("ACCEPTED", unique(tenant, handler="h"))]


# -- races


def test_concurrent_submits_create_one_task_of_a_new_key_and_of_a_freed_one(tenant: Tenant):
    for _ in range(2):
        outcomes = together([lambda: f.accept(tenant, unique_key="k")] * 10)
        assert kinds(outcomes) == {"new": 1, "repeated": 9}
        (task_id,) = {outcome.receipt.task_id for outcome in outcomes}
        f.cancel(tenant, task_id)


def test_concurrent_repeats_of_one_submit_join_once(tenant: Tenant):
    holder = unique(tenant)
    assert together([lambda: unique(tenant, key="same")] * 8) == [holder] * 8
    assert len(f.rows_of("orbit_joined_call")) == 1


def test_concurrent_batches_in_opposite_order_share_their_tasks(tenant: Tenant):
    items, steps = [{"unique_key": key} for key in "abc"], (1, -1) * 3
    batches = together([partial(f.submit_together, tenant, *items[::step]) for step in steps])
    assert [batch[::step] for batch, step in zip(batches, steps, strict=True)] == [batches[0]] * 6
    assert Task.objects.count() == 3


@ROW_LOCKS
def test_a_submit_waits_for_an_uncommitted_replay_and_joins_it(tenant: Tenant, points: Points):
    source = failed(tenant)
    replaying, resume = points.pause("accept.before_commit", lambda: replays.replay(tenant.principal, source, key="r"))
    submitting = beside(lambda: unique(tenant))
    await_lock_wait()
    resume()
    assert submitting.result() == replaying.result().task_id


@ROW_LOCKS
def test_joining_waits_neither_for_the_task_nor_for_other_keys(tenant: Tenant):
    holder, busy = unique(tenant), unique(tenant, unique_key="busy")
    (row,) = f.rows_of("orbit_unique_key", "task_id = %s", [busy])
    with holding("orbit_unique_key", "key_id = %s", [row.key_id]), holding("orbit_task", "task_id = %s", [holder]):
        assert f.submit_together(tenant, {"unique_key": "k"}, {"unique_key": "third"})[0] == holder


@SERVER
@pytest.mark.parametrize("when", When)
def test_a_submit_whose_commit_gets_no_reply_joins_once(tenant: Tenant, proxy: DatabaseProxy, when: When):
    holder = unique(tenant)
    proxy.lose(Loss(when))
    assert unique(tenant) == holder
    assert len(f.rows_of("orbit_joined_call")) == 1
