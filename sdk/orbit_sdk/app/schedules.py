"""Collects the schedules of an App's tasks."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orbit_sdk.limits import NAME_LENGTH_MAX
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.schedules import Schedule, task_name_in_errors

if TYPE_CHECKING:
    from orbit_sdk.app.app import App
    from orbit_sdk.app.tasks import AppTask


def app_schedules(app: App, timezone: str = "UTC") -> list[Schedule]:
    """The schedules of the app's tasks. `timezone` applies to tasks that do not set one."""
    scheduled = [(task, task.options.schedule) for task in app.tasks.values() if task.options.schedule is not None]
    versions = Counter(task.name for task, _ in scheduled)
    return [
        Schedule(
            # Without the version in its name, a plan and its pause survive a new version of the task.
            name=task.name if versions[task.name] == 1 else f"{task.name}@{task.version}",
            when=when,
            timezone=task.options.timezone or timezone,
            task=_request_of(task),
            aliases=_plan_names(task),
        )
        for task, when in scheduled
    ]


def _plan_names(task: AppTask[Any, Any]) -> tuple[str, ...]:
    """A plan's name also changes when a second version of its task gains or loses a schedule."""
    names = (*task.names, *(f"{name}@{task.version}" for name in task.names))
    return tuple(name for name in names if len(name) <= NAME_LENGTH_MAX)


def _request_of(task: AppTask[Any, Any]) -> SubmitTask:
    with task_name_in_errors(task.name):
        return task.request()


def app_source(app: App, module_name: str) -> str:
    """The name under which an App that was created in this module owns its plans, such as `reports:app:default`."""
    if app.config.schedule_source is not None:
        return app.config.schedule_source
    members = getattr(sys.modules.get(module_name), "__dict__", {})
    variable = next((name for name, value in members.copy().items() if value is app), "")
    if module_name == "__main__":  # `python reports.py` and `orbit worker reports:app` run the same program.
        spec = members.get("__spec__")
        module_name = Path(members.get("__file__", module_name)).stem if spec is None else spec.name
    return f"{module_name}:{variable}:{app.config.default_queue}"[-NAME_LENGTH_MAX:].strip()
