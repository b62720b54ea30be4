"""Starts and stops a process as Celery's worker does, with its signals, and shows the worker to `control.ping()`."""

import json
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from multiprocessing.util import Finalize

from celery import Celery, signals
from django.db import Error as DatabaseError

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.deliveries import node_name, worker_name
from orbit_sdk.contrib.celery.models import Worker
from orbit_sdk.contrib.celery.project import all_tasks
from orbit_sdk.contrib.celery.worker import time_limits
from orbit_sdk.contrib.django.pooling import release_connections
from orbit_sdk.contrib.django.worker.polling import poll
from orbit_sdk.worker import events
from orbit_sdk.worker.announcing import ExtensibleWorker
from orbit_sdk.worker.background import in_background
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.json_output import inherit_json_output

_log = logging.getLogger("orbit_sdk.celery")
WATCH_SECONDS = 0.2
HEARTBEAT_SECONDS = 5.0
FORGET_SECONDS = 3600.0  # after which the row of a killed worker is deleted


@dataclass(frozen=True)
class Sender:
    """Takes the place of Celery's worker and consumer in signals."""

    app: Celery
    hostname: str


@cache
def sender_for(app: Celery) -> Sender:
    return Sender(app, node_name())


@cache
def set_up(app: Celery) -> None:
    sender = sender_for(app)
    all_tasks(app)
    internals.prepare_worker(app, sender.hostname)
    signals.celeryd_init.send(sender=sender.hostname, instance=sender, conf=app.conf, options={})
    signals.worker_init.send(sender=sender)
    _set_up_logging(app)
    signals.celeryd_after_setup.send(sender=sender.hostname, instance=sender, conf=app.conf)


def _set_up_logging(app: Celery) -> None:
    if not events.configured_level():  # The worker would take Celery's handler for a wish to see only warnings.
        events.logger.setLevel(logging.INFO)
    app.log.setup(logging.getLogger().level, hostname=node_name())
    inherit_json_output()


@cache
def set_up_child(app: Celery) -> None:
    """Celery forks its children, which inherit what the worker has set up. A spawned child must repeat that."""
    set_up(app)
    internals.forbid_waiting_for_results()
    time_limits.handle_signals()
    app.loader.init_worker_process()
    signals.worker_process_init.send(sender=node_name())
    shut_down = partial(signals.worker_process_shutdown.send, sender=node_name(), pid=os.getpid(), exitcode=0)
    Finalize(None, shut_down, exitpriority=0)


@contextmanager
def serving(app: Celery, worker: ExtensibleWorker, client: OrbitClient) -> Iterator[None]:
    presence = _Presence(app, worker, client)
    try:
        with in_background(partial(poll, check=presence.check, purpose="answer pings"), on_failure=worker.drain):
            yield
    finally:
        presence.end()


class _Presence:
    def __init__(self, app: Celery, worker: ExtensibleWorker, client: OrbitClient) -> None:
        self._sender = sender_for(app)
        self._worker = worker
        self._client = client
        self._name = worker_name(os.getpid())
        self._next_beat = 0.0
        self._queue_names: dict[str, str] = {}
        self._announce_ready = cache(partial(signals.worker_ready.send, sender=self._sender))
        self._announce_drain = cache(
            partial(signals.worker_shutting_down.send, sender=node_name(), sig="SIGTERM", how="Warm", exitcode=0)
        )

    def check(self) -> float:
        if self._worker.is_draining:
            self._announce_drain()
        if self._worker.connected and time.monotonic() >= self._next_beat:
            self._record_beat()
            self._next_beat = time.monotonic() + HEARTBEAT_SECONDS
            self._announce_ready()
            signals.heartbeat_sent.send(sender=self._sender)
        return WATCH_SECONDS

    def _record_beat(self) -> None:
        if not self._queue_names.keys() >= set(self._worker.queue_ids):
            self._queue_names = {one: self._queue_name(one) for one in self._worker.queue_ids}
        description = {
            "queues": list(self._queue_names.values()),
            "tasks": [name for name in self._sender.app.tasks if not name.startswith("celery.")],
            "concurrency": self._worker.concurrency,
        }
        fields = {"description": json.dumps(description), "seen_at": time.time()}
        if not Worker.objects.filter(name=self._name).update(**fields):
            Worker.objects.filter(seen_at__lt=time.time() - FORGET_SECONDS).delete()
            Worker.objects.bulk_create([Worker(name=self._name, **fields)])

    def _queue_name(self, queue_id: str) -> str:
        name = self._worker.credentials.queue_name(queue_id)
        return self._client.get_queue(queue_id).name if name == queue_id else name

    def end(self) -> None:
        self._announce_drain()
        signals.worker_shutdown.send(sender=self._sender)
        try:
            with own_statements():
                Worker.objects.filter(name=self._name).delete()
        except DatabaseError as error:
            _log.warning("control.ping() will list this worker for a few more seconds: %s", error)
        finally:
            release_connections()
