"""Collects the schedules of a Django project's tasks.

A task's option `schedule` is either one cron expression or interval, or a tuple of named `Schedule` objects. Each
becomes a `TaskPlan`: *plan* is the server's word for a schedule. `policy` is the namespace's way of ordering
priorities, AGED or STRICT.
"""

from dataclasses import replace
from datetime import timedelta
from functools import partial

from django.conf import settings

from orbit_sdk.app.schedules import app_schedules, declared_tasks
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import Call
from orbit_sdk.contrib.django.defining.submissions import submission_of
from orbit_sdk.contrib.django.destinations import orbit_backends
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.states import Policy
from orbit_sdk.tasks.schedules import DeclaredTask, ScheduleSync, TaskPlan, task_name_in_errors


def project_schedules(project: ProjectTasks, client: OrbitClient) -> ScheduleSync:
    """Return the job that keeps Orbit's schedules the same as those in the project's code. Raises ConfigError."""
    find = partial(find_schedules, project, client.credentials.policy)
    return ScheduleSync(client.credentials, _source(project), find, _tasks(project))


def find_schedules(project: ProjectTasks, policy: Policy | None) -> list[TaskPlan]:
    """Return the schedules of the backend's tasks. Those of the project's Apps belong to the first Orbit backend."""
    timezone = settings.TIME_ZONE or "UTC"
    schedules: list[TaskPlan] = []
    for path, task in project.tasks.items():
        options = options_of(task, project.backend)
        with task_name_in_errors(path):
            schedules += [project.backend.plan_of(task, named, policy) for named in options.named_schedules]
        if isinstance(options.schedule, str | timedelta):
            # Unlike an enqueued call, this one has no result ID. Each run then uses the ID of its task in Orbit.
            with task_name_in_errors(path):
                submission = submission_of(task, Call([], {}, task.priority), policy, options)
            submission = replace(submission, available_at=None)  # The schedule decides when the task runs.
            aliases = options.aliases or ()
            schedules.append(TaskPlan(path, options.schedule, options.timezone or timezone, submission, aliases))
    if project.backend.alias == next(iter(orbit_backends())):
        schedules += [schedule for app in project.apps for schedule in app_schedules(app, timezone)]
    return schedules


def _tasks(project: ProjectTasks) -> list[DeclaredTask]:
    """Return the name, the queue and the aliases of each task, whether or not it has a schedule."""
    tasks = [
        DeclaredTask(path, task.queue_name, options_of(task, project.backend).aliases or ())
        for path, task in project.tasks.items()
    ]
    if project.backend.alias == next(iter(orbit_backends())):
        tasks += [task for app in project.apps for task in declared_tasks(app)]
    return tasks


def _source(project: ProjectTasks) -> str:
    """Return the name that marks schedules in Orbit as this project's.

    The default uses only the top-level package of the settings, so that `shop.settings.web` and `.worker` are one
    project.
    """
    package = (settings.SETTINGS_MODULE or "django").partition(".")[0]
    source = project.backend.options.get("SCHEDULE_SOURCE", f"{package}:{project.backend.alias}")
    return checked_name(source, "SCHEDULE_SOURCE")
