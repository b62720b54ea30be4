"""A corrected step result replaces the old one, so only the new one counts towards the task's size limits."""

import json

import pytest

from tasks_app.domain.workflows import steps
from tasks_app.models import Step
from tests.tasks_app.admin.world import World, send


@pytest.mark.parametrize("limit", ["STEP_RESULTS_BYTES_MAX", "STEP_VALUE_BYTES_MAX"])
@pytest.mark.parametrize(("size", "stored_size"), [(2500, 2500), (3500, 3500), (4500, 3000)])
def test_a_correction_is_refused_only_if_the_new_result_exceeds_a_limit(
    world: World, operator, monkeypatch, limit, size, stored_size
):
    monkeypatch.setattr(steps, limit, 4000)
    monkeypatch.setattr(steps, "STEP_OVERRUN_BYTES_MAX", 0)
    failed = world.misinformed()
    send(operator, "task.correct", failed, result=json.dumps("a" * 3000))

    send(operator, "task.correct", failed, result=json.dumps("b" * size))

    stored = Step.objects.get(task_id=failed.task_id, name="charge the card").result
    assert len(json.loads(stored)) == stored_size
