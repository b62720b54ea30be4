"""Keeps a `--burst` worker from exiting just before a chord's body is sent.

With some result backends, Celery finds out that a chord's members have ended by polling: the task `chord_unlock`
retries itself until they have. Between two polls, nothing is due, and the worker would see no work left.

In this file, a *poll* is a `chord_unlock` task.
"""

import time
from collections.abc import Iterator
from contextlib import suppress

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery.models import Delivery, State
from orbit_sdk.contrib.celery.options import CHORD_UNLOCK
from orbit_sdk.errors import NotFound
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import TaskState

# A poll that is due within this time is awaited. Celery polls every second, unless the caller asks for a delay.
DUE_SECONDS_MAX = 3.0
WAIT_SECONDS_MAX = 10.0  # The whole wait is limited, because a poll's queue may be paused or have no worker.
PAUSE_SECONDS = 0.1  # between two readings of a poll's state


def wait_for_next(client: OrbitClient) -> None:
    """Wait until each `chord_unlock` that is due soon has run once more.

    It does not wait for the poll to end. A poll ends only after all members of its chord, and some may not be due.
    """
    ends_at = time.monotonic() + WAIT_SECONDS_MAX
    for poll in list(_due_soon(client)):
        while time.monotonic() < ends_at and not _has_run_since(poll, client.get_task(poll.task_id)):
            time.sleep(PAUSE_SECONDS)


def _due_soon(client: OrbitClient) -> Iterator[Task]:
    """Yield the waiting `chord_unlock` tasks that are due within DUE_SECONDS_MAX of now."""
    now = time.time()
    soon = Delivery.objects.filter(state=State.WAITING, starts_at__range=(now - DUE_SECONDS_MAX, now + DUE_SECONDS_MAX))
    for task_id, reference in soon.values_list("task_id", "reference"):
        with suppress(NotFound):  # The task is still in the outbox.
            task = client.get_task(task_id or reference)  # A delivery has no `task_id` at first.
            if task.handler == CHORD_UNLOCK:
                yield task


def _has_run_since(before: Task, now: Task) -> bool:
    """Return whether the task has ended, or has finished another attempt, between two readings of it."""
    return now.ended or (now.attempts > before.attempts and now.state is not TaskState.RUNNING)
