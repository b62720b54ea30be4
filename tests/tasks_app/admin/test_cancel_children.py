"""Canceling a parent on the admin site says what happens to its unfinished descendants."""

from typing import Any, NamedTuple

import pytest
from django.test import Client

from tasks_app.domain.workflows import children
from tasks_app.models import Task
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, address, detail, send, task, text


class Family(NamedTuple):
    parent: Task
    unknown: Any
    queued: list[str]  # a child, and a grandchild below a child that has succeeded


@pytest.fixture
def family(world: World) -> Family:
    tenant, parent = world.tenant, world.started()
    f.submit_child(tenant, parent)
    f.lose(unknown := f.run_one(tenant))
    f.submit_child(tenant, parent)
    finished = f.run_one(tenant)
    queued = [f.submit_child(tenant, parent), f.submit_child(tenant, finished)]
    f.finish(finished)
    f.wait(parent, children=True)
    return Family(task(f.id_of(parent)), unknown, queued)


def states(family: Family) -> list[TaskState]:
    return [f.state(one) for one in (family.parent.pk, family.unknown, *family.queued)]


def test_the_form_counts_the_children_and_proposes_to_cancel_them(family: Family, operator: Client):
    response = operator.get(address("task.cancel", family.parent))

    assert response.context["form"]["children"].value() == "cancel"
    assert "3 unfinished child tasks" in text(response) and "1 child task has an unknown outcome" in text(response)


def test_descendants_are_canceled_with_the_parent(family: Family, operator: Client):
    send(operator, "task.cancel", family.parent)

    assert states(family) == ["CANCELED", "UNKNOWN", "CANCELED", "CANCELED"]
    page = text(operator.get(detail(family.parent)))
    assert "3 child tasks were canceled" in page and "1 child task has an unknown outcome" in page
    assert address("task.cancel-children", family.parent) not in page


def test_the_cancel_of_an_unknown_task_is_recorded_and_shown(family: Family, operator: Client):
    unknown = task(f.id_of(family.unknown))

    send(operator, "task.cancel-unknown", unknown)

    assert f.row(unknown.pk).cancel_requested_at is not None
    operator.get(detail(unknown))  # This shows the action's message.
    page = text(operator.get(detail(unknown)))
    assert "will be canceled unless" in page and address("task.cancel-unknown", unknown) not in page


def test_children_that_were_left_running_can_be_canceled_later(family: Family, operator: Client):
    send(operator, "task.cancel", family.parent, children="keep")
    assert states(family) == ["CANCELED", "UNKNOWN", "READY", "READY"]
    page = text(operator.get(detail(family.parent)))
    assert "3 unfinished child tasks" in page and address("task.cancel-children", family.parent) in page

    send(operator, "task.cancel-children", family.parent)

    assert states(family) == ["CANCELED", "UNKNOWN", "CANCELED", "CANCELED"]


@pytest.mark.parametrize("limit", ["EXAMINED_MAX", "QUERIES_MAX"])
def test_a_count_that_stops_early_says_so_and_all_are_canceled(family: Family, operator: Client, monkeypatch, limit):
    monkeypatch.setattr(children, limit, 1)
    assert "too many descendants to count" in text(operator.get(address("task.cancel", family.parent)))

    send(operator, "task.cancel", family.parent, children="cancel")

    assert states(family) == ["CANCELED", "UNKNOWN", "CANCELED", "CANCELED"]


@pytest.mark.parametrize("action", ["task.cancel", "task.cancel-children"])
def test_children_that_the_running_task_submits_later_are_canceled_too(world: World, operator: Client, action):
    parent = world.started()
    first = f.submit_child(world.tenant, parent)
    if action == "task.cancel":
        f.cancel(world.tenant, first)  # The choice is offered even while no child is unfinished.
    else:
        f.cancel(world.tenant, parent)

    send(operator, action, task(f.id_of(parent)), children="cancel")

    assert f.state(first) == f.state(f.submit_child(world.tenant, parent)) == "CANCELED"
