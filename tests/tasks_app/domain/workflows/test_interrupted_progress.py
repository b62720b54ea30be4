"""A workflow that gets further between orderly stops of its workers uses up no retries."""

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.controls import replays
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.instants import US_PER_SECOND
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

THREE_AT_ONCE = RetryPolicy.safe(max_attempts=3, initial_backoff_ms=0)


def next_attempt(tenant: Tenant) -> Offer:
    offer = f.claim_one(tenant, supports_steps=True)
    f.start_knowing_steps(tenant, offer)
    return offer


def deploy(offer: Offer) -> None:
    f.finish(offer, Report.LEASE_ENDED, error_code="DRAIN_EXPIRED")
    if f.state(offer) is TaskState.RUNNING:
        f.lose(offer)


def deploy_after_each_step(tenant: Tenant, count: int) -> None:
    for number in range(count):
        offer = next_attempt(tenant)
        f.step(offer, f"step {number}")
        deploy(offer)


def test_a_workflow_that_completes_a_step_between_deploys_survives_them(tenant: Tenant):
    task_id = f.submit(tenant, retry=THREE_AT_ONCE)
    deploy_after_each_step(tenant, 5)
    f.finish(next_attempt(tenant))
    assert f.state(task_id) is TaskState.SUCCEEDED


def test_a_step_that_outlasts_every_drain_uses_up_the_attempts(tenant: Tenant):
    task_id = f.submit(tenant, retry=THREE_AT_ONCE)
    deploy_after_each_step(tenant, 1)
    for number in range(3):
        offer = next_attempt(tenant)
        f.signal(tenant, task_id, f"no progress {number}")
        deploy(offer)
    assert (f.state(task_id), f.row(task_id).attempts) == (TaskState.FAILED, 4)


def test_a_crash_after_a_step_uses_up_an_attempt(tenant: Tenant):
    task_id = f.submit(tenant, retry=RetryPolicy.safe(max_attempts=1))
    f.step(offer := next_attempt(tenant), "first")
    f.lose(offer)
    assert f.state(task_id) is TaskState.FAILED


def test_such_deploys_do_not_lengthen_the_backoff(tenant: Tenant):
    task_id = f.submit(tenant, retry=RetryPolicy.safe(initial_backoff_ms=10_000, max_backoff_ms=600_000))
    deploy_after_each_step(tenant, 2)
    f.finish(next_attempt(tenant), Report.FAILED)
    row = f.row(task_id)
    assert row.state is TaskState.SCHEDULED
    assert row.available_at - row.updated_at <= 12 * US_PER_SECOND


def test_a_replay_does_not_inherit_the_added_attempts(tenant: Tenant):
    task_id = f.submit(tenant, retry=THREE_AT_ONCE)
    deploy_after_each_step(tenant, 3)
    f.finish(next_attempt(tenant), Report.FAILED, retryable=False)
    assert f.row(replays.replay(tenant.principal, task_id, key="again").task_id).max_attempts == 3
