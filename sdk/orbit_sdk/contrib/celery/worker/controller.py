"""Starts and stops a process as Celery's worker does: its settings, signals, logging, bootsteps and children.

Projects rely on what Celery's worker object does around their tasks, such as sending `worker_ready`. So `Controller`
derives from that object's class, and only leaves the receiving and running of tasks to Orbit's worker.
"""

import logging
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from celery import Celery, signals
from celery.apps.worker import Worker as CeleryWorker
from kombu.asynchronous.timer import Timer

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery import internals, unsupported
from orbit_sdk.contrib.celery.logfile import enable_loggers
from orbit_sdk.contrib.celery.messages import VERSION
from orbit_sdk.contrib.celery.project import Identity, all_tasks, declared_queues, this_process, this_worker
from orbit_sdk.contrib.celery.worker import loading, lost_attempts
from orbit_sdk.contrib.celery.worker.bootsteps import Bootsteps, Consumer, run_timer
from orbit_sdk.contrib.celery.worker.presence import Presence
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.errors import OrbitError
from orbit_sdk.worker.reporting import events
from orbit_sdk.worker.reporting.json_output import inherit_json_output
from orbit_sdk.worker.running.background import JobFailed, in_background
from orbit_sdk.worker.running.children import spawn
from orbit_sdk.worker.running.django_project import close_before_fork
from orbit_sdk.worker.running.pool import PoolOptions
from orbit_sdk.worker.running.processes import Routine
from orbit_sdk.worker.running.system.template import Template
from orbit_sdk.worker.worker import ExtensibleWorker

_log = logging.getLogger("orbit_sdk.celery")
WATCH_SECONDS = 0.2  # the shortest pause of `_send_signals`
TEMPLATE_SECONDS = 1.0  # how often `_watch_template` checks that the template is alive
PAUSE_SECONDS_MAX = 60.0  # the longest pause of `_send_signals`, so that the job does not seem to hang


class Shutdown(NamedTuple):
    """The arguments of `worker_shutting_down`."""

    sig: str = "SIGTERM"
    how: str = "Warm"
    exitcode: int = 0


class Controller(CeleryWorker):
    """Celery's worker without its consumer and pool. Creating it raises ConfigError if it cannot run here."""

    Blueprint = Bootsteps  # Celery's constructor creates `self.blueprint`, the worker's bootsteps, from this class.
    app_path: str | None = None  # the value of `celery --app`
    has_celery_defaults = False  # True under `celery worker`, which imitates Celery where Orbit's worker differs.
    heartbeat_seconds = 5.0

    def __init__(self, app: Celery, **options: Any) -> None:
        if sys.platform == "win32":  # Time limits, termination and cold shutdowns need POSIX signals.
            raise unsupported("workers for Celery tasks on Windows", "Run the worker in WSL 2 or a container")
        internals.check_worker()
        self.timer = Timer()
        self.shutdown = Shutdown()  # `program.py` replaces this default when a stop signal arrives.
        self._template: Template | None = None
        self._is_ready = False
        self._announced: Shutdown | None = None  # the last one for which `worker_shutting_down` was sent
        all_tasks(app)  # This imports their modules.
        internals.adopt_shared_tasks(app)
        internals.leave_connections_to_orbit()
        super().__init__(app, **{**options, "use_eventloop": False})
        this_process.identity = Identity(
            self.hostname, os.getpid(), self.time_limit, self.soft_time_limit, self.has_celery_defaults
        )
        self.consumer = Consumer(app, self.hostname, self.timer, self)
        self._consumer_steps = Bootsteps(app.steps["consumer"])
        self._consumer_steps.apply(self.consumer, **self.options)

    @property
    def has_children(self) -> bool:
        """Whether tasks run in child processes. Under `celery worker`, this depends on `--pool`."""
        return True

    def install_platform_tweaks(self, worker: object) -> None:
        """Install no signal handlers. Celery's `on_start` calls this, but its handlers need its own consumer."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the bootsteps, the template and the timer for the life of the process, and stop them afterwards.

        Forking the template is unsafe once there are threads. So enter this before Orbit starts any, and before
        `guard_connections`, which brings a watchdog thread.
        """
        with ExitStack() as stack:
            self.on_start()
            if self.app.conf.task_always_eager:
                _log.warning("task_always_eager is set, so delay() runs a task in its caller, and no worker gets it.")
            if self.pidlock is not None:
                stack.callback(self.pidlock.release)
            stack.callback(self._stop)
            # Steps without requirements start before the fork, so that children inherit what they set up.
            self.blueprint.start(self, only=lambda step: not step.requires)
            self.start_processes(stack)
            self.blueprint.start(self)
            internals.build_tracers(self.app, self.hostname)
            stack.enter_context(in_background(partial(run_timer, self.timer)))
            yield

    def start_processes(self, stack: ExitStack) -> None:
        """Fork the template, unless the children must be spawned or there are none. `stack` closes it."""
        can_fork = sys.platform != "darwin"  # The libraries of macOS do not survive a fork.
        if self.has_children and can_fork and getattr(self, "pool_start_method", "fork") == "fork":
            signals.worker_before_create_process.send(sender=self)
            close_before_fork()
            try:
                self._template = Template(keeps_exit_handlers=not self.has_celery_defaults)
            except OSError as error:
                raise OrbitError(f"the template process cannot be forked: {error}") from error
            stack.callback(self._template.close)

    def _stop(self) -> None:
        self.on_close()
        stop_method = "terminate" if self.shutdown.how == "Cold" else "stop"
        self.blueprint.stop(self, "close", stop_method)

    @contextmanager
    def serving(self, worker: ExtensibleWorker, client: OrbitClient) -> Iterator[None]:
        """Inside `running`, surround the run of Orbit's worker: give it children, and list it for `ping()`."""
        if self.has_children:
            worker.use_pool(VERSION, self._pool_options(self._children_kept_ready(worker)))
        self.presence = Presence(self.app, worker, client)  # It lists this worker for `ping()`.
        draining = threading.Event()
        worker.while_draining(draining.set)
        jobs = (self.presence.run, partial(self._send_signals, worker, draining), self._watch_template)
        try:
            self._consumer_steps.start(self.consumer)
            release_connections()  # This thread would otherwise keep its database connections open while it waits.
            with in_background(*jobs, on_failure=worker.drain), ExitStack() as stack:
                stack.callback(draining.set)  # This wakes `_send_signals`, so that it can end with the block.
                yield
        finally:
            self._announce_shutdown()
            self._consumer_steps.stop(self.consumer, "close", "stop", "shutdown")
            signals.worker_shutdown.send(sender=self)
            self.presence.end()

    def _children_kept_ready(self, worker: ExtensibleWorker) -> int:
        return worker.concurrency

    def _pool_options(self, size: int) -> PoolOptions:
        """Return how to start and run the children. Without a template, each is spawned and loads the project."""
        if self._template is None:
            set_up = partial(loading.set_up_spawned, this_worker(), self.app_path, self.app.conf.include)
        else:
            set_up = partial(loading.set_up)
        return PoolOptions(
            start=spawn if self._template is None else self._template.start,
            size=size,
            routine=Routine(
                set_up,
                around_job=loading.connections_around_task,
                on_idle=loading.close_idle_connections,
                max_tasks=_limit(self.max_tasks_per_child),
                max_memory_kib=_limit(self.max_memory_per_child),
            ),
            on_loss=partial(lost_attempts.loss_report, self.app, fails_plain_tasks=self.has_celery_defaults),
        )

    def _watch_template(self, stopping: threading.Event) -> None:
        """Raises JobFailed, which drains the worker, if the template dies."""
        while self._template is not None and not stopping.wait(TEMPLATE_SECONDS):
            if not self._template.is_alive:
                raise JobFailed(f"the template process {self._template.pid}, which forks the children, has died")

    def _send_signals(self, worker: ExtensibleWorker, draining: threading.Event, stopping: threading.Event) -> None:
        """Send Celery's `worker_ready`, `heartbeat_sent` and `worker_shutting_down` when they are due."""
        heartbeat_at = 0.0
        while True:
            if not draining.is_set():
                until_heartbeat = max(WATCH_SECONDS, heartbeat_at - time.monotonic())
                draining.wait(min(until_heartbeat, PAUSE_SECONDS_MAX))
            else:
                stopping.wait(WATCH_SECONDS)
            if stopping.is_set():
                return
            if worker.is_draining:
                self._announce_shutdown()
            is_operating = worker.connected and self.presence.is_listed  # It gets tasks, and `ping()` finds it.
            if is_operating and time.monotonic() >= heartbeat_at:
                heartbeat_at = time.monotonic() + self.heartbeat_seconds
                self.announce_ready()
                signals.heartbeat_sent.send(sender=self.consumer)
            release_connections()

    def announce_ready(self) -> None:
        if not self._is_ready:
            self._is_ready = True
            self.ready_callback(self.consumer)  # Celery's name for `on_consumer_ready`, which sends the signal

    def _announce_shutdown(self) -> None:
        if self._announced != self.shutdown:
            self._announced = self.shutdown
            signals.worker_shutting_down.send(sender=self.hostname, **self.shutdown._asdict())


def _limit(setting: int | str | None) -> int | None:
    """Return the limit, or None if there is none. A setting from the environment is a string."""
    return int(setting or 0) or None


class ManagedController(Controller):
    """The controller of `manage.py orbit`. It sends Celery's usual signals, but prints no banner."""

    def __init__(self, app: Celery, concurrency: int) -> None:
        super().__init__(app, concurrency=concurrency, pool="prefork", redirect_stdouts=False)

    def on_before_init(self, **options: object) -> None:
        """Prepare tracing and send `celeryd_init`. Celery's version would also refuse to accept pickle as root."""
        self.quiet = True
        internals.prepare_tracing(self.app, self.hostname)
        signals.celeryd_init.send(sender=self.hostname, instance=self, conf=self.app.conf, options={})

    def setup_logging(self, colorize: bool | None = None) -> None:
        set_up_logging(self.app)

    def on_start(self) -> None:
        signals.celeryd_after_setup.send(sender=self.hostname, instance=self, conf=self.app.conf)
        for name, used in (("worker_concurrency", self.concurrency), ("worker_pool", "prefork")):
            configured = self.app.conf[name] or used
            if str(configured) != str(used):
                _log.warning("`manage.py orbit` ignores %s, and uses %s. `celery worker` follows it.", name, used)

    def _children_kept_ready(self, worker: ExtensibleWorker) -> int:
        """Return 0, so that children start on demand, if each must load the project or no Celery task is expected."""
        served = {worker.credentials.queue_name(queue_id) for queue_id in worker.queue_ids}
        # Unless the command line names its queues, a worker adopts further ones, which may have Celery tasks.
        expects_tasks = worker.adopts_queues or not served.isdisjoint(declared_queues(self.app))
        return worker.concurrency if expects_tasks and self._template is not None else 0

    def on_consumer_ready(self, consumer: Consumer) -> None:
        signals.worker_ready.send(sender=consumer)


def set_up_logging(app: Celery) -> None:
    # Celery is about to add a console handler to the root logger. Orbit's worker would conclude that the project has
    # configured logging, and follow the root's default level, WARNING. That would hide its events, which are INFO.
    if not events.configured_level():
        events.logger.setLevel(logging.INFO)
    app.log.setup(logging.getLogger().level, hostname=this_worker().hostname)
    enable_loggers()
    inherit_json_output()
