"""Retention keeps what a workflow or a replay needs in order not to repeat or lose a call."""

from tasks_app.contract.idempotency_keys import workflow_key
from tasks_app.contract.rulings import Report
from tasks_app.domain.controls import replays
from tests.support.domain.retention import count, prune
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant


def test_the_keys_of_a_workflows_calls_and_children_outlast_a_long_wait(tenant: Tenant, in_days):
    workflow = f.running(tenant, key="workflow")
    task_id = workflow.task.task_id
    f.submit(tenant, key=workflow_key(task_id, "receipt"))
    f.submit_child(tenant, workflow, key=f"child:{task_id}:1")
    for offer in f.run_all(tenant, 2):
        f.finish(offer)
    f.wait(workflow, "approved")
    in_days(100, prune)
    assert count("orbit_idempotency_record") == 3

    f.cancel(tenant, task_id)
    for days in (200, 201):
        in_days(days, prune)
    assert count("orbit_idempotency_record") == 0


def test_a_late_retry_still_submits_a_child_that_was_canceled_before_it_started(tenant: Tenant, in_days):
    parent = f.running(tenant)
    f.cancel(tenant, f.submit_child(tenant, parent, key=f"child:{parent.task.task_id}:1"))
    f.finish(parent, Report.FAILED)
    in_days(60, prune)

    replay_id = replays.replay(tenant.principal, parent.task.task_id, key="again").task_id
    assert not f.accept(tenant, key=f"child:{replay_id}:1", **f.child_of(f.run_one(tenant))).receipt.deduplicated
