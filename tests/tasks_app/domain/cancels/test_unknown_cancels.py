"""A cancel of an UNKNOWN task is recorded, and keeps the task from running again."""

import pytest

from tasks_app.contract.outbox.tree_cancels import CancelAnswer, CancelRequest
from tasks_app.contract.retries import RetryPolicy
from tasks_app.domain import unknown
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls.bulk_cancellation import Position, cancel_page
from tasks_app.domain.controls.relayed_cancels import cancel_for_relay
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.workflows.trees import Cancel, Scope, cancel_task
from tasks_app.rules.attempt_items import Answer
from tasks_app.states import Finding, TaskState
from tests.support.domain.consistency import assert_sound
from tests.support.domain.inquiries import ATOMIC, RECONCILES, Worker, let_pass
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

S = TaskState
DAY = 86_400


@pytest.fixture
def worker(tenant: Tenant) -> Worker:
    return Worker(tenant, RECONCILES)


def by_tag(tenant: Tenant, _task: f.Task) -> None:
    cancel_page(tenant.principal, TaskFilter(tag="order"), Cancel(SYSTEM), Position(), is_over=lambda: False)


def from_outbox(tenant: Tenant, task: f.Task) -> None:
    answers = cancel_for_relay(tenant.principal, {f.id_of(task): CancelRequest(None)}, SYSTEM)
    assert answers == {f.id_of(task): CancelAnswer()}


@pytest.mark.parametrize("cancel", [f.cancel, by_tag, from_outbox])
def test_a_canceled_charge_does_not_run_after_not_done(tenant: Tenant, worker: Worker, cancel):
    charge = worker.lose(tags=("order",), resource_key="k")
    cancel(tenant, charge)
    assert (f.state(charge), f.events_of(charge)[-1]) == (S.UNKNOWN, "CANCEL_REQUESTED")
    with f.nothing_changes():
        cancel(tenant, charge)
    let_pass(DAY)
    assert worker.answer(Finding.NOT_DONE) is Answer.COMMITTED
    assert f.state(charge) is S.CANCELED
    assert_sound()


def test_the_cancel_of_a_tree_reaches_an_unknown_child(tenant: Tenant, worker: Worker):
    parent = f.running(tenant)
    charge = worker.lose(**f.child_of(parent))
    cancel_task(tenant.principal, f.id_of(parent), Cancel(SYSTEM, scope=Scope.TREE))
    let_pass(DAY)
    worker.answer(Finding.NOT_DONE)
    assert f.state(charge) is S.CANCELED


def test_a_canceled_charge_that_was_made_succeeds(tenant: Tenant, worker: Worker):
    charge = worker.lose()
    f.cancel(tenant, charge)
    worker.answer(Finding.DONE, result="7")
    assert (f.state(charge), f.row(charge).result) == (S.SUCCEEDED, "7")


def test_a_cancel_during_the_last_question_has_it_asked_again(tenant: Tenant, worker: Worker):
    charge = worker.lose()
    let_pass(2 * DAY)
    last_question = worker.take()
    f.cancel(tenant, charge)
    worker.answer(Finding.NOT_DONE, last_question)
    worker.answer(Finding.NOT_DONE)
    assert f.state(charge) is S.CANCELED


def test_an_operators_retry_does_not_override_a_cancel(tenant: Tenant):
    single, selected = f.in_state(tenant, S.UNKNOWN), f.in_state(tenant, S.UNKNOWN)
    f.cancel(tenant, single)
    f.cancel(tenant, selected)
    f.reconcile(tenant, single, Decision.RETRY)
    revision = f.row(selected).revision
    unknown.resolve_in_bulk(
        tenant.principal, f.id_of(selected), Decision.RETRY, revision=revision, reason="not done", actor=SYSTEM
    )
    assert (f.state(single), f.state(selected)) == (S.CANCELED, S.CANCELED)


def test_a_cancel_that_makes_an_atomic_task_unknown_is_recorded_too(tenant: Tenant):
    task = Worker(tenant, ATOMIC).lose(retry=RetryPolicy.safe(max_attempts=3))
    f.cancel(tenant, task)
    f.reconcile(tenant, task, Decision.RETRY)
    assert f.state(task) is S.CANCELED
