"""The SDK's dataclasses are written out, so that type checkers know them. They must agree with the declarations."""

from dataclasses import MISSING, fields

import pytest
from msgspec import structs

from orbit_sdk.contract.task_fields import TaskRequest
from orbit_sdk.models import events, plans, queues, tasks, unknown
from tasks_app.api.responses import shapes

MODELS = {
    tasks.Task: shapes.Task,
    tasks.TaskSummary: shapes.TaskSummary,
    tasks.Receipt: shapes.Receipt,
    tasks.Step: shapes.Step,
    tasks.Attempt: shapes.Attempt,
    tasks.LateReport: shapes.LateReport,
    events.Event: shapes.TaskEvent,
    events.AttemptLog: shapes.AttemptLog,
    unknown.UnknownTask: shapes.UnknownTask,
    queues.Queue: shapes.Queue,
    queues.QueueKey: shapes.QueueKey,
    plans.Plan: shapes.Plan,
    plans.PlanVersion: shapes.PlanVersion,
    plans.Firing: shapes.Firing,
}
FILLED_BY_THE_SDK = {"raw", "refused"}


def test_a_submission_has_every_member_of_the_request():
    assert {field.name for field in fields(tasks.SubmitTask)} == set(TaskRequest.__struct_fields__) - {"queue_id"}


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_a_model_has_only_members_that_the_server_sends(model):
    assert {field.name for field in fields(model)} - FILLED_BY_THE_SDK <= set(MODELS[model].__struct_fields__)


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_a_model_requires_no_member_that_the_server_may_omit(model):
    required = {field.name for field in fields(model) if field.default is field.default_factory is MISSING}
    assert required <= {field.name for field in structs.fields(MODELS[model]) if field.required}
