"""System checks for what does not work on Orbit: Celery's settings for other brokers, and some other packages.

Some packages expect Redis or RabbitMQ at the broker's URL. Others take a lock during `delay()`, which a rollback leaves
behind.
"""

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from importlib.util import find_spec
from typing import Any

from celery import Celery, Task, signals
from celery.app.defaults import DEFAULTS
from django.apps import apps
from django.conf import settings
from django.core.checks import Warning

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import SCHEME, reads_from_orbit, uses_orbit
from orbit_sdk.contrib.celery.locking import PACKAGES, SINGLETON, is_based_on
from orbit_sdk.contrib.celery.priorities import REDIS_PRIORITY_OPTIONS
from orbit_sdk.contrib.celery.project import configured_queues

_WORKER, _BROKER, _EVENTS, _SIGNALS = (f"orbit_celery.W00{number}" for number in (2, 3, 4, 5))
_USES_DATABASE = "Remove it. Messages go to your database, through the connection in DATABASES."
_HAS_PRIORITIES = (
    "Remove it, and set priority_order to 'rabbitmq' or 'redis' in broker_transport_options. "
    "Every queue has the priorities 0 to 9."
)
_HAS_REDIS_ORDER = "Remove it, and set priority_order to 'redis' there to keep the order of your priorities."
_HAS_OWN_LIMITS = "Use a task's `expires`, or `manage.py orbit_cli queue limits`."
_HAS_NO_EVENTS = "Remove it, and monitor tasks with Orbit's admin site, /metrics or webhooks."

# These work, or have their own check.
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


def check_ignored(app: Celery) -> Iterator[Warning]:
    """No warning shows a value, which may be a password."""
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


def check_packages(app: Celery, tasks: Mapping[str, Task]) -> Iterator[Warning]:
    for subject, hint in _users_of_broker_url(app, tasks):
        problem = f"{subject} uses the URL {SCHEME}://, which works only as Celery's broker."
        yield Warning(problem, hint=hint, id="orbit_celery.W008")
    for package in PACKAGES:
        names = sorted(task.name for task in tasks.values() if is_based_on(package, task))
        if names:
            problem = (
                f"{package} takes a lock during delay() of {', '.join(names)}. A rollback removes the message but "
                "not the lock, so later calls are dropped."
            )
            yield Warning(problem, hint=_LOCK_ADVICE, id="orbit_celery.W009")


def _users_of_broker_url(app: Celery, tasks: Mapping[str, Task]) -> Iterator[tuple[str, str]]:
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
