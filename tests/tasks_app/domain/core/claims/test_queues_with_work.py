"""Which queues have tasks standing in line."""

from tasks_app.domain.core.claims.ready_queues import queues_with_work
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant


def test_a_queue_with_a_ready_task_has_work_and_one_without_has_none(tenant: Tenant) -> None:
    empty, later = tenant.queue(), tenant.queue()
    f.submit(tenant)
    f.submit(tenant, queue_id=later, delay_ms=60_000)
    assert queues_with_work([tenant.queue_id, empty, later]) == [tenant.queue_id]
    assert queues_with_work([empty]) == queues_with_work([]) == []


def test_a_task_that_may_take_its_resource_key_is_work_and_one_that_waits_for_it_is_none(tenant: Tenant) -> None:
    f.submit(tenant, resource_key="k")
    assert queues_with_work([tenant.queue_id]) == [tenant.queue_id]
    f.submit(tenant, resource_key="k")
    f.claim_one(tenant)
    assert queues_with_work([tenant.queue_id]) == []


def test_a_queue_that_is_paused_or_full_has_no_work_to_give(tenant: Tenant) -> None:
    full = tenant.queue(max_running=1)
    for queue_id in (tenant.queue_id, full, full):
        f.submit(tenant, queue_id=queue_id)
    f.claim_one(tenant, queue_ids=(full,))
    assert queues_with_work([tenant.queue_id, full]) == [tenant.queue_id]
    f.pause(tenant)
    assert queues_with_work([tenant.queue_id, full]) == []


def test_an_application_at_its_limit_has_no_work_to_give(tenant: Tenant) -> None:
    f.submit(tenant)
    f.submit(tenant)
    f.set_quotas(tenant, max_running=1)
    assert queues_with_work([tenant.queue_id]) == [tenant.queue_id]
    f.claim_one(tenant)
    assert queues_with_work([tenant.queue_id]) == []
