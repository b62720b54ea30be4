"""Reads `OPTIONS["QUEUE_LIMITS"]`, and applies it when `manage.py orbit` starts. A paused queue stays paused."""

import logging
from collections.abc import Callable, Mapping
from typing import Any

from orbit_sdk.contract.limits import PAGE_LIMIT_MAX, QUOTA_MAX, START_RATE_PER_MS_MAX, START_RATE_STARTS_MAX
from orbit_sdk.encoding.names import checked_integer, checked_name
from orbit_sdk.errors import AlreadyExists, ConfigError, OrbitError, PermissionDenied, RevisionConflict
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.models.queues import RATE_FORM, Queue, StartRate, rate_text, read_rate

Limits = dict[str, Any]  # keyword arguments of `create_queue` and `update_queue`

_log = logging.getLogger("orbit_sdk.tasks")


def declared_limits(options: Mapping[str, Any]) -> dict[str, Limits]:
    """Return all limits of each listed queue, with None for those that it omits."""
    given = options.get("QUEUE_LIMITS", {})
    if not isinstance(given, Mapping):
        raise ConfigError('QUEUE_LIMITS must be a dictionary, such as {"mail": {"max_running": 10}}')
    return {
        checked_name(queue, "a queue name in QUEUE_LIMITS"): _limits(limits, f"QUEUE_LIMITS[{queue!r}]")
        for queue, limits in given.items()
    }


def _limits(given: object, place: str) -> Limits:
    if not isinstance(given, Mapping):
        raise ConfigError(f'{place} must be a dictionary of that queue\'s limits, such as {{"max_running": 10}}')
    unknown = sorted(map(str, given.keys() - _READERS.keys()))
    if unknown:
        raise ConfigError(f"unknown keys in {place}: {', '.join(unknown)}. Valid keys are {', '.join(_READERS)}")
    limits: Limits = {}
    for name, read in _READERS.items():
        value = given.get(name)
        limits[name] = None if value is None else read(value, f"{place}[{name!r}]")
    return limits


def _count(given: object, place: str) -> int:
    return checked_integer(given, place, 0, QUOTA_MAX)


def _rate(given: object, place: str) -> StartRate:
    rate = read_rate(given) if isinstance(given, str) else given
    if not isinstance(rate, StartRate):
        raise ConfigError(f"{place} must be a string of the form {RATE_FORM}, not {given!r}")
    checked_integer(rate.starts, f"{place}: the number of starts", 1, START_RATE_STARTS_MAX)
    checked_integer(rate.per_ms, f"{place}: the period in milliseconds", 1, START_RATE_PER_MS_MAX)
    return rate


_READERS = {
    "max_unfinished": _count,
    "max_running": _count,
    "start_rate": _rate,
    "key_max_running": _count,
    "key_start_rate": _rate,
}
LIMIT_NAMES = tuple(_READERS)


def apply_limits(client: OrbitClient, declared: Mapping[str, Limits], report: Callable[[str], None]) -> None:
    """Create the declared queues, and set their limits. This is safe to repeat, and to run in several processes."""
    queue_by_name: dict[str, Queue] = {}
    for name, limits in declared.items():
        try:
            if not queue_by_name:  # The queues are listed inside the loop, so that a denial is reported for each name.
                queue_by_name = {queue.name: queue for queue in client.list_queues(page_size=PAGE_LIMIT_MAX)}
            queue = queue_by_name.get(name) or _create(client, name, limits)
            changes = _update(client, queue, limits)
        # This is no error, because a worker with a restricted credential may share its settings with others.
        except PermissionDenied:
            needed = "queues:read, queues:manage and access to that queue"
            report(f"this worker cannot apply QUEUE_LIMITS[{name!r}], because its credential needs {needed}")
            continue
        if changes:
            report(f"QUEUE_LIMITS[{name!r}] changed {', '.join(changes)}")


def report_unlisted_limits(client: OrbitClient, declared: Mapping[str, Limits], report: Callable[[str], None]) -> None:
    """Report the limits of queues that the project does not declare. They stay: an operator may have set them."""
    try:
        unlisted_queues = [
            queue for queue in client.list_queues(page_size=PAGE_LIMIT_MAX) if queue.name not in declared
        ]
    # This must not stop the start. A worker needs no queues:read, and reports an unreachable server elsewhere.
    except OrbitError as error:
        _log.info("The limits of queues that are not in QUEUE_LIMITS cannot be read: %s", error)
        return
    for queue in unlisted_queues:
        limits = {name: getattr(queue, name) for name in LIMIT_NAMES}
        limit_texts = [f"{name} {_text(limit)}" for name, limit in limits.items() if limit is not None]
        if limit_texts:
            report(
                f"the queue {queue.name!r} is not in QUEUE_LIMITS, and keeps its limits: {', '.join(limit_texts)}. "
                f"To remove them, list it as {queue.name!r}: {{}}"
            )


def _create(client: OrbitClient, name: str, limits: Limits) -> Queue:
    try:
        return client.create_queue(name, **limits)
    except AlreadyExists as exists:  # Another instance has just created it.
        return client.get_queue(str(exists.detail("queue_id")))


def _update(client: OrbitClient, queue: Queue, limits: Limits) -> list[str]:
    """Set the queue's limits, and return a description of each change."""
    while True:
        changes = {name: limit for name, limit in limits.items() if getattr(queue, name) != limit}
        if not changes:
            break
        try:
            client.update_queue(queue.queue_id, queue.revision, **changes)
            break
        except RevisionConflict:  # Another instance or an operator has just changed it.
            queue = client.get_queue(queue.queue_id)
    return [f"{name} from {_text(getattr(queue, name))} to {_text(limit)}" for name, limit in changes.items()]


def _text(limit: int | StartRate | None) -> str:
    return str(rate_text(limit) if isinstance(limit, StartRate) else limit)
