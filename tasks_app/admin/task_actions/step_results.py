"""The form field in which an operator enters the result of a step, and its validation.

Orbit does not know what a step's function returns, so it takes a result of the same step in another task as an example.
"""

import json
from typing import Final

from django import forms
from django.utils.translation import gettext_lazy as _

from tasks_app import limits
from tasks_app.admin.task_actions.task_forms import (
    BoundedJson,
)
from tasks_app.models import Step, Task
from tasks_app.states import StepState

EXAMPLE_STEPS_MAX: Final = 1_000
_STEP_RESULT_HELP: Final = _('Enter what the step\'s function returns, such as "R-77" or {"id": "R-77"}.')


def example_result(task: Task, name: str) -> str | None:
    latest = Step.objects.order_by("-step_id").values_list("task_id", "name", "state", "decided_by")[:EXAMPLE_STEPS_MAX]
    task_ids = [
        task_id
        for task_id, step_name, state, decided_by in latest
        if step_name == name and state == StepState.DONE and decided_by is None  # not entered by an operator
    ]
    same_handler = Task.objects.filter(
        task_id__in=task_ids, namespace_id=task.namespace_id, handler__handler=task.handler.handler
    )
    not_sensitive = same_handler.filter(is_sensitive=None)
    newest_task_id = not_sensitive.order_by("-task_id").values_list("task_id", flat=True).first()
    return Step.objects.filter(name=name, task_id=newest_task_id).values_list("result", flat=True).first()


def check_step_result(task: Task, name: str, result: str | None) -> None:
    example = example_result(task, name)
    if example is None or "null" in (example, result):
        return
    if result is None:
        missing = _("This step returned a value in other tasks. Enter its result, or null if there is none.")
        raise forms.ValidationError({"result": missing})
    if _json_type(result) is not _json_type(example):
        other = _("This step returned another JSON type in other tasks. Follow the example, or enter null.")
        raise forms.ValidationError({"result": other})


def _json_type(text: str) -> type:
    return type(json.loads(text, parse_int=float))


def step_result_field(*, required: bool) -> BoundedJson:
    return BoundedJson(
        label=_("Result of the step (JSON)"),
        help_text=_STEP_RESULT_HELP,
        required=required,
        bytes_max=limits.STEP_RESULTS_BYTES_MAX,
        level=2,  # how deep a worker's request nests the result, which counts toward the depth limit
    )
