"""Converts Celery's priorities to Orbit's. Redis runs small numbers first, and RabbitMQ and Orbit run large ones first.

A project names its order in the transport option `priority_order`. Otherwise the order is inferred from the settings
that it has kept for its former broker. A guess could run the most urgent task last, so an unclear order is an error.
"""

import logging
from collections.abc import Mapping
from functools import cache

from celery import Celery

from orbit_sdk.contract.limits import AGED_PRIORITY_MAX
from orbit_sdk.contrib.celery.project import all_tasks, configured_queues, orbit_backend, static_routes
from orbit_sdk.contrib.django.defining.submissions import orbit_priority
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import Policy

_log = logging.getLogger("orbit_sdk.celery")
REDIS_PRIORITY_OPTIONS = ("priority_steps", "queue_order_strategy", "sep")
# Transport options that RabbitMQ lacks. Projects that use no priorities have them too, so they do not select an order.
_NOT_RABBITMQ_OPTIONS = ("visibility_timeout", "global_keyprefix", "master_name", "fanout_prefix", "fanout_patterns")
_REDIS_SCHEMES = ("redis://", "rediss://", "sentinel://")
_UNCLEAR = (
    "Celery's brokers disagree about the order of priorities. Set priority_order in broker_transport_options to "
    "'redis' if a smaller number runs first, or to 'rabbitmq' if a larger one does"
)


def orbit_level(app: Celery, priority: int | str) -> int:
    """Return Orbit's priority for Celery's `priority`, which is 0 if the call has none. Raises ConfigError."""
    try:
        level = max(0, min(int(priority), AGED_PRIORITY_MAX))
    except TypeError, ValueError:
        raise ConfigError(f"priority must be an integer, not {priority!r}") from None
    order = priority_order(app)
    if level and order is None:
        raise ConfigError(_UNCLEAR)
    if level and orbit_backend().known_policy() is Policy.AGED:
        _warn_about_aging()
    if order == "redis":
        return AGED_PRIORITY_MAX - level
    if int(priority) > AGED_PRIORITY_MAX:
        _warn_about_range()
    # A call without a priority gets the level of a Django task without one, which is 1 under the policy AGED.
    return level or orbit_priority(0, orbit_backend().known_policy())


def priority_order(app: Celery) -> str | None:
    """Return the broker whose order of priorities the project expects, or None if it is unclear. Raises ConfigError."""
    options = app.conf.broker_transport_options
    order: str | None = options.get("priority_order")
    if order not in (None, "redis", "rabbitmq"):
        raise ConfigError(f"broker_transport_options: priority_order must be 'redis' or 'rabbitmq', not {order!r}")
    if order is not None:
        return order
    reads_from_redis = str(app.conf.broker_read_url).startswith(_REDIS_SCHEMES)
    shows_redis = reads_from_redis or any(name in options for name in REDIS_PRIORITY_OPTIONS)
    if not _has_priority_queues(app):
        return "redis" if shows_redis else None
    # Redis ignores the settings for RabbitMQ's priority queues, so a project on Redis may have them too.
    has_other_broker = shows_redis or any(name in options for name in _NOT_RABBITMQ_OPTIONS)
    return None if has_other_broker else "rabbitmq"


def _has_priority_queues(app: Celery) -> bool:
    """Whether a queue has a maximum priority, without which RabbitMQ ignores priorities."""
    if app.conf.task_queue_max_priority:
        return True
    queues = configured_queues(app) if app.conf.task_queues else ()
    return any(queue.max_priority or "x-max-priority" in (queue.queue_arguments or ()) for queue in queues)


def check_order(app: Celery) -> None:
    """Raise ConfigError if the order is unclear although a setting, task, route or schedule has a priority."""
    if priority_order(app) is not None:
        return
    try:
        tasks = all_tasks(app).values()
    except ConfigError:
        return  # orbit_sdk.W010 reports a module that cannot be imported.
    call_options = [*static_routes(app), *(entry.get("options") for entry in app.conf.beat_schedule.values())]
    priorities = [
        app.conf.task_default_priority,
        *(task.priority for task in tasks),
        *(options.get("priority") for options in call_options if isinstance(options, Mapping)),
    ]
    if any(priorities):
        raise ConfigError(_UNCLEAR)


@cache  # Each warning is logged once.
def _warn_about_aging() -> None:
    _log.warning(
        "Under the policy AGED, a priority level counts as only 30 seconds of waiting, so an urgent task stays behind "
        'an older backlog. For a broker\'s order, set OPTIONS["POLICY"] in TASKS to "STRICT", stop all workers, and '
        "run `manage.py orbit_server orbit_namespace set-policy django production STRICT`. If your application and "
        "namespace have other names, use those."
    )


@cache
def _warn_about_range() -> None:
    _log.warning("Orbit treats every priority above 9 as 9. Use the numbers 0 to 9 to keep their order.")
