"""Applies the backend's option QUEUE_LIMITS (`declared`) when `manage.py orbit` starts. A paused queue stays paused."""

import logging
from collections.abc import Callable, Mapping

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.contrib.django.defining.queue_limits import LIMIT_NAMES, Limits
from orbit_sdk.errors import AlreadyExists, OrbitError, PermissionDenied, RevisionConflict
from orbit_sdk.models.queues import Queue, StartRate, rate_text

_log = logging.getLogger("orbit_sdk.tasks")


def apply_limits(client: OrbitClient, declared: Mapping[str, Limits], report: Callable[[str], None]) -> None:
    """This is safe to repeat, and to run in several processes."""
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
    while True:
        changes = {name: limit for name, limit in limits.items() if getattr(queue, name) != limit}
        if not changes:
            break
        try:
            client.update_queue(queue.queue_id, queue.revision, **changes)
            break
        except RevisionConflict:  # Another instance or an operator has just changed it.
            queue = client.get_queue(queue.queue_id)
    # `queue` still has the values from before the update.
    return [f"{name} from {_text(getattr(queue, name))} to {_text(limit)}" for name, limit in changes.items()]


def _text(limit: int | StartRate | None) -> str:
    return str(rate_text(limit) if isinstance(limit, StartRate) else limit)
