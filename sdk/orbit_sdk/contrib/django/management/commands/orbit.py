"""`manage.py orbit`: relays the outbox and runs the project's tasks.

It can also start a server: that of the NODE option or, with DEBUG and nothing configured, a development server. With
DEBUG, the process then runs only that server, and the command runs again in a child, which is restarted whenever the
code changes. With options such as `--processes`, it supervises children that run this command again, each with only the
worker.

`celery worker` subclasses the command (`contrib/celery/worker/program.py`).
"""

import logging
import math
import os
import signal
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError, OutputWrapper

from orbit_sdk.contract.stop_signals import exit_on_stop_signal
from orbit_sdk.contrib.django.management.base import ServiceCommand
from orbit_sdk.contrib.django.server import connection
from orbit_sdk.contrib.django.server.development import USER, DevelopmentNode, list_queues_in_credentials
from orbit_sdk.contrib.django.server.guards import admit_worker, development_guard, guard_for
from orbit_sdk.contrib.django.server.links import mounted_path
from orbit_sdk.contrib.django.server.options import project_folder
from orbit_sdk.contrib.django.server.production import node_to_start, production_node
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.contrib.django.worker.green_threads import patching_notice
from orbit_sdk.contrib.django.worker.serving import ProjectService
from orbit_sdk.contrib.django.worker.task_worker import TaskLibrary, libraries_of, orbit_backend
from orbit_sdk.credentials import FILE_VARIABLE, URL_VARIABLE
from orbit_sdk.errors import ConfigError, InvalidRequest, OrbitError
from orbit_sdk.worker.databases.guard import guard_connections
from orbit_sdk.worker.internals.django import command_line, is_from_command_line
from orbit_sdk.worker.reporting.child_logging import repeat_in_children
from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.reporting.json_output import inherit_json_output, is_console, use_json_output
from orbit_sdk.worker.running.background import in_background
from orbit_sdk.worker.running.django_project import load_checked_modules
from orbit_sdk.worker.stopping.exit_reports import process_exit
from orbit_sdk.worker.supervision.burst import PATIENCE_SECONDS, share_name, take_shared_name
from orbit_sdk.worker.supervision.health import Health, serving_health
from orbit_sdk.worker.supervision.process import SupervisedProcess, run_unsupervised
from orbit_sdk.worker.supervision.reloading import run_reloading, stop_with_reloader
from orbit_sdk.worker.supervision.restarts import Restarts
from orbit_sdk.worker.supervision.supervisor import ProcessOptions, Supervisor
from orbit_sdk.worker.worker import DEFAULT_CONCURRENCY, DEFAULT_DRAIN_SECONDS, ExtensibleWorker

LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")


class Command(ServiceCommand):
    help = (
        "Relay enqueued tasks to Orbit and run them. On SIGTERM or Ctrl-C, drain and exit. Also run the node of "
        f'OPTIONS["NODE"] or, with DEBUG and no Orbit server configured, a local one in {connection.FOLDER}/. '
        "With DEBUG and either node, restart the worker when the code changes."
    )

    starts_node = True  # whether the command may start a server
    reloads = True  # whether, with DEBUG, it restarts the worker when the code changes

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="backend alias in TASKS")
        parser.add_argument("--queue", action="append", metavar="NAME", help="serve only this queue (repeatable)")
        parser.add_argument(
            "--concurrency", type=int, default=DEFAULT_CONCURRENCY, help="number of tasks that a process runs at once"
        )
        parser.add_argument("--processes", type=int, metavar="N", help="number of worker processes (default: 1)")
        parser.add_argument("--max-tasks", type=int, metavar="N", help="replace a process after this many tasks")
        parser.add_argument(
            "--max-memory", type=int, metavar="MIB", help="replace a process that uses this much memory"
        )
        parser.add_argument("--prefetch", type=int, help="attempts to hold at once (default: automatic)")
        parser.add_argument("--drain-timeout", type=float, default=DEFAULT_DRAIN_SECONDS, metavar="SECONDS")
        parser.add_argument("--health-addr", metavar="[HOST:]PORT", help="answer /livez and /readyz on this address")
        parser.add_argument("--burst", action="store_true", help="run what is due, then exit")
        parser.add_argument("--loglevel", type=str.upper, choices=LOG_LEVELS, help="log to the console from this level")
        parser.add_argument("--json", action="store_true", help="print each line as JSON")
        parser.add_argument(
            "--no-relay", action="store_true", help="do not relay the outbox; another process or the node does it"
        )

    def execute(self, *args: Any, **options: Any) -> str | None:
        if options["json"] and is_from_command_line(self):
            use_json_output()  # Never undone, because Django prints a CommandError after this method.
            self.stdout, self.stderr = OutputWrapper(sys.stdout), OutputWrapper(sys.stderr)
        return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> None:
        if options.get("loglevel"):
            _log_to_console(options["loglevel"])
            repeat_in_children(_log_to_console, level=options["loglevel"])
        # After call_command(), the calling program decides what happens to its process.
        is_program = is_from_command_line(self)
        # `as_command` makes the exit of the process wait for the worker's reports.
        with process_exit.as_command(self.exit_status) if is_program else nullcontext(), command_errors():
            processes = ProcessOptions(options["processes"], options["max_tasks"], options["max_memory"])
            supervised = SupervisedProcess.attach(processes)  # None unless a supervisor has started this process
            needs_development_node = connection.needs_development_node(orbit_backend(options["backend"]).options)
            starts_development_node = self.starts_node and settings.DEBUG and needs_development_node
            if supervised is not None:
                self._run_supervised(supervised, options)
            elif starts_development_node and self.reloads and not options["burst"]:
                self._run_reloading_with_development_node(options["backend"])
            elif self.reloads and self._should_reload(options):
                self._run_reloading(options["backend"], self._node_reporter(options))
            else:
                self._run_service(processes, options, is_development=starts_development_node, is_program=is_program)

    def _run_service(
        self, processes: ProcessOptions, options: dict[str, Any], *, is_development: bool, is_program: bool
    ) -> None:
        restarts = Restarts(command_line()) if is_program else None
        is_stand_in = restarts is not None and restarts.is_stand_in
        node: AbstractContextManager[None]
        if is_development:
            node = self._using_development_node(options["backend"])
        else:
            node = self.run_node(options)
        with (
            # If the worker gets stuck, this replaces the process with a new run of the command.
            nullcontext() if restarts is None else restarts.when_stuck(),
            self._prepared(options, runs_worker=not processes.need_supervisor) as libraries,
            serving_health(None if is_stand_in else options["health_addr"]) as health,
            node,
        ):
            service = ProjectService(options["backend"], self._warn, libraries)
            self._serve(service, processes, health, restarts, options)

    @contextmanager
    def _prepared(self, options: dict[str, Any], *, runs_worker: bool) -> Iterator[list[TaskLibrary]]:
        """Start the task libraries, and then guard the database connections against hanging. Yield the libraries.

        The libraries come first because they may fork, which is unsafe once there are threads. They close the database
        connections before they fork, and under `guard_connections` even that would start a thread.
        """
        with self.start_libraries(options, runs_worker=runs_worker) as libraries:
            notice = patching_notice()
            if notice:
                self._warn(notice)
            guard_connections()
            stop_with_reloader()
            yield libraries

    @contextmanager
    def start_libraries(self, options: dict[str, Any], *, runs_worker: bool) -> Iterator[list[TaskLibrary]]:
        """Run the project's other task libraries, such as Celery, during the block. A supervisor only sets them up."""
        libraries = libraries_of(options["backend"])
        if libraries and options["skip_checks"] and not is_from_command_line(self):
            # `call_command()` skips the system checks by default, but they import modules that can define tasks.
            load_checked_modules()
        with ExitStack() as running:
            for library in libraries:
                if runs_worker:
                    running.enter_context(library.running(options["concurrency"]))
                else:
                    library.set_up_supervisor()
            yield libraries

    def run_worker(self, worker: ExtensibleWorker, options: dict[str, Any]) -> None:
        _require_finished(run_unsupervised(worker, json=options["json"]))

    def exit_status(self) -> int:
        """Return the status with which the process exits if `handle` raises nothing."""
        return 0

    def run_node(self, options: dict[str, Any]) -> AbstractContextManager[None]:
        report = self._node_reporter(options)
        return production_node(options["backend"], report, starts=self.starts_node, is_burst=options["burst"])

    def _node_reporter(self, options: dict[str, Any]) -> Callable[[str], None]:
        return self._warn if options["json"] else self._report

    def _should_reload(self, options: dict[str, Any]) -> bool:
        """Whether to start the server of NODE and restart the worker whenever the code changes.

        That is only for development. `--health-addr` shows that this is a deployment even with DEBUG. Besides, the
        process that starts the server must answer the health checks, which a reloading parent does not do.
        """
        is_program = is_from_command_line(self)
        is_development = settings.DEBUG and is_program and not options["health_addr"] and not options["burst"]
        return is_development and self.starts_node and node_to_start(options["backend"]) is not None

    def _run_reloading(self, alias: str, report: Callable[[str], None]) -> None:
        """Run the server of NODE here, and the command again in a child that restarts whenever the code changes."""
        guard_connections()
        with production_node(alias, report):
            # The child has its own POSIX session, so it gets no SIGHUP from a closing terminal. This process must stop
            # it instead, unless SIGHUP is ignored, as under `nohup`.
            if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
                _treat_sighup_as_sigterm()
            status = run_reloading(command_line(), project_folder(), {}, is_service=True)
        if status:
            sys.exit(status if status > 0 else 128 - status)  # Report a signal as shells do.

    def _run_reloading_with_development_node(self, alias: str) -> None:
        guard_connections()
        with self._development_node(alias) as environ:
            run_reloading(command_line(), connection.development_folder().parent, environ)

    @contextmanager
    def _using_development_node(self, alias: str) -> Iterator[None]:
        with self._development_node(alias) as environ:
            previous = {name: os.environ[name] for name in environ if name in os.environ}
            os.environ.update(environ)
            try:
                yield
            finally:
                for name in environ:
                    del os.environ[name]
                os.environ.update(previous)

    @contextmanager
    def _development_node(self, alias: str) -> Iterator[dict[str, str]]:
        """Run a development server, and yield the environment variables that lead to it."""
        if sys.platform == "win32":
            raise CommandError("The development node does not run on Windows. Use WSL 2 or a container.", returncode=2)
        guard = development_guard(alias)
        admit_worker(guard)
        notice = guard.notice()
        if notice:
            self._warn(notice)
        folder, credentials = connection.development_folder(), connection.development_credentials()
        # The server and the worker run in POSIX sessions of their own, so this process must stop them on SIGTERM or
        # SIGHUP.
        _treat_sighup_as_sigterm()
        if not credentials.exists():
            self._report(f"creating a development node in {folder}")
        with (
            exit_on_stop_signal(),
            DevelopmentNode(folder.parent.name, self._report, policy=orbit_backend(alias).policy) as node,
        ):
            if node.is_shared:
                self._report(f"using the node {node.url}, which another `manage.py orbit` runs")
            else:
                self._print(f"node {node.url}; its admin: user {USER}, password {node.password}")
            mounted = mounted_path(alias)
            if mounted:
                self._report(f"admin site: {mounted} in your project, with your project's login")
            yield {FILE_VARIABLE: str(credentials), URL_VARIABLE: node.url}

    def _report(self, message: str) -> None:
        """Tell the operator something. Subclasses may log the message instead, so it must not contain a password."""
        self._print(message)

    def _print(self, message: str) -> None:
        """Write to standard output, and never to a log."""
        self.stdout.write(f"orbit: {message}")
        self.stdout.flush()

    def _warn(self, message: str) -> None:
        self.stderr.write(f"orbit: {message}")

    def _serve(
        self,
        service: ProjectService,
        processes: ProcessOptions,
        health: Health,
        restarts: Restarts | None,
        options: dict[str, Any],
    ) -> None:
        """Run the background jobs, and either the worker or the supervisor, which drains if a job keeps failing."""
        with service.client:
            # This refuses a database such as a copy of production.
            admit_worker(guard_for(service.client.credentials, options["backend"]))
            service.warn_if_policy_differs()
            worker = _create_worker(service, options)  # For a supervisor, this only checks the configuration.
            wait_seconds = PATIENCE_SECONDS if options["burst"] else math.inf  # how long to wait for Orbit
            service.apply_queue_limits(wait_seconds=wait_seconds)
            service.watch_failures(wait_seconds=wait_seconds)
            if connection.is_development_node(service.client.credentials):
                self._list_queues(service)
            has_relay = not options["no_relay"] and service.may_relay()
            # `burst` sends the outbox itself, and drains the worker once no work is left.
            burst = service.burst(worker, health, has_relay=has_relay) if options["burst"] else None
            jobs = service.background_jobs(
                health,
                has_relay=has_relay,
                is_burst=options["burst"],
                is_saturated=worker.is_saturated,
                is_draining=lambda: worker.is_draining,
            )
            release_connections()
            with health.watching(worker=True, relay=has_relay and burst is None):
                if processes.need_supervisor:
                    log = EventLog(quiet=False, as_json=options["json"])
                    supervisor = Supervisor(command_line(), processes.processes or 1, log, worker, health.record_beat)
                    if burst is not None:
                        share_name(worker)  # The children get this name, by which `burst` finds their running tasks.
                        jobs.append(partial(burst.run, drain=supervisor.drain))
                    with in_background(*jobs, on_failure=supervisor.drain):
                        supervisor.run()
                elif burst is not None:
                    worker.on_beat = health.record_beat
                    jobs.append(partial(burst.run, drain=worker.drain))
                    with (
                        in_background(*jobs, on_failure=worker.drain),
                        service.serving(worker, is_burst=True),
                    ):
                        _require_finished(run_unsupervised(worker, json=options["json"], is_done=lambda: burst.is_done))
                else:
                    worker.on_beat = health.record_beat
                    if restarts is not None:
                        restarts.attach(worker)
                    with (
                        in_background(*jobs, on_failure=worker.drain),
                        service.discovering_tasks(worker),
                        service.serving(worker),
                    ):
                        self.run_worker(worker, options)

    def _list_queues(self, service: ProjectService) -> None:
        """Add the project's new queues to the development server's credentials file, or warn.

        The worker does not need the list, so it also starts if the server is not up yet or the file is read-only.
        """
        try:
            list_queues_in_credentials(service.client)
        except (OrbitError, OSError) as error:
            self._warn(f"new queues cannot be listed in {connection.development_credentials()}: {error}")

    def _run_supervised(self, supervised: SupervisedProcess, options: dict[str, Any]) -> None:
        with self._prepared(options, runs_worker=True) as libraries:
            supervised.watch_supervisor()
            service = ProjectService(options["backend"], self._warn, libraries)
            with service.client:
                worker = _create_worker(service, options)
                if options["burst"]:
                    take_shared_name(worker)
                release_connections()
                with service.discovering_tasks(worker), service.serving(worker, is_burst=options["burst"]):
                    _require_finished(supervised.run(worker, json=options["json"]))


def _treat_sighup_as_sigterm() -> None:
    signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGTERM))


def _log_to_console(level: str) -> None:
    root = logging.getLogger()
    root.setLevel(level)
    logging.getLogger("orbit_sdk").setLevel(level)
    if not any(map(is_console, root.handlers)):
        root.addHandler(logging.StreamHandler())
        inherit_json_output()


def _create_worker(service: ProjectService, options: dict[str, Any]) -> ExtensibleWorker:
    worker_options = {name: options[name] for name in ("concurrency", "prefetch", "drain_timeout")}
    if options["burst"]:
        worker_options["wait_seconds"] = PATIENCE_SECONDS
    try:
        return service.create_worker(options["queue"] or (), **worker_options)
    except InvalidRequest as error:
        raise ConfigError(str(error)) from None


def _require_finished(unfinished: int) -> None:
    if unfinished:
        raise CommandError(f"{unfinished} attempts were left unfinished")


@contextmanager
def command_errors() -> Iterator[None]:
    """Turn an OrbitError into a CommandError. Any error gets a notice if gevent or eventlet has patched the process."""
    try:
        yield
    except OrbitError as error:
        message = f"{error}\n{patching_notice()}".rstrip()
        raise CommandError(message, returncode=2 if isinstance(error, ConfigError) else 1) from None
    except Exception as error:
        notice = patching_notice()
        if notice and notice not in getattr(error, "__notes__", ()):
            error.add_note(notice)
        raise
