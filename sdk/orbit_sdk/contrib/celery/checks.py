"""System checks for Celery's configuration, and for the settings of MySQL and MariaDB.

The checks of the configuration run no query and open no connection.

They also cover other packages that do not work on Orbit. Some expect Redis or RabbitMQ at the broker's URL. Others take
a lock during `delay()`, which a rollback leaves behind.
"""

import os
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from importlib.util import find_spec
from typing import Any

from celery import Celery, Task, signals
from celery.app.defaults import DEFAULTS
from celery.utils.imports import symbol_by_name
from celery.utils.time import rate
from django.apps import apps
from django.conf import settings
from django.core.checks import WARNING, CheckMessage, Error, Warning
from django.db import connections, router

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import SCHEME, reads_from_orbit, uses_orbit
from orbit_sdk.contrib.celery.installation import BACKEND_ADVICE, CONTROL
from orbit_sdk.contrib.celery.internals import all_apps, library_problems
from orbit_sdk.contrib.celery.options import NAMES, options_of
from orbit_sdk.contrib.celery.outgoing.priorities import REDIS_PRIORITY_OPTIONS, check_order
from orbit_sdk.contrib.celery.outgoing.transactions import LOCKING_PACKAGES, SINGLETON, is_based_on
from orbit_sdk.contrib.celery.project import (
    CHOICE_ADVICE,
    all_tasks,
    celery_app,
    configured_queues,
    declared_queues,
    orbit_backend,
    unclear_choice,
)
from orbit_sdk.contrib.celery.storage import statements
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

# Celery's settings that must keep their default, each with its check's ID and hint.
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

_WORKER, _BROKER, _EVENTS, _SIGNALS = (f"orbit_celery.W00{number}" for number in (2, 3, 4, 5))
_USES_DATABASE = "Remove it. Messages go to your database, through the connection in DATABASES."
_HAS_PRIORITIES = (
    "Remove it, and set priority_order to 'rabbitmq' or 'redis' in broker_transport_options. "
    "Every queue has the priorities 0 to 9."
)
_HAS_REDIS_ORDER = "Remove it, and set priority_order to 'redis' there to keep the order of your priorities."
_HAS_OWN_LIMITS = "Use a task's `expires`, or `manage.py orbit_cli queue limits`."
_HAS_NO_EVENTS = "Remove it, and monitor tasks with Orbit's admin site, /metrics or webhooks."

# Patterns of settings that `_IGNORED` must not match, because they work or have their own check.
_EXEMPT = (
    *("broker_url", "broker_read_url", "broker_write_url", "broker_transport", "broker_transport_options"),
    *("broker_pool_limit", "broker_connection_retry*", "broker_connection_max_retries"),
    *("worker_log_*", "worker_task_log_*", "worker_hijack_root_logger", "worker_redirect_stdouts"),
    *("worker_disable_rate_limits", "worker_deduplicate_successful_tasks", "worker_direct", "worker_consumer"),
    *("worker_concurrency", "worker_max_*_per_child", "worker_pool", "worker_pool_start_method"),
    *("worker_soft_shutdown_timeout", "worker_redirect_stdouts_level", "worker_disable_prefetch"),
)
# Patterns of ignored settings, each with its check's ID and hint. The first match counts. The broad patterns also
# cover the settings that later versions of Celery add.
_IGNORED = {
    "*_send_*_event*": (_EVENTS, _HAS_NO_EVENTS),
    "event_*": (_EVENTS, _HAS_NO_EVENTS),
    "worker_autoscaler": (_WORKER, "Remove it. The concurrency is fixed."),
    "worker_*prefetch*": (_WORKER, "Remove it. Workers prefetch only short tasks."),
    "worker_state_db": (_WORKER, "Remove it. Revoked IDs are stored in your database."),
    "worker_*": (_WORKER, "Remove it. It concerns Celery's own consumer or pool."),
    "CELERY_DB_REUSE_MAX": (_WORKER, "Use CONN_MAX_AGE in DATABASES."),
    "task_queue_max_priority": (_BROKER, _HAS_PRIORITIES),
    **dict.fromkeys(
        ("broker_*", "control_*", "task_publish_retry*", "task_*_queue_type", "task_default_delivery_mode"),
        (_BROKER, _USES_DATABASE),
    ),
}
_UNSENT_SIGNALS = {
    "task_unknown": "An unregistered task waits for a worker that has it, and the log says so.",
    "task_rejected": "A message that cannot be read becomes a failed task in Orbit's admin site.",
}

_LOCK_ADVICE = (
    "Replace the base class with orbit={'unique': True}. Or send these tasks only with delay_on_commit(), which needs "
    "Celery's DjangoTask as a second base class, or with transaction.on_commit(), and silence this warning."
)


def check_celery(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    """Check the app's configuration and tasks.

    With eager tasks or another broker, errors become warnings, so that they stop no test run and no migration.
    """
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
    for message in (*_check_storage(), *_check_tasks(app), *_check_app(app), *_check_ignored(app)):
        if is_eager or not uses_orbit(app):
            message.level = WARNING
        yield message
    if problem := unclear_choice(app, all_apps()):  # Importing the tasks may have created more apps.
        yield Warning(problem, hint=CHOICE_ADVICE, id="orbit_celery.W007")


def check_libraries(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    for problem in library_problems():
        yield Warning(f"Workers may fail: {problem}.", hint=ADVICE, id="orbit_celery.W010")


def _other_broker(app: Celery) -> CheckMessage:
    """Warn that the app uses another broker. The warning omits the URL, which can contain a password."""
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
    yield from _check_packages(app, tasks)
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
    # Only a ConfigError from these calls matters.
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
        if name not in DEFAULTS:  # This version of Celery has no such setting.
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
    # Django lets a check query only the `databases` that it passes.
    if alias not in (databases or ()):
        return
    for model in apps.get_models():
        if model._meta.app_label in ("orbit_celery", "django_celery_results"):
            yield from check_engine(alias, model._meta.db_table, "Celery's chains and chords can stay unfinished.")
    if statements.forbids_read_committed(connections[alias]):
        problem = "With binlog_format=STATEMENT, Orbit cannot use READ COMMITTED. Celery's chords can stay unfinished."
        yield Warning(problem, hint="Set binlog_format to MIXED or ROW.", id="orbit_sdk.W011")


def _check_ignored(app: Celery) -> Iterator[Warning]:
    """Warn about configuration that has no effect on Orbit. No warning shows a value, which may be a password."""
    yield from _check_settings(app)
    yield from _check_queue_arguments(app)
    for name, hint in _UNSENT_SIGNALS.items():
        if internals.has_receivers(getattr(signals, name)):
            yield _ignored(f"the receivers of Celery's signal {name}", _SIGNALS, hint)


def _check_settings(app: Celery) -> Iterator[Warning]:
    for name, default in {**DEFAULTS, "CELERY_DB_REUSE_MAX": None}.items():
        pattern = _first_matching_pattern(name)
        if pattern in _IGNORED and app.conf.get(name, default) != default:
            yield _ignored(f"Celery's setting {name}", *_IGNORED[pattern])
    if app.conf.worker_pool in ("gevent", "eventlet", "custom"):
        problem = f"`celery worker` refuses to start with the worker_pool {app.conf.worker_pool}."
        yield Warning(problem, hint="Use threads for tasks that mostly wait, or prefork.", id=_WORKER)
    if uses_orbit(app) and not reads_from_orbit(app):
        yield _ignored("Celery's setting broker_read_url", _BROKER, _USES_DATABASE)
    for name in app.conf.broker_transport_options:
        if name not in ("priority_order", "tenant_headers"):
            hint = _HAS_REDIS_ORDER if name in REDIS_PRIORITY_OPTIONS else _USES_DATABASE
            yield _ignored(f"{name!r} in broker_transport_options", _BROKER, hint)


def _first_matching_pattern(setting: str) -> str:
    for pattern in (*_EXEMPT, *_IGNORED):
        if fnmatchcase(setting, pattern):
            return pattern
    return ""


def _check_queue_arguments(app: Celery) -> Iterator[Warning]:
    if not app.conf.task_queues:
        return
    for queue in configured_queues(app):
        limits = [name for name in ("expires", "message_ttl", "max_length", "max_length_bytes") if getattr(queue, name)]
        for name in (*limits, *(queue.queue_arguments or ()), *(queue.consumer_arguments or ())):
            hint = _HAS_PRIORITIES if name == "x-max-priority" else _HAS_OWN_LIMITS
            yield _ignored(f"the argument {name!r} of the queue {queue.name!r}", _BROKER, hint)


def _ignored(subject: str, check_id: str, hint: str) -> Warning:
    return Warning(f"Orbit ignores {subject}.", hint=hint, id=check_id)


def _check_packages(app: Celery, tasks: Mapping[str, Task]) -> Iterator[Warning]:
    for subject, hint in _users_of_broker_url(app, tasks):
        problem = f"{subject} uses the URL {SCHEME}://, which works only as Celery's broker."
        yield Warning(problem, hint=hint, id="orbit_celery.W008")
    for package in LOCKING_PACKAGES:
        names = sorted(task.name for task in tasks.values() if is_based_on(package, task))
        if names:
            problem = (
                f"{package} takes a lock during delay() of {', '.join(names)}. A rollback removes the message but "
                "not the lock, so later calls are dropped."
            )
            yield Warning(problem, hint=_LOCK_ADVICE, id="orbit_celery.W009")


def _users_of_broker_url(app: Celery, tasks: Mapping[str, Task]) -> Iterator[tuple[str, str]]:
    """Yield each setting or package that would take `orbit://` for the URL of a real server, with a hint."""
    project_settings = {
        name: getattr(settings, name) for name in dir(settings) if name.isupper() and settings.is_overridden(name)
    }
    for name, value in {**app.conf.changes, **project_settings}.items():
        # The name is passed as a key, so that `_has_url` skips a setting such as CELERY_BROKER_URL.
        if _has_url({name: value}):
            yield f"The setting {name}", "Give it the URL of its own server, instead of the broker's."
    singletons = [task.singleton_config for task in tasks.values() if is_based_on(SINGLETON, task)]
    if any(_has_url(config.backend_url) for config in singletons) and not app.conf.get("singleton_backend_class"):
        yield SINGLETON, "Set Celery's singleton_backend_url to a Redis URL."
    redbeat_url = app.conf.first("redbeat_redis_url", "REDBEAT_REDIS_URL") or app.conf.broker_url
    # `celery beat -S` can choose RedBeat without any setting, so it is enough that the package is installed.
    if _has_url(redbeat_url) and find_spec("redbeat"):
        yield "RedBeat", "Set Celery's redbeat_redis_url to a Redis URL, or uninstall celery-redbeat."
    if apps.is_installed("health_check.contrib.rabbitmq") and _has_url(project_settings.get("BROKER_URL")):
        yield "health_check.contrib.rabbitmq", "Replace it with health_check.contrib.celery_ping."


def _has_url(value: Any, parents: tuple[int, ...] = ()) -> bool:
    """Return whether a value contains the URL `orbit://`, at any depth. `parents` guards against cycles.

    Keys that name the broker do not count, and the result backend has its own check.
    """
    kind = type(value)  # `isinstance` would evaluate a lazy setting.
    if issubclass(kind, str):
        return bool(value.startswith(f"{SCHEME}://"))
    if id(value) in parents or not issubclass(kind, dict | list | tuple):
        return False
    items = value.items() if issubclass(kind, dict) else enumerate(value)
    keys_with_url = (str(name).lower() for name, item in items if _has_url(item, (*parents, id(value))))
    return any("broker" not in name and "result_backend" not in name for name in keys_with_url)
