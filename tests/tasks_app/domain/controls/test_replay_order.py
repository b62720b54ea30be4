"""A bulk replay takes children before their parents."""

import pytest

from tasks_app.domain.controls import bulk_replay, replays
from tasks_app.domain.operators import bulk
from tasks_app.models import BulkVerb, Child, Task
from tasks_app.states import TaskState
from tests.support.admin.bulk import confirm
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import BOSS

pytestmark = pytest.mark.each_engine


def failed(tenant, parent=None, state=TaskState.FAILED):
    task_id = f.id_of(f.in_state(tenant, state))
    if parent is not None:
        Child.objects.create(child_id=task_id, parent_id=parent)
        f.set_columns(task_id, parent_task_id=parent)
    return task_id


def failed_again(tenant, task_id):
    replay = replays.replay(tenant.principal, task_id, key=task_id)
    f.finish(f.run_one(tenant), f.Report.FAILED)
    return replay.task_id


def through_api(tenant, key="all", **criteria):
    wanted = bulk_replay.ReplayCriteria(tenant.queue_id, **criteria)
    return [
        one.source_task_id for one in bulk_replay.replay_many(tenant.principal, wanted, key=key, is_over=lambda: False)
    ]


def one_at_a_time(tenant):
    return [task_id for key in "abcdef" for task_id in through_api(tenant, key, limit=1)]


def through_admin(tenant):
    bulk_id = confirm(BulkVerb.REPLAY, *Task.objects.filter(attention="DEAD").order_by("task_id"))
    results = bulk.results_of(bulk.run(BOSS, bulk_id, is_over=lambda: False))
    return [task_id for task_id, result in results.items() if result.is_done]


@pytest.mark.smoke
@pytest.mark.parametrize("replay_all", [through_api, one_at_a_time, through_admin])
def test_descendants_precede_their_parent_and_the_rest_is_oldest_first(tenant, replay_all):
    older, parent, newer = (failed(tenant) for _ in range(3))
    child = failed(tenant, parent)
    grandchild = failed(tenant, child)
    failed(tenant, parent, TaskState.CANCELED)

    assert replay_all(tenant) == [older, grandchild, child, parent, newer]


@pytest.mark.parametrize("replay_all", [one_at_a_time, through_admin])
def test_replays_that_failed_again_are_still_a_family(tenant, replay_all):
    parent = failed(tenant)
    child = failed(tenant, parent)
    for _ in range(2):
        parent, child = failed_again(tenant, parent), failed_again(tenant, child)

    assert replay_all(tenant) == [child, parent]
