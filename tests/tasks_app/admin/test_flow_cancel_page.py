"""Canceling a flow on the admin site cancels its parts."""

import pytest
from django.test import Client

from tasks_app.domain.workflows.children import FLOW_HANDLER
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, send, task


@pytest.mark.parametrize(("handler", "expected"), [(FLOW_HANDLER, TaskState.CANCELED), ("h", TaskState.READY)])
def test_only_a_flow_always_cancels_its_children(world: World, operator: Client, handler: str, expected: TaskState):
    f.submit(world.tenant, handler=handler)
    parent = f.run_one(world.tenant, handlers=[handler])
    child = f.submit_child(world.tenant, parent)
    f.wait(parent, children=True)

    assert send(operator, "task.cancel", task(f.id_of(parent)), children="keep").status_code == 302

    assert (f.state(parent), f.state(child)) == (TaskState.CANCELED, expected)
