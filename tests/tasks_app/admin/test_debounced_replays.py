"""The admin site offers no way to run a debounced task's arguments after those of a later call."""

import pytest

from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.models import Task
from tests.support.domain.debounce import debounced, ready
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, address, detail, send, task, text


@pytest.fixture
def failed(world: World) -> Task:
    task_id = ready(world.tenant, retry=RetryPolicy("SAFE", 1, 1000, 1000, 2))
    f.finish(f.run_one(world.tenant), Report.FAILED)
    return task(task_id)


@pytest.mark.parametrize("action", ["task.retry", "task.replay", "task.edit-and-replay"])
def test_an_action_is_withdrawn_after_a_later_call(world: World, operator, failed: Task, action: str):
    assert address(action, failed) in text(operator.get(detail(failed)))
    debounced(world.tenant)

    page = text(operator.get(detail(failed)))
    send(operator, action, failed)

    assert address(action, failed) not in page
    assert "not the latest call of its debounce key" in page
    assert task(failed.pk).replayed_as is None


def test_a_call_during_the_time_for_undo_replaces_the_retry(world: World, operator, failed: Task):
    send(operator, "task.retry", failed)
    later = debounced(world.tenant)

    assert task(task(failed.pk).replayed_as).superseded_by == later
