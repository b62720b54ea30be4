"""Canceling a flow cancels its parts without the `children` option."""

import pytest

from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.workflows.children import FLOW_HANDLER
from tasks_app.errors import FailedPrecondition
from tasks_app.states import TaskState
from tests.support.api import Answer
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import Tenant


def running_parent(tenant: Tenant, handler: str = FLOW_HANDLER) -> Offer:
    f.submit(tenant, handler=handler)
    return f.run_one(tenant, handlers=[handler])


def cancel(caller: Caller, task: Offer) -> Answer:
    return caller.post(f"/v1/tasks/{f.id_of(task)}:cancel", {"revision": str(f.row(task).revision)})


@pytest.mark.parametrize(("handler", "expected"), [(FLOW_HANDLER, TaskState.CANCELED), ("h", TaskState.READY)])
def test_only_the_children_of_a_flow_are_canceled(tenant: Tenant, caller: Caller, handler: str, expected: TaskState):
    parent = running_parent(tenant, handler)
    child = f.submit_child(tenant, parent)
    f.wait(parent, children=True)

    cancel(caller, parent).expect(200)

    assert (f.state(parent), f.state(child)) == (TaskState.CANCELED, expected)


def test_a_flow_with_a_part_outside_the_scope_is_canceled_without_it(tenant: Tenant):
    flow = running_parent(tenant)
    parts = [f.submit_child(tenant, flow), f.submit_child(tenant, flow, queue_id=tenant.queue())]
    f.wait(flow, children=True)

    assert cancel(Caller.of(tenant, queue_ids=[tenant.queue_id]), flow).expect(200).data["refused"] == parts[1:]

    assert [f.state(task) for task in (flow, *parts)] == [TaskState.CANCELED, TaskState.CANCELED, TaskState.READY]


def test_only_a_flow_gets_no_new_children_once_it_is_asked_to_stop(tenant: Tenant, caller: Caller):
    flow, ordinary = running_parent(tenant), running_parent(tenant, "h")
    cancel(caller, flow).expect(200)
    cancel(caller, ordinary).expect(200)

    assert f.state(f.submit_child(tenant, ordinary)) is TaskState.READY
    with pytest.raises(FailedPrecondition, match="being canceled"):
        f.submit_child(tenant, flow)
