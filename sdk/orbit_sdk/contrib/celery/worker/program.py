"""Implements `celery worker` for an app whose broker is Orbit.

The command keeps Celery's flags, signals and output, but what receives the tasks is `manage.py orbit`.

`log_file.connect()` makes Orbit's warnings reach the `--logfile`. It is called again after each step in which Celery or
the project may have reconfigured logging.
"""

import logging
import math
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import click
from celery import Celery, concurrency, signals
from celery.apps.worker import install_cry_handler, install_rdb_handler
from celery.beat import EmbeddedService
from celery.utils.text import str_to_list
from django.core.checks import run_checks
from django.core.management.base import CommandError
from django.db import InterfaceError, OperationalError

from orbit_sdk.contract.driver_errors import database_errors_in_one_line
from orbit_sdk.contract.limits import NAME_LENGTH_MAX
from orbit_sdk.contract.stop_signals import STOP_SIGNALS, DuplicateFilter
from orbit_sdk.contrib.celery import internals, unsupported
from orbit_sdk.contrib.celery.logfile import LogFile
from orbit_sdk.contrib.celery.project import orbit_backend, this_process, this_worker
from orbit_sdk.contrib.celery.worker.controller import Controller, Shutdown
from orbit_sdk.contrib.celery.worker.database_wait import DatabaseWait
from orbit_sdk.contrib.celery.worker.library import CeleryTasks
from orbit_sdk.contrib.celery.worker.loading import log_like_worker
from orbit_sdk.contrib.celery.worker.main_thread import MainThread
from orbit_sdk.contrib.django.management.commands import orbit
from orbit_sdk.contrib.django.server.production import node_to_start, production_node
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks, TaskLibrary
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.worker.internals.django import mark_as_from_command_line
from orbit_sdk.worker.reporting.child_logging import repeat_in_children
from orbit_sdk.worker.running.django_project import close_before_fork
from orbit_sdk.worker.running.stuck import WorkerStuck
from orbit_sdk.worker.running.system.orphans import guard_against_orphans
from orbit_sdk.worker.running.system.zombies import collecting_zombies
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.stopping.exit_reports import abandon_leftovers, process_exit
from orbit_sdk.worker.supervision.restarts import is_stand_in
from orbit_sdk.worker.worker import ExtensibleWorker

_log = logging.getLogger("orbit_sdk.celery")
_node_log = logging.getLogger("orbit_sdk.node")
_NODE_LEVEL = re.compile(r'"level": "(debug|info|warning|error|critical)"')
POOLS = ("prefork", "threads", "solo")
DEFAULT_PREFETCH_MULTIPLIER = 4  # Celery's
HEARTBEAT_SECONDS = 2.0
BEAT_EXIT_SECONDS = 10.0  # how long a shutdown waits for the process of `--beat`
LAST_REPORTS_SECONDS = 5.0  # how long a shutdown tries to report results to a server that has failed

DISCONNECT_SECONDS = 3.0  # how long a forced exit waits for the worker to stop


class Worker(Controller):
    """`app.Worker` of an app whose broker is Orbit. Celery's constructor sets the attributes for the flags."""

    has_celery_defaults = True  # It imitates Celery where `manage.py orbit` behaves differently.

    def __init__(self, app: Celery | None = None, hostname: str | None = None, **options: Any) -> None:
        app = app or self.app  # Celery sets `app` on the class.
        this_process.app = app
        if is_stand_in():  # The worker that it stands in for has both.
            options |= {"pidfile": None, "beat": False}
        context = click.get_current_context(silent=True)
        if context is not None:
            self.app_path = context.find_root().params.get("app")
        self.autoscale = options.get("autoscale")
        self._has_named_queues = bool(options.get("queues"))
        self._excluded = set(str_to_list(options.get("exclude_queues")) or ())
        self.heartbeat_seconds = options.get("heartbeat_interval") or HEARTBEAT_SECONDS
        self.log_file = LogFile(options.get("logfile"), hostname)
        self.log_file.connect()
        self.database_wait = DatabaseWait(app)
        with _exiting_on_errors(self.log_file):
            # The checks load the project, which may query a database that is down. Celery has no pidfile yet.
            self.database_wait.retrying(partial(_run_checks, self.log_file), pidfile=options.get("pidfile"))
            super().__init__(app, hostname=hostname, **options)
            self.pool_name = _name_of(self.pool_cls)
        if self.pool_name == "solo":
            self.concurrency = 1
        elif self.autoscale:
            self.concurrency = max(self.autoscale)

    @property
    def has_children(self) -> bool:
        return self.pool_name == "prefork"

    def start(self) -> None:
        with _exiting_on_errors(self.log_file):
            _Service(self).run()
        self.exitcode = self.shutdown.exitcode
        if self.shutdown.sig == "SIGHUP":
            process_exit.restart([sys.executable, *sys.orig_argv[1:]])

    def on_init_blueprint(self) -> None:
        super().on_init_blueprint()
        self.log_file.connect()

    def purge_messages(self) -> None:
        """Celery's `on_start` calls this for `--purge`."""
        self.database_wait.until_connected()
        super().purge_messages()

    def on_start(self) -> None:
        super().on_start()
        self.log_file.connect()
        repeat_in_children(
            log_like_worker,
            app_path=self.app_path,
            level=self.loglevel,
            file=self.logfile if self.log_file.path else None,
            hostname=self.hostname,
        )
        # Only a worker that starts a server needs the database now. Any other can start without it.
        if node_to_start(orbit_backend().alias) is not None:
            self.database_wait.until_connected()
        differences = list(self._flag_differences())
        if differences:
            _log.warning("On Orbit, %s.", "; ".join(differences))

    def _flag_differences(self) -> Iterator[str]:
        if self.autoscale:
            yield f"--autoscale keeps its maximum of {self.concurrency}"
        if self.prefetch_multiplier != DEFAULT_PREFETCH_MULTIPLIER:
            yield "--prefetch-multiplier has no effect, as only short tasks are prefetched"
        if self.optimization == "fair":
            yield "-O has no effect, as a task always goes to a free child"
        if self.task_events:
            yield "task events (-E) are not sent, so use the admin site or /metrics"
        if self.statedb:
            yield "--statedb has no effect, as revoked IDs are in the database"
        for name in ("gossip", "mingle", "heartbeat"):
            if self.options.get(f"without_{name}"):
                yield f"--without-{name} has no effect, as workers exchange no events"

    def start_processes(self, stack: ExitStack) -> None:
        """Also start `--beat`. Without children, prepare this process to run the tasks itself."""
        super().start_processes(stack)
        if self.options.get("beat"):
            close_before_fork()
            self.beat = EmbeddedService(
                self.app, schedule_filename=self.schedule_filename, scheduler_cls=self.scheduler
            )
            self.beat.start()
            stack.callback(self.beat.join, BEAT_EXIT_SECONDS)
            stack.callback(self.beat.stop)
        if not self.has_children:
            internals.forbid_waiting_for_results()
        if self.pool_name == "solo":
            signals.worker_process_init.send(sender=self.hostname)

    def served_queues(self) -> list[str]:
        """Return the queues that Celery would consume. Without -Q, add those of the project's Django tasks."""
        names = set(self.app.amqp.queues.consume_from)
        if not self._has_named_queues:
            names.update(ProjectTasks(orbit_backend().alias, libraries=[]).queues)
        served = sorted(names - self._excluded)
        if not served:
            raise ConfigError("--exclude-queues must leave the worker at least one queue")
        return served


class _Service(orbit.Command):
    """`manage.py orbit` with Celery's options, output and stop signals. Here, a *node* is Orbit's server."""

    reloads = False

    def __init__(self, controller: Worker) -> None:
        super().__init__()
        mark_as_from_command_line(self)  # The command then controls the process's exit, unlike in `call_command()`.
        self._controller = controller
        self._main_thread = MainThread()
        self._has_node_failed = False

    def run(self) -> None:
        controller = self._controller
        defaults = vars(self.create_parser("celery", "worker").parse_args([]))
        overrides = {"backend": orbit_backend().alias, "concurrency": controller.concurrency, "drain_timeout": math.inf}
        if controller.app.conf.get("worker_disable_prefetch"):
            overrides["prefetch"] = controller.concurrency  # It takes no more tasks than it has slots.
        self.handle(**defaults | overrides)

    @contextmanager
    def start_libraries(self, options: dict[str, Any], *, runs_worker: bool) -> Iterator[list[TaskLibrary]]:
        with self._controller.running():
            options["queue"] = self._controller.served_queues()  # A receiver of `celeryd_after_setup` can change them.
            call_in_main_thread = self._main_thread.call if self._controller.pool_name == "solo" else None
            yield [CeleryTasks(self._controller, options["queue"], through=call_in_main_thread)]

    def run_worker(self, worker: ExtensibleWorker, options: dict[str, Any]) -> None:
        worker.name = this_worker().name[-NAME_LENGTH_MAX:]
        # Celery sends `worker_ready` in the main thread, before the first task.
        worker.before_connecting(partial(self._main_thread.call, self._announce_ready))
        stop_handlers = Stops(self._controller, worker)
        forced_exit_status = 1  # for the case that threads which tasks have started block the normal exit
        with collecting_zombies():  # As PID 1 of a container, this process must collect exited orphans.
            orphan_guard = guard_against_orphans()  # Until it is closed, the children end with this process.
            worker.start()
            stop_handlers.install()
            self._main_thread.serve(partial(self._keeps_running, worker))
        try:
            unfinished_attempts = worker.join()
            if not unfinished_attempts:
                orphan_guard.close()
                if stop_handlers.is_requested and not self._has_node_failed:
                    forced_exit_status = self._controller.shutdown.exitcode
        except WorkerStuck as error:
            # The base class catches WorkerStuck and restarts the program. After a stop signal, it must exit instead.
            if stop_handlers.is_requested:
                raise OrbitError(str(error)) from None
            raise
        finally:
            # Tasks may have left threads and processes running, for which Python would wait at its exit.
            abandon_leftovers(at=elapsed(), status=forced_exit_status)

    def exit_status(self) -> int:
        return self._controller.shutdown.exitcode

    @contextmanager
    def run_node(self, options: dict[str, Any]) -> Iterator[None]:
        """Run the server, waiting for its database, which can differ from the project's."""
        new_node = partial(
            production_node,
            options["backend"],
            self._report,
            on_failure=self._on_node_failure,
            on_output=self._on_node_output,
        )
        with ExitStack() as stack:
            self._controller.database_wait.retrying(lambda: stack.enter_context(new_node()))
            yield

    def _on_node_output(self, line: str) -> None:
        """Print a line of the server's output, and copy it to the `--logfile` at the level that it names."""
        if self._controller.log_file.path:
            match = _NODE_LEVEL.search(line)
            level = match[1].upper() if match else "WARNING"
            _node_log.log(logging.getLevelNamesMapping()[level], "%s", line)
        click.echo(line, file=sys.__stderr__)

    def _on_node_failure(self) -> None:
        self._has_node_failed = True

    def _keeps_running(self, worker: ExtensibleWorker) -> bool:
        # A warm shutdown has no time limit, so it would wait forever to report results to a server that has failed.
        # `worker.running` is the number of tasks that still run.
        if self._has_node_failed and worker.is_draining and not worker.running:
            worker.drain_within(LAST_REPORTS_SECONDS)
        return worker.is_running

    def _announce_ready(self) -> None:
        self._controller.presence.begin()
        self._controller.announce_ready()
        release_connections()  # The main thread would otherwise keep the connections that both steps have opened.

    def _report(self, message: str) -> None:
        if self._controller.log_file.path:
            _log.info("%s", message)
        self._print(message)

    def _print(self, message: str) -> None:
        # Celery may have redirected `sys.stdout` to its log.
        if not self._controller.quiet:
            print(f"orbit: {message}", file=sys.__stdout__, flush=True)  # noqa: T201 (below Celery's banner)

    def _warn(self, message: str) -> None:
        _log.warning("%s", message)


def _run_checks(log_file: LogFile) -> None:
    """Raise ConfigError if one of Orbit's system checks reports an error.

    As in Celery, the checks load the project, and the project's own errors do not stop the worker.
    """
    if os.environ.get("CELERY_SKIP_CHECKS"):
        return
    messages = run_checks(databases=[])  # Django 6.1 would connect to all of them.
    orbit_messages = [
        message for message in messages if str(message.id).startswith("orbit_") and not message.is_silenced()
    ]
    log_file.connect()
    for message in orbit_messages:
        if log_file.path:
            _log.log(message.level, "%s", message)
        click.echo(str(message), err=True)
    if any(message.is_serious() for message in orbit_messages):
        raise ConfigError("the system checks above must pass")


def _name_of(pool: type) -> str:
    for name in POOLS:
        if pool is concurrency.get_implementation(name):
            return name
    raise unsupported(f"the pool {pool.__module__}", "Use `--pool threads` for tasks that mostly wait, or prefork")


@contextmanager
def _exiting_on_errors(log_file: LogFile) -> Iterator[None]:
    """Turn an error of the configuration or the database into a one-line message and an exit status."""
    with log_file.recording_crash():
        try:
            with database_errors_in_one_line(CommandError, OperationalError, InterfaceError), orbit.command_errors():
                yield
        except CommandError as error:
            # Celery redirects stderr only after it has set up logging, so a redirection shows that there is a log.
            is_stderr_redirected = sys.stderr is not sys.__stderr__
            if log_file.path or is_stderr_redirected:
                log_file.connect()
                _log.critical("%s", error)
            click.echo(f"Error: {error}", file=sys.__stderr__)
            raise SystemExit(error.returncode) from None


class Stops:
    """Gives signals the meaning that they have in Celery.

    A warm stop waits for running tasks. A cold one kills their processes after `worker_soft_shutdown_timeout`.
    """

    def __init__(self, controller: Controller, worker: ExtensibleWorker) -> None:
        self._controller = controller
        self._worker = worker
        self._received: dict[int, DuplicateFilter] = {}  # Signals differ in meaning, so each has its own filter.

    def install(self) -> None:
        """Install the signal handlers. The worker must already be running."""
        numbers = [*STOP_SIGNALS, signal.SIGQUIT]
        # SIGHUP restarts the worker. A terminal also sends it when it closes, which must not cause a restart.
        if not os.isatty(1):
            numbers.append(signal.SIGHUP)
        for number in numbers:
            signal.signal(number, self._handle)
        install_cry_handler()  # Celery's dump of all stacks, on SIGUSR1
        install_rdb_handler()  # Celery's remote debugger, on SIGUSR2

    @property
    def is_requested(self) -> bool:
        return bool(self._received)

    def _handle(self, number: int, frame: object) -> None:
        is_remapped = number == signal.SIGTERM and os.environ.get("REMAP_SIGTERM") == "SIGQUIT"
        is_second_interrupt = number == signal.SIGINT and number in self._received
        is_first = not self.is_requested
        name = signal.Signals(number).name
        # A request can arrive twice, as from a terminal and from a parent process.
        is_new_request = self._received.setdefault(number, DuplicateFilter()).admit()
        if not is_new_request:
            return
        if number == signal.SIGQUIT or is_remapped or is_second_interrupt:
            self._stop_cold(name)
        elif is_first or self._controller.shutdown.sig == "SIGHUP":  # A later stop signal overrides a restart.
            exitcode = 1 if number == signal.SIGINT else 0
            self._controller.shutdown = Shutdown(name, "Warm", exitcode=exitcode)
            self._worker.drain()

    def _stop_cold(self, name: str) -> None:
        """Begin a cold shutdown. A second request ends the running tasks at once.

        Only the prefork pool has children, which can be killed. With any other, the first request only drains the
        worker, and the second ends the whole process.
        """
        controller = self._controller
        is_repeated = controller.shutdown.how == "Cold"
        controller.shutdown = Shutdown(name, "Cold", exitcode=1)
        if controller.has_children:
            soft_seconds = float(controller.app.conf.get("worker_soft_shutdown_timeout") or 0)
            self._worker.drain_within(0.0 if is_repeated else soft_seconds)
        elif is_repeated:
            self._exit_with_tasks()
        else:
            self._worker.drain()

    def _exit_with_tasks(self) -> None:
        """Exit from the signal handler, because a task of the solo pool occupies the main thread."""
        self._worker.drain_within(0.0)
        try:
            self._worker.join(DISCONNECT_SECONDS)
        finally:
            process_exit.exit_now(1)
