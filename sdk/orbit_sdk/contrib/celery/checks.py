"""System checks for Celery's configuration, and for the settings of MySQL and MariaDB.

The checks of the configuration run no query and open no connection.
"""

import os
from collections.abc import Iterator, Mapping
from typing import Any

from celery import Celery, Task
from celery.app.defaults import DEFAULTS
from celery.utils.imports import symbol_by_name
from celery.utils.time import rate
from django.apps import apps
from django.core.checks import WARNING, CheckMessage, Error, Warning
from django.db import connections, router

from orbit_sdk.contrib.celery import isolation
from orbit_sdk.contrib.celery.broker import SCHEME, uses_orbit
from orbit_sdk.contrib.celery.ignored_settings import check_ignored, check_packages
from orbit_sdk.contrib.celery.installation import BACKEND_ADVICE, CONTROL
from orbit_sdk.contrib.celery.internals import all_apps, library_problems
from orbit_sdk.contrib.celery.options import NAMES, options_of
from orbit_sdk.contrib.celery.priorities import check_order
from orbit_sdk.contrib.celery.project import (
    CHOICE_ADVICE,
    all_tasks,
    celery_app,
    configured_queues,
    declared_queues,
    orbit_backend,
    unclear_choice,
)
from orbit_sdk.contrib.celery.tenants import tenant_headers
from orbit_sdk.contrib.celery.transport import EXCHANGE_TYPES
from orbit_sdk.contrib.celery.worker import bootsteps
from orbit_sdk.contrib.django.checks.project import check_engine
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.atomic.databases import database_of, require_migration
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.submission_rules import check_submission
from orbit_sdk.worker.internals.checking import ADVICE

_NEED_DEFAULT = {
    "task_protocol": ("E011", "Remove it to use protocol 2."),
    "worker_consumer": ("E013", "Move the code to a bootstep, or to a signal such as worker_ready."),
    "worker_direct": ("E017", "Give each worker its own queue with `celery worker -Q`."),
    "beat_enable_remote_control": ("E018", "Remove it, and let your process manager watch beat."),
}
# These attributes name classes of Celery's own worker.
_TASK_CLASSES = {
    "Request": ("E014", "Move the code to the task's hooks, such as on_failure, or to signals."),
    "Strategy": ("E015", "Use an ordinary task, which runs once for each message."),
}


def check_celery(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """With eager tasks or another broker, errors become warnings, so that they stop no test run and no migration."""
    try:
        app = celery_app()
    except ConfigError as error:
        yield _error("E002", str(error))
        return
    is_eager = app.conf.task_always_eager
    if not uses_orbit(app):
        if is_eager:
            return
        yield _other_broker(app)
    for message in (*_check_storage(), *_check_tasks(app), *_check_app(app), *check_ignored(app)):
        if is_eager or not uses_orbit(app):
            message.level = WARNING
        yield message
    if problem := unclear_choice(app, all_apps()):  # Importing the tasks may have created more apps.
        yield Warning(problem, hint=CHOICE_ADVICE, id="orbit_celery.W007")


def check_libraries(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    for problem in library_problems():
        yield Warning(f"Workers may fail: {problem}.", hint=ADVICE, id="orbit_celery.W010")


def _other_broker(app: Celery) -> CheckMessage:
    """The warning omits the URL, which can contain a password."""
    overrides = {
        "the setting broker_transport": app.conf.broker_transport,
        "the environment variable CELERY_BROKER_WRITE_URL": os.environ.get("CELERY_BROKER_WRITE_URL"),
        "the setting broker_write_url": app.conf.get("broker_write_url"),
        "the environment variable CELERY_BROKER_URL": os.environ.get("CELERY_BROKER_URL"),
    }
    sources = [name for name, value in overrides.items() if value]  # in the order in which Celery prefers them
    if sources:
        hint = f"Remove {sources[0]}, which overrides broker_url."
    else:
        hint = f"Set its broker_url to '{SCHEME}://'. If this is the wrong app, set CELERY_APP in the OPTIONS of TASKS."
    return Warning(f"The Celery app {app.main!r} does not send its tasks to Orbit.", hint=hint, id="orbit_celery.W001")


def _check_storage() -> Iterator[CheckMessage]:
    try:
        orbit_backend()
    except ConfigError as error:
        yield _error("E001", str(error), "Add one, with the BACKEND 'orbit_sdk.contrib.django.OrbitBackend'.")
    # A project may migrate the outbox's database through a second alias, so every alias with the same NAME is checked.
    outbox_database_name = connections.settings[entries.database()]["NAME"]
    models = list(apps.get_app_config("orbit_celery").get_models())
    for alias, database in connections.settings.items():
        has_outbox = database["NAME"] == outbox_database_name and router.allow_migrate_model(alias, OutboxEntry)
        if has_outbox and not all(router.allow_migrate_model(alias, model) for model in models):
            problem = f"The tables of orbit_celery must be in the outbox's database, {alias!r}."
            yield _error("E003", problem, "Make your routers treat the app label orbit_celery like orbit_outbox.")


def _check_tasks(app: Celery) -> Iterator[CheckMessage]:
    try:
        tasks = dict(all_tasks(app))
    except ConfigError:
        return  # orbit_sdk.W010 reports a module that cannot be imported.
    for kind, names in (("task", tasks), ("queue", declared_queues(app))):
        for name in sorted(names):
            try:
                checked_name(name, f"The name of a Celery {kind}")
            except ConfigError as error:
                yield _error("E004", str(error))
    for task in tasks.values():
        yield from _check_options(task)
        if not _is_rate(task.rate_limit):
            problem = f"{task.name}: the rate_limit {task.rate_limit!r} is invalid."
            yield _error("E006", problem, "Use a number of tasks per second, or a string such as '10/m' or '10/h'.")
    yield from _check_unused_options(app, tasks)
    yield from check_packages(app, tasks)
    yield from _check_task_classes(tasks)


def _check_task_classes(tasks: Mapping[str, Task]) -> Iterator[CheckMessage]:
    for attribute, (code, hint) in _TASK_CLASSES.items():
        # Celery gives the default as an import path, and a task may have either that path or the class itself.
        defaults = (getattr(Task, attribute), symbol_by_name(getattr(Task, attribute)))
        custom = sorted(name for name, task in tasks.items() if getattr(type(task), attribute) not in defaults)
        if custom:
            yield _unsupported(code, f"the custom {attribute} of {', '.join(custom)}", hint)


def _check_options(task: Task) -> Iterator[CheckMessage]:
    try:
        options = options_of(task)
    except ConfigError as error:
        yield _error("E005", str(error))
        return
    # These calls are made only for the ConfigError that they may raise.
    try:
        check_submission(SubmitTask("queue", "handler", None, retry=options.retry))
        options.load_reconcile(task.run, takes_context=False)
        if options.atomic:
            require_migration(database_of(options.atomic))
    except ConfigError as error:
        yield _error("E005", f"{task.name}: orbit: {error}")


def _check_unused_options(app: Celery, tasks: Mapping[str, Task]) -> Iterator[CheckMessage]:
    """Warn about options that seem meant for Orbit. Celery accepts any keyword, and any name in an annotation."""
    for task in tasks.values():
        # Celery makes each keyword of the decorator an attribute of the task's class.
        for name, value in vars(type(task)).items():
            is_retry_method = name == "retry" and callable(value)
            if name in NAMES and name != "tags" and not is_retry_method:  # Projects have their own uses for `tags`.
                hint = f"If it is meant for Orbit, write orbit={{{name!r}: ...}}."
                yield Warning(f"{task.name}: Orbit ignores the attribute {name}.", hint=hint, id="orbit_celery.W006")
    for annotation in app.annotations:
        if not isinstance(annotation, Mapping):
            continue
        for name, attributes in annotation.items():
            if "orbit" in attributes and name != "*" and name not in tasks:
                problem = f"task_annotations has Orbit's options for {name!r}, but there is no such task."
                yield Warning(problem, hint="Use the task's exact name.", id="orbit_celery.W006")


def _is_rate(value: object) -> bool:
    try:
        return bool(rate(value) >= 0)
    except KeyError, TypeError, ValueError:
        return False


def _check_app(app: Celery) -> Iterator[CheckMessage]:
    try:
        check_order(app)
        tenant_headers(app)
    except ConfigError as error:
        yield _error("E007", str(error))
    backend = str(app.backend_cls or app.conf.result_backend)
    if backend.partition(":")[0] == "rpc" or "celery.backends.rpc" in backend:
        yield _unsupported("E010", "the result_backend rpc://", "Use another, such as that of django-celery-results.")
    if backend.partition("://")[0] == SCHEME:
        yield _unsupported("E010", f"the result_backend {SCHEME}://", f"{BACKEND_ADVICE}.")
    for name, (code, hint) in _NEED_DEFAULT.items():
        if name not in DEFAULTS:
            continue
        value = app.conf[name] or DEFAULTS[name]
        if value != DEFAULTS[name]:
            yield _unsupported(code, f"Celery's setting {name}", hint)
    for queue in configured_queues(app):
        exchanges = [queue.exchange, *(binding.exchange for binding in queue.bindings)]
        for exchange in exchanges:
            if exchange and exchange.type not in EXCHANGE_TYPES:
                feature = f"the {exchange.type} exchange of the queue {queue.alias or queue.name!r}"
                yield _unsupported("E012", feature, "Use a direct exchange, and send the task to each queue.")
    for step in bootsteps.in_order([*app.steps["worker"], *app.steps["consumer"]]):
        if need := bootsteps.unmet_need(step):
            yield _unsupported("E013", f"the bootstep {step.name}, which needs {need}", f"{bootsteps.ADVICE}.")
    if app.control_cls != CONTROL:
        yield _unsupported("E016", "a custom control class", "Remove it, so that revoke() and ping() reach Orbit.")


def _unsupported(code: str, feature: str, hint: str) -> CheckMessage:
    return _error(code, f"Orbit does not support {feature}.", hint)


def _error(code: str, problem: str, hint: str | None = None) -> CheckMessage:
    return Error(problem, hint=hint, id=f"orbit_celery.{code}")


def check_database(app_configs: Any, databases: Any = None, **kwargs: Any) -> Iterator[CheckMessage]:
    alias = entries.database()
    if alias not in (databases or ()):
        return
    for model in apps.get_models():
        if model._meta.app_label in ("orbit_celery", "django_celery_results"):
            yield from check_engine(alias, model._meta.db_table, "Celery's chains and chords can stay unfinished.")
    if isolation.is_forbidden(connections[alias]):
        problem = "With binlog_format=STATEMENT, Orbit cannot use READ COMMITTED. Celery's chords can stay unfinished."
        yield Warning(problem, hint="Set binlog_format to MIXED or ROW.", id="orbit_sdk.W011")
