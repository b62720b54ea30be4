"""A task's origin survives replays, and a new submission after a restore."""

from dataclasses import replace

from tasks_app.domain.controls import replays
from tasks_app.domain.core.records.origins import child_origin, new_origin
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant


def test_the_origin_comes_from_the_namespace_and_the_key(tenant: Tenant) -> None:
    task = f.row(f.submit(tenant, key="a"))

    assert task.origin == new_origin(task.namespace_id, "task.submit", "a", task.created_at)
    assert task.origin != new_origin("0" * 32, "task.submit", "a", task.created_at)
    assert task.origin[:32] != f.row(f.submit(tenant, key="b")).origin[:32]


def test_replays_of_a_task_without_a_stored_origin_are_identified_by_its_id(tenant: Tenant) -> None:
    first = f.in_state(tenant, TaskState.CANCELED)
    f.set_columns(first, origin=None)
    second = replays.replay(tenant.principal, first, key="second").task_id
    f.cancel(tenant, second)

    third = replays.replay(tenant.principal, second, key="third").task_id

    assert f.row(second).origin == f.row(third).origin == f"{first}:0"


def test_a_child_keeps_its_origin_when_its_parent_gets_a_new_id(tenant: Tenant) -> None:
    parent = f.running(tenant)
    child_id = f.submit_child(tenant, parent, key=f"child:{parent.task.task_id}:1", handler="h", payload="1")
    restored, key = replace(parent.task, task_id="a" * 32), f"child:{'a' * 32}:1"

    assert child_origin(restored, key, "h", "1") == f.row(child_id).origin
    assert child_origin(restored, key, "h", "2") != f.row(child_id).origin
    assert child_origin(replace(restored, replayed_from="b" * 32), key, "h", "1") is None
