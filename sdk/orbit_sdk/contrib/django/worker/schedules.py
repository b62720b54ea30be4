"""Collects the schedules of a Django project's tasks, for the job that keeps Orbit's schedules in step with the code.

`find_schedules` returns those that are declared in the code. `_tasks` lists every task, because `set_schedule()` can
give any of them a schedule. When a task's options change, `_run_of` rebuilds the submission of such a schedule from its
stored arguments.
"""

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from django.conf import settings

from orbit_sdk.app.schedules import app_schedules, declared_tasks
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import tenants
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import EXPECTED, VERSION, Call, read_payload, types_of
from orbit_sdk.contrib.django.defining.submissions import submission_of
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import Policy
from orbit_sdk.tasks.schedules import DeclaredTask, ScheduleSync, TaskPlan, task_name_in_errors


def project_schedules(project: ProjectTasks, client: OrbitClient) -> ScheduleSync:
    find = partial(find_schedules, project, client.credentials.policy)
    return ScheduleSync(client.credentials, _source(project), find, _tasks(project, client.credentials.policy))


def find_schedules(project: ProjectTasks, policy: Policy | None) -> list[TaskPlan]:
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
    if project.backend.alias == next(iter(orbit_backends())):  # The schedules of Apps belong to the main backend.
        schedules += [schedule for app in project.apps for schedule in app_schedules(app, timezone)]
    return schedules


def _tasks(project: ProjectTasks, policy: Policy | None) -> list[DeclaredTask]:
    tasks = []
    for path, task in project.tasks.items():
        options, run_of = options_of(task, project.backend), partial(_run_of, project, task, policy)
        tasks.append(DeclaredTask(path, VERSION, task.queue_name, task.priority, options, run_of))
    if project.backend.alias == next(iter(orbit_backends())):
        tasks += [task for app in project.apps for task in declared_tasks(app)]
    return tasks


def _run_of(project: ProjectTasks, task: DjangoTask, policy: Policy | None, stored: Mapping[str, Any]) -> SubmitTask:
    call = read_payload(stored["payload"])
    if call is None:
        raise ConfigError(EXPECTED)
    args, kwargs = types_of(task).arguments(call.args, call.kwargs, call.typed)
    policy = policy or project.backend.known_policy()
    # The stored tags name the schedule's tenant, to which the new submission must belong too.
    tenant = tenants.tenant_in(stored.get("tags", ()))
    with nullcontext() if tenant is None else tenants.defaulting_to(tenant):
        submission = submission_of(task, Call(args, kwargs, task.priority), policy, options_of(task, project.backend))
        return tenants.current_scope(project.backend.options).submission(submission)


def _source(project: ProjectTasks) -> str:
    """Return the name that marks schedules in Orbit as this project's.

    The default uses only the top-level package, so that `shop.settings.web` and `.worker` are one project.
    """
    package = (settings.SETTINGS_MODULE or "django").partition(".")[0]
    source = project.backend.options.get("SCHEDULE_SOURCE", f"{package}:{project.backend.alias}")
    return checked_name(source, "SCHEDULE_SOURCE")
