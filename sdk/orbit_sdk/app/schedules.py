"""Collects the schedules of an App's tasks.

A task has one plan for a cron expression or an interval in its `schedule` option, and one for each named `Schedule`.
"""

import sys
from collections import Counter
from collections.abc import Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from orbit_sdk.app import sending
from orbit_sdk.app.tasks import AppTask, TaskRegistry
from orbit_sdk.contract.limits import NAME_LENGTH_MAX
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.calls import NO_TENANTS
from orbit_sdk.tasks.schedules import DeclaredTask, TaskPlan, task_name_in_errors
from orbit_sdk.worker.handling.decorator_order import refuse_outer_decorator


def app_schedules(app: TaskRegistry, timezone: str = "UTC") -> list[TaskPlan]:
    scheduled = [task for task in app.tasks.values() if task.options.schedule]
    version_counts = Counter(task.name for task in scheduled)
    plans = []
    for task in scheduled:
        # If the plan's name had the task's version, a new version would get a new plan, and an operator's pause would
        # be lost. The name therefore includes the version only if several versions are scheduled.
        name = task.name if version_counts[task.name] == 1 else f"{task.name}@{task.version}"
        when, aliases = task.options.schedule, _plan_names(task)
        with task_name_in_errors(task.name):
            if isinstance(when, str | timedelta):
                run = task._request(task._builder(NO_TENANTS), (), {})
                plans.append(TaskPlan(name, when, task.options.timezone or timezone, run, aliases))
            plans += [task._plan_of(schedule, [name, *aliases], timezone) for schedule in task.options.named_schedules]
    return plans


def check_decorators(app: TaskRegistry) -> None:
    """Raise ConfigError for a scheduled task whose runs would skip one of its decorators."""
    for task in app.tasks.values():
        if task.options.schedule:
            refuse_outer_decorator(task.function, "@app.task", task)


def declared_tasks(app: TaskRegistry) -> list[DeclaredTask]:
    """Describe the tasks, so that the plans of `set_schedule` get their current names, queues and options."""
    return [
        DeclaredTask(task.name, task.version, task.queue, task.priority, task.options, partial(_run_of, task))
        for task in app.tasks.values()
    ]


def _run_of(task: AppTask[Any, Any], stored: Mapping[str, Any]) -> SubmitTask:
    """Rebuild a plan's `stored` submission from its arguments, with the task's current options."""
    tags = stored.get("tags", ())
    return task._request(task._builder(sending.tenants().scope_of_child(tags)), *task._arguments_in(stored["payload"]))


def _plan_names(task: AppTask[Any, Any]) -> tuple[str, ...]:
    """Return every name that the task's plan may have had, before a rename or with another number of versions."""
    names = (*task.names, *(f"{name}@{task.version}" for name in task.names))
    return tuple(name for name in names if len(name) <= NAME_LENGTH_MAX)


def app_source(app: TaskRegistry, module_name: str) -> str:
    """Return the name under which the App owns its plans, such as `reports:app:default`."""
    if app.config.schedule_source is not None:
        return app.config.schedule_source
    members = getattr(sys.modules.get(module_name), "__dict__", {})
    # The module's globals are copied, because another thread may add one during the search.
    variable = next((name for name, value in members.copy().items() if value is app), "")
    if module_name == "__main__":  # `python reports.py` and `orbit worker reports:app` run the same program.
        spec = members.get("__spec__")
        module_name = Path(members.get("__file__", module_name)).stem if spec is None else spec.name
    return f"{module_name}:{variable}:{app.config.default_queue}"[-NAME_LENGTH_MAX:].strip()
