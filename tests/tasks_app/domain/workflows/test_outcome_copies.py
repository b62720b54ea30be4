"""The copies of children's outcomes give way to a task's own steps."""

import json

import pytest

from tasks_app.domain.workflows import steps
from tasks_app.limits import KIB
from tasks_app.models import Step
from tasks_app.rules.attempt_items import StepEvent
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant


@pytest.mark.parametrize(
    ("name", "kib", "steps_max", "answer", "dropped"),
    [
        ("own", 100, 6, "RECORDED", set()),
        ("own", 1, 5, "RECORDED", {"succeeded:ended"}),
        ("own", 200, 6, "RECORDED", {"succeeded:ended"}),
        ("own", 400, 6, "RECORDED", {"succeeded:ended", "failed:ended"}),
        ("own", 500, 6, "INVALID", set()),
        ("third:ended", 200, 6, "INVALID", set()),
    ],
)
def test_only_the_copies_that_make_room_are_dropped(tenant: Tenant, monkeypatch, name, kib, steps_max, answer, dropped):
    monkeypatch.setattr(steps, "UNPAGED_STEPS_MAX", steps_max)
    offer = f.running(tenant)
    gather = {"parent": "0" * 32, "children": ""}
    records = {
        "failed": gather,
        "failed:ended": [{"state": "FAILED"}, {"state": "SUCCEEDED", "result": "x" * 200 * KIB}],
        "succeeded": gather,
        "succeeded:ended": [{"state": "SUCCEEDED", "result": "x" * 100 * KIB}],
        "no gather:ended": "x" * 100 * KIB,
    }
    for record, value in records.items():
        f.step(offer, record, StepEvent.DONE, json.dumps(value))

    assert f.step(offer, name, StepEvent.DONE, json.dumps("x" * kib * KIB)).answer.value == answer
    kept = Step.objects.filter(task_id=f.held(offer).task_id, state="DONE").values_list("name", flat=True)
    assert records.keys() - set(kept) == dropped
