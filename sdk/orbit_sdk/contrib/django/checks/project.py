"""Registers Orbit's system checks.

The worker is imported lazily, because a web process does not need it. A check may skip an error that another reports.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import product
from typing import Any
from urllib.parse import unquote

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Tags, Warning, register
from django.db import connections, router
from django.urls import get_script_prefix, is_valid_path

from orbit_sdk.contract.limits import HELLO_QUEUES_MAX
from orbit_sdk.contrib.django.checks.outbox_checks import check_character_sets, check_tenant_apps, check_unread_outboxes
from orbit_sdk.contrib.django.defining.options import options_of, setting_errors, unused_patterns
from orbit_sdk.contrib.django.defining.payloads import known_task
from orbit_sdk.contrib.django.defining.queue_limits import declared_limits
from orbit_sdk.contrib.django.defining.submissions import task_parameters
from orbit_sdk.contrib.django.server.links import advice_for_links, has_project_login, mounts
from orbit_sdk.contrib.django.sharing.destinations import main_policy, orbit_backends
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.follow_ups import ON_FAILURE, OPTIONS, signature_warning
from orbit_sdk.worker.internals.checking import ADVICE, problems_in
lazy from orbit_sdk.app.follow_ups import signature_warnings
lazy from orbit_sdk.app.sending import policy_of_app
lazy from orbit_sdk.contrib.django.models import CompletionRecord, OutboxEntry
lazy from orbit_sdk.contrib.django.worker.atomic.databases import database_of, require_migration
lazy from orbit_sdk.contrib.django.worker.execution import configuration_errors
lazy from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks, follow_up_of, orbit_backend, task_signature
lazy from orbit_sdk.tasks.submission_rules import check_submission
lazy from orbit_sdk.worker.handling.handlers import Handlers
lazy from orbit_sdk.worker.internals import asgiref, django, optional, python

register(check_tenant_apps)
register(check_character_sets, Tags.database)
register(check_unread_outboxes, Tags.database)


@register
def check_tasks(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    for backend in orbit_backends().values():
        if any(setting_errors(backend.options)):
            continue  # The backend's own check reports these. No task's options can be read until they are fixed.
        project = ProjectTasks(backend.alias, stays_lazy=True)  # Most management commands run the checks.
        yield from _check_worker(project)
        yield from _check_task_options(project)
        yield from _check_limited_queues(project)
        yield from _check_outcome_options(project)
        yield from _check_follow_ups(project)
        yield from _check_schedules(project)
        yield from _check_named_schedules(project)
        yield from _check_submissions(project)
        yield from _check_execution(project)


@register
def check_celery_app(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """Report the broker `orbit://` without Orbit's Celery app. `delay()` would fail with "No such transport"."""
    app, name = "orbit_sdk.contrib.celery", "CELERY_BROKER_URL"
    url = os.environ.get(name) or getattr(settings, name, None) or getattr(settings, "BROKER_URL", None)
    if str(url).startswith("orbit://") and not apps.is_installed(app):
        yield Error(f"Celery's broker orbit:// needs {app!r} in INSTALLED_APPS.", id="orbit_sdk.E004")


@register(Tags.compatibility)
def check_libraries(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """Report an untested Python, and libraries that lack a private name that Orbit uses.

    This includes the names that only a worker uses, so that the problem shows before a deployment.
    """
    untested = python.untested_version()
    if untested:
        yield Warning(f"{untested}.", hint=ADVICE, id="orbit_sdk.W040")
    names = [*python.WORKER_NAMES, *python.FORK_NAMES, *django.NAMES, *asgiref.NAMES, *optional.names_in_use()]
    for problem in problems_in(names):
        yield Warning(f"{problem}, which Orbit needs to work safely.", hint=ADVICE, id="orbit_sdk.W041")


@register(deploy=True)
def check_connections(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """Check each backend's connection settings. This is a deployment check, because only that needs credentials."""
    for alias in orbit_backends():
        yield from orbit_backend(alias).check_connection()


@register(Tags.urls)
def check_mounts(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """Check the URLs at which the project includes Orbit's admin site. Tasks run without it, so these only warn."""
    for mount in mounts():
        prefix = "/" + unquote(mount.path).removeprefix(get_script_prefix())
        if not has_project_login():
            yield Warning(
                f"Nobody can log in to Orbit's admin site at {prefix!r}: django.contrib.auth is not installed.",
                hint="Remove the include(), and open /admin/ on Orbit's server. With NODE, the worker prints that "
                "address when it starts, and `manage.py orbit_server createsuperuser` creates a user.",
                id="orbit_sdk.W033",
            )
            continue
        if not prefix.endswith("/"):
            yield Warning(
                f"Orbit's admin site is included at {prefix!r}, which does not end with a slash.",
                hint='Add a slash to the route, as in path("orbit/", include("orbit_sdk.contrib.django.urls")).',
                id="orbit_sdk.W031",
            )
            continue
        for page in ("", "admin/", "static/"):
            match = is_valid_path(prefix + page)
            if match and match.namespace != mount.namespace:
                yield Warning(
                    f"Orbit's admin site cannot serve {prefix + page!r}: the pattern '{match.route}' matches it first.",
                    hint='In urlpatterns, move include("orbit_sdk.contrib.django.urls") before that pattern or the '
                    "entry that includes it, such as admin.site.urls. Or give Orbit another prefix.",
                    id="orbit_sdk.W030",
                )
                break


@register(Tags.database)
def check_outbox_engine(app_configs: Any, databases: Any = None, **kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if Orbit's tables on MySQL or MariaDB do not use InnoDB, the only engine that rolls them back."""

    for alias in databases or ():
        if alias == router.db_for_write(OutboxEntry):
            yield from check_engine(
                alias, OutboxEntry._meta.db_table, "A task runs even if its transaction is rolled back."
            )
        yield from check_engine(alias, CompletionRecord._meta.db_table, "An atomic task can commit twice.")


def check_engine(alias: str, table: str, consequence: str) -> Iterator[CheckMessage]:
    if connections[alias].vendor != "mysql":
        return
    with connections[alias].cursor() as cursor:
        cursor.execute(
            "SELECT engine FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = %s", [table]
        )
        row = cursor.fetchone()  # None before the first migration
    if row is not None and row[0] != "InnoDB":
        yield Warning(
            f"The table {table} uses the {row[0]} engine. {consequence}",
            hint=f"Run: ALTER TABLE {table} ENGINE=InnoDB",
            id="orbit_sdk.W011",
        )


def _check_task_options(project: ProjectTasks) -> Iterator[CheckMessage]:
    backend = project.backend
    for path, task in project.tasks.items():
        on_settled = options_of(task, backend).on_settled
        if isinstance(on_settled, str) and known_task(on_settled) is None:
            yield Error(f"{path}: on_settled refers to an unknown task: {on_settled!r}", id="orbit_sdk.E002")
    for pattern in unused_patterns(backend.options, project.tasks):
        yield Warning(
            f"TASKS[{backend.alias!r}]: TASK_OPTIONS[{pattern!r}] matches no task.",
            hint="A task's name is its module and function, such as 'shop.tasks.confirm'. If the task is defined "
            "outside the `tasks` module of an installed app, import it in one.",
            id="orbit_sdk.W012",
        )


def _check_limited_queues(project: ProjectTasks) -> Iterator[CheckMessage]:
    """Warn about unknown names in QUEUE_LIMITS, because a misspelled one leaves the intended queue without limits."""
    try:
        limited = declared_limits(project.backend.options)
        unknown = limited.keys() - (project.queues or ["default"])
    except ConfigError:  # E001 or W010 reports it.
        return
    for name in sorted(unknown):
        yield Warning(
            f"TASKS[{project.backend.alias!r}]: QUEUE_LIMITS[{name!r}] matches no queue of the project.",
            hint="Check its spelling, or list the queue in QUEUES.",
            id="orbit_sdk.W018",
        )


def _check_outcome_options(project: ProjectTasks) -> Iterator[CheckMessage]:
    """Report what cannot be checked at import: the database of `atomic`, and a dotted path in `reconcile`."""

    tasks = [(task.name, task.options, task.load_reconcile) for app in project.apps for task in app.tasks.values()]
    for path, task in project.tasks.items():
        options = options_of(task, project.backend)
        tasks.append((path, options, partial(options.load_reconcile, task.func, takes_context=task.takes_context)))
    for name, options, load_reconcile in tasks:
        try:
            load_reconcile()
            if options.atomic:
                require_migration(database_of(options.atomic))
        except ConfigError as error:
            yield Error(f"{name}: {error}", id="orbit_sdk.E003")


def _check_follow_ups(project: ProjectTasks) -> Iterator[CheckMessage]:

    warnings: list[tuple[str, str | None]] = []
    for (path, task), option in product(project.tasks.items(), OPTIONS):
        try:
            follow_up = follow_up_of(task, option, project.backend)
        except ConfigError as error:
            if option == ON_FAILURE:  # An unknown `on_settled` is reported with the other options.
                yield Error(f"{path}: {error}", id="orbit_sdk.E002")
            continue
        if follow_up is not None:
            passes, takes = task_signature(task), task_signature(follow_up)
            warnings.append((option, signature_warning(option, path, passes, follow_up.module_path, takes)))
    for app in project.apps:
        with suppress(ConfigError):  # W010 reports it.
            warnings += signature_warnings(app)
    for option, warning in warnings:
        if warning is not None:
            added = "any of `state`, `error` and `result_id`" if option == ON_FAILURE else "`outcome`"
            yield Warning(warning, hint=f"Give it the same parameters, followed by {added}.", id="orbit_sdk.W014")


def _check_schedules(project: ProjectTasks) -> Iterator[CheckMessage]:
    tasks = [(path, options_of(task, project.backend), task_parameters(task)) for path, task in project.tasks.items()]
    tasks += [(task.name, task.options, task._parameters) for app in project.apps for task in app.tasks.values()]
    for name, options, parameters in tasks:
        if not isinstance(options.schedule, str | timedelta):
            continue
        keys = options.keys_that_need_arguments(parameters)
        if keys:
            yield Warning(
                f"{name}: the function in {' and '.join(keys)} needs arguments, but a scheduled run has none.",
                hint="Give its parameters default values. Until then, workers cannot update any of the schedules.",
                id="orbit_sdk.W013",
            )


def _check_named_schedules(project: ProjectTasks) -> Iterator[CheckMessage]:
    """Build each named schedule, only to report the errors that this raises."""
    builders: list[tuple[str, Callable[[], object]]] = []
    for path, task in project.tasks.items():
        for schedule in options_of(task, project.backend).named_schedules:
            builders.append((f"{path}:{schedule.name}", partial(project.backend.plan_of, task, schedule, policy=None)))
    for app in project.apps:
        for app_task in app.tasks.values():
            for schedule in app_task.options.named_schedules:
                name = f"{app_task.name}:{schedule.name}"
                builders.append((name, partial(app_task._plan_of, schedule, app_task.names, "UTC")))
    for name, build in builders:
        try:
            build()
        except Exception as error:  # A key function can raise anything, for example before the first `migrate`.
            hint = "Until you fix this, workers cannot update any of the schedules."
            yield Warning(f"{name}: {error}", hint=hint, id="orbit_sdk.W013")


def _check_submissions(project: ProjectTasks) -> Iterator[CheckMessage]:
    """Report the default options that Orbit would refuse. These only warn, because a call can set other options."""

    for path, task in project.tasks.items():
        try:
            check_submission(SubmitTask(task.queue_name, path, None, retry=options_of(task, project.backend).retry))
        except ConfigError as error:
            yield Warning(f"{path}: {error}", id="orbit_sdk.W015")
    for app in project.apps:
        for app_task in app.tasks.values():
            priority = app_task._default_priority(app_task.queue)
            submission = SubmitTask(app_task.queue, app_task.name, None, priority=priority, retry=app_task.retry)
            # The project's worker submits outbox entries and schedules itself, so the main backend's policy decides
            # their valid priorities. Other calls use the App's own credentials.
            is_sent_by_project = app_task.app.config.outbox or app_task.options.schedule is not None
            find_policy = main_policy if is_sent_by_project else partial(policy_of_app, app_task.app)
            try:
                check_submission(submission, find_policy)
            except ConfigError as error:
                yield Warning(f"{app_task.name}: {error}", id="orbit_sdk.W015")


def _check_execution(project: ProjectTasks) -> Iterator[CheckMessage]:

    for problem in configuration_errors(project.backend, project.tasks):
        yield Error(f"TASKS[{project.backend.alias!r}]: {problem}", id="orbit_sdk.E001")


def _check_worker(project: ProjectTasks) -> Iterator[CheckMessage]:
    """Report what would keep a worker from starting. These only warn, because the web process still works."""

    problems = []
    try:
        if len(project.queues) > HELLO_QUEUES_MAX:
            problems.append(f"the project has {len(project.queues)} queues; the limit per worker is {HELLO_QUEUES_MAX}")
        project.register(Handlers())  # A trial registration raises the errors that a worker's would.
        project.check_decorators()
    except ConfigError as error:
        problems.append(str(error))
    for problem in problems:
        yield Warning(f"TASKS[{project.backend.alias!r}]: a worker cannot start: {problem}", id="orbit_sdk.W010")


@register(Tags.urls, deploy=True)
def check_links(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    if not settings.ADMINS:
        return
    for alias, backend in orbit_backends().items():
        try:
            advice = advice_for_links(backend.options, alias)
        except ConfigError:
            continue  # E020 reports it.
        if advice:
            problem = "the mail to ADMINS cannot link to Orbit's admin site in this project."
            yield Warning(f"TASKS[{alias!r}]: {problem}", hint=advice, id="orbit_sdk.W032")
