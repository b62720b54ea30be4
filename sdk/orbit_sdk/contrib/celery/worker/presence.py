"""Lists a worker in the project's database, where `control.ping()` and `inspect()` find it.

Hooks and errbacks run after a task has ended, and no time limit stops them, but they occupy its slot. The row therefore
lists the tasks whose hooks are slow, so that `inspect().active()` shows why the worker is busy. The log names those
that overrun their time limit.

`review_hooks` runs in the worker's process, but hooks usually run in a child, which therefore sends the worker a copy
of its `_Watch` as the attempt's overseer.
"""

import json
import logging
import math
import os
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

from celery import Celery
from celery.worker.request import Request
from django.db import Error as DatabaseError

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery.models import Worker
from orbit_sdk.contrib.celery.project import this_worker
from orbit_sdk.contrib.celery.storage.inspection import SILENCE_SECONDS_MAX, heartbeat_file_of
from orbit_sdk.contrib.django.sharing.heartbeat_files import ROW_LIFETIME
from orbit_sdk.contrib.django.sharing.pooling import job_connection, release_connections
from orbit_sdk.contrib.django.worker.polling import poll
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.running.processes import set_overseer
from orbit_sdk.worker.worker import ExtensibleWorker

_log = logging.getLogger("orbit_sdk.celery")
CONNECT_SECONDS = 0.2  # between checks while the worker is not connected
REVIEW_SECONDS = 1.0  # between calls of `review_hooks`
RECORD_SECONDS = 5.0  # between heartbeats
FORGET_SECONDS = 3600.0  # after which the row of a killed worker is deleted

SLOW_SECONDS = 2.0  # Hooks that end sooner cost no database write.
SILENCE_SECONDS = 1.0  # If the worker has not called a child's overseer for this long, the attempt has ended.


class Presence:
    def __init__(self, app: Celery, worker: ExtensibleWorker, client: OrbitClient) -> None:
        self._app = app
        self._worker = worker
        self._client = client
        self._name = this_worker().name
        self._queue_names: dict[str, str] = {}
        # The tasks with slow hooks: their start times and process IDs, by reference.
        self._in_hooks: dict[str, tuple[float, int]] = {}
        self._recorded_at = -math.inf
        self._started_at = time.time()

    @property
    def is_listed(self) -> bool:
        """Whether `ping()` would find this worker."""
        return time.monotonic() - self._recorded_at < SILENCE_SECONDS_MAX

    def run(self, stopping: threading.Event) -> None:
        with closing(job_connection):
            poll(stopping, self._check, "answer pings")

    def _check(self) -> float:
        earlier, self._in_hooks = self._in_hooks, review_hooks()
        if not self._worker.connected:
            return CONNECT_SECONDS
        if self._in_hooks != earlier or time.monotonic() >= self._recorded_at + RECORD_SECONDS:
            with job_connection.borrowed():
                self._record()
        return REVIEW_SECONDS

    def begin(self) -> None:
        """List the worker before it has connected."""
        try:
            with own_statements():
                self._record()
        except DatabaseError as error:
            _log.warning("control.ping() does not list this worker yet: %s", error)

    def _record(self) -> None:
        """Store the worker's description and a heartbeat.

        On SQLite, heartbeats go to a file, because a write can make the project's own transactions fail. The row then
        gets a future `seen_at`, or readers would skip it.
        """
        if not self._queue_names.keys() >= set(self._worker.queue_ids):
            self._queue_names = {queue_id: self._queue_name(queue_id) for queue_id in self._worker.queue_ids}
        description = {
            "queues": list(self._queue_names.values()),
            "tasks": [name for name in self._app.tasks if not name.startswith("celery.")],
            "concurrency": self._worker.concurrency,
            "processes": self._worker.child_pids() or [this_worker().pid],
            "started_at": self._started_at,
            "in_hooks": self._in_hooks,
        }
        text, now = json.dumps(description), time.time()
        is_heartbeat_in_file = heartbeat_file_of(self._name).touch()
        if not is_heartbeat_in_file:
            self._store(text, seen_at=now)
        elif not Worker.objects.filter(name=self._name, description=text, seen_at__gt=now).exists():
            self._store(text, seen_at=now + ROW_LIFETIME.total_seconds())
        self._recorded_at = time.monotonic()

    def _store(self, description: str, *, seen_at: float) -> None:
        if Worker.objects.filter(name=self._name).update(description=description, seen_at=seen_at):
            return
        for killed in Worker.objects.filter(seen_at__lt=time.time() - FORGET_SECONDS):
            heartbeat_file_of(killed.name).remove()
            killed.delete()
        Worker.objects.bulk_create([Worker(name=self._name, description=description, seen_at=seen_at)])

    def _queue_name(self, queue_id: str) -> str:
        name = self._worker.credentials.queue_name(queue_id)  # It returns the ID itself if it knows no name.
        return self._client.get_queue(queue_id).name if name == queue_id else name

    def end(self) -> None:
        try:
            with own_statements():
                Worker.objects.filter(name=self._name).delete()
            heartbeat_file_of(self._name).remove()
        except DatabaseError as error:
            _log.warning("control.ping() will list this worker for a few more seconds: %s", error)
        finally:
            release_connections()


@dataclass(eq=False)
class _Watch:
    """Describes one task while its hooks run."""

    reference: str
    label: str
    pid: int
    started_at: float  # of the task, from which its time limit counts
    slow_at: float  # when its hooks begin to count as slow
    limit_seconds: float
    # When `review_hooks` drops the worker's copy of a child's watch. Each call of the copy postpones this. A process's
    # own watch never expires, because `watching_hooks` removes it.
    ends_at: float = math.inf

    def __call__(self, ctx: object, pid: int) -> None:
        """List a child's slow hooks in the worker's process, for as long as the worker keeps calling this overseer."""
        now = time.time()
        if now >= self.slow_at:
            self.ends_at = now + SILENCE_SECONDS
            _watches.add(self)


_watches: set[_Watch] = set()  # this process's own watches and, in a worker, the slow ones of its children


@contextmanager
def watching_hooks(request: Request, reference: str, started_at: float | None = None) -> Iterator[None]:
    """Track the hooks that run in the block. The task's function must have ended, as this replaces its overseer."""
    now, label = time.time(), f"{request.type}[{request.id}]"
    watch = _Watch(reference, label, os.getpid(), started_at or now, now + SLOW_SECONDS, _limit_of(request))
    set_overseer(watch)
    _watches.add(watch)
    try:
        yield
    finally:
        _watches.discard(watch)


def review_hooks() -> dict[str, tuple[float, int]]:
    """Log the hooks that have passed their limit. Return the start time and PID of slow ones, by reference."""
    now, slow = time.time(), {}
    for watch in _watches.copy():
        if now >= watch.ends_at:
            _watches.discard(watch)
        elif now >= watch.slow_at:
            slow[watch.reference] = (watch.started_at, watch.pid)
            if now >= watch.started_at + watch.limit_seconds:
                message = "Task %s has passed its time limit (%gs) in a hook, which keeps running in process %d."
                _log.error(message, watch.label, watch.limit_seconds, watch.pid)
                watch.limit_seconds = math.inf  # Log it only once.
    return slow


def _limit_of(request: Request) -> float:
    """Return the first valid time limit. A task that has failed for an invalid one still calls its hooks."""
    hard, soft = request.time_limits or (None, None)
    task, worker = request.task, this_worker()
    limits = (hard, task.time_limit, worker.time_limit, soft, task.soft_time_limit, worker.soft_time_limit)
    return next((limit for limit in limits if limit and isinstance(limit, int | float)), math.inf)
