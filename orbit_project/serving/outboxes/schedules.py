"""Applies the change of a schedule that a Django project has stored next to its outbox."""

import json

from tasks_app.domain import deletion
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.plans import editing
from tasks_app.domain.plans.definitions import read_definition
from tasks_app.domain.tasks.submission.outbox_requests import plan_task_of
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.shared.outbox.schedules import Change
from tasks_app.wire.strict_json import parse_document


def apply_change(principal: Principal, change: Change) -> None:
    """Create or replace the schedule if the change has a request, and delete the schedules that it lists.

    A *plan* is the server's record of a schedule. `change.request` is the task that it submits, and `change.times` says
    when. This has the effect of the SDK's `ScheduleChange.send`. Raises OrbitError.
    """
    if change.request is not None:
        times = json.dumps(change.times, separators=(",", ":"))
        task = plan_task_of(principal, change.request)
        text = f'{{"schedule":{times},"misfire":"FIRE_ONCE","overlap":"ALLOW","task":{task}}}'
        definition = read_definition(parse_document(text))
        editing.set_by_name(principal, change.name, definition, actor=SYSTEM, own_options=change.own_options)
    for name in change.deleted:
        # When a task is renamed, its plans are renamed too. A change that only deletes may use the former name, so
        # `renamed` also finds the plans that once had that name.
        for plan_id in editing.ids_of(principal, name, renamed=change.request is None):
            deletion.delete_plan(principal, plan_id, actor=SYSTEM)
