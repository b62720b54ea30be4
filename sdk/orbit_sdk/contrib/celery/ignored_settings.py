"""System checks for Celery's settings that concern only another broker, Celery's own worker or its events."""

from collections.abc import Iterator
from fnmatch import fnmatchcase

from celery import Celery, signals
from celery.app.defaults import DEFAULTS
from django.core.checks import Warning

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import reads_from_orbit, uses_orbit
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
