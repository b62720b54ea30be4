"""Keeps a `--burst` worker from exiting just before a chord's body is sent.

With some result backends, the task `chord_unlock`, the *poll*, retries itself until a chord's members have ended.
Between two of its runs, nothing is due, and the worker would see no work left.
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

# Celery polls every second, unless the caller asks for a delay.
DUE_SECONDS_MAX = 3.0
WAIT_SECONDS_MAX = 10.0  # The whole wait is limited, because a poll's queue may be paused or have no worker.
PAUSE_SECONDS = 0.1


def wait_for_next(client: OrbitClient) -> None:
    """Wait for one more run of each poll that is due soon. Its end may depend on members that are not due."""
    ends_at = time.monotonic() + WAIT_SECONDS_MAX
    for poll in list(_due_soon(client)):
        while time.monotonic() < ends_at and not _has_run_since(poll, client.get_task(poll.task_id)):
            time.sleep(PAUSE_SECONDS)


def _due_soon(client: OrbitClient) -> Iterator[Task]:
    now = time.time()
    soon = Delivery.objects.filter(state=State.WAITING, starts_at__range=(now - DUE_SECONDS_MAX, now + DUE_SECONDS_MAX))
    for task_id, reference in soon.values_list("task_id", "reference"):
        with suppress(NotFound):  # The task is still in the outbox.
            task = client.get_task(task_id or reference)
            if task.handler == CHORD_UNLOCK:
                yield task


def _has_run_since(before: Task, now: Task) -> bool:
    return now.ended or (now.attempts > before.attempts and now.state is not TaskState.RUNNING)
