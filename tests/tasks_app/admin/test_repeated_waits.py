"""The task page and the correction of a signal, for the records of repeated waits and retried steps."""

import json
from unittest.mock import Mock

import pytest

from orbit_sdk.testing import run_handler
from tasks_app.contract.rulings import Report
from tasks_app.domain.workflows import step_records
from tasks_app.domain.workflows.inheritance import Records
from tasks_app.models import Step
from tests.support.sdk.workflow_run import WorkflowRun
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import detail, send, task, text


def flow(ctx, _):
    ctx.using(retry=2).step("ask", Mock(side_effect=OSError) if ctx.attempt == 1 else int)
    paid = [ctx.wait_for("paid", timeout=timeout, default="late") for timeout in (600, None)]
    return paid + [ctx.wait_for_any(["yes", "no"], timeout=60, default="late") for _ in range(2)]


@pytest.fixture
def failed(world):
    """A task with the records that the SDK writes for `flow`."""
    run, offer = WorkflowRun(flow), world.started()
    run.to_end()
    run.signal(paid=1)
    run.to_end()
    for name, result in run.records.items():
        if name.startswith("signal:"):
            f.signal(world.tenant, offer, name.removeprefix("signal:"), json.dumps(result))
        else:
            f.step(offer, name, result=json.dumps(result))
    f.finish(offer, Report.FAILED)
    return task(f.id_of(offer))


def test_the_page_shows_each_wait_and_no_internal_name(failed, operator):
    assert [entry.name for entry in step_records.activities(failed, [])] == [
        "ask",
        "paid",
        "paid",
        "yes / no",
        "yes / no",
    ]
    assert Records(failed.pk).signals() == {"paid": "1", "yes": None, "no": None}
    assert "yes / no" in text(operator.get(detail(failed)))
    assert "Step failed" in text(operator.get(detail(failed), {"tab": "events"}))


@pytest.mark.parametrize(
    ("signal", "result"), [("paid", ["late", 2, "late", "late"]), ("no", ["late", 1, "late", ["no", 2]])]
)
def test_a_correction_applies_to_the_last_wait(failed, operator, signal, result):
    send(operator, "task.correct-signal", failed, signal=signal, payload="2")

    inherited = Step.objects.filter(task_id=task(failed.pk).replayed_as).order_by("number")
    assert run_handler(flow, None, steps={step.name: json.loads(step.result) for step in inherited}).result == result
