"""`manage.py orbit`: relays the outbox and runs the project's tasks.

In development it also starts an Orbit node, and restarts the worker when the code changes.
"""

import signal
import sys
import threading
import time
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.utils.autoreload import get_child_arguments

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.queue_names import make_missing_queues
from orbit_sdk.contrib.django import connection
from orbit_sdk.contrib.django.development import USER, DevelopmentNode
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.settled import SettledTasks
from orbit_sdk.contrib.django.task_worker import ProjectTasks, orbit_backend
from orbit_sdk.contrib.django.unknown import UnknownTasks
from orbit_sdk.contrib.django.unserved import UnservedTasks
from orbit_sdk.credentials import FILE_VARIABLE, URL_VARIABLE
from orbit_sdk.errors import ConfigError, OrbitError
from orbit_sdk.reloading import run_reloading
from orbit_sdk.worker.announcing import ExtensibleWorker
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION, run_flow
from orbit_sdk.worker.worker import DEFAULT_CONCURRENCY, DEFAULT_DRAIN_SECONDS, Worker

CONNECT_SECONDS = 2.0


class Command(BaseCommand):
    help = (
        "Relay enqueued tasks to Orbit and run them. On SIGTERM or Ctrl-C, drain and exit. With DEBUG and no "
        f"Orbit server configured, also start a local node in {connection.FOLDER}/ and restart when the code "
        "changes."
    )

    starts_node = True  # in development, if no Orbit is configured

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="backend alias in TASKS")
        parser.add_argument(
            "--concurrency", type=int, default=DEFAULT_CONCURRENCY, help="number of tasks to run at once"
        )
        parser.add_argument("--prefetch", type=int, help="attempts to hold at once (default: concurrency)")
        parser.add_argument("--drain-timeout", type=float, default=DEFAULT_DRAIN_SECONDS, metavar="SECONDS")
        parser.add_argument("--json", action="store_true", help="print each line as JSON")
        parser.add_argument(
            "--no-relay", action="store_true", help="do not relay the outbox; another process or the node does it"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        with command_errors():
            is_configured = connection.is_configured(orbit_backend(options["backend"]).options)
            if self.starts_node and settings.DEBUG and not is_configured:
                self._develop()
            else:
                self._work(options)

    def _develop(self) -> None:
        """Start a node, and run this command again in a child process that has the node's credentials."""
        if sys.platform == "win32":
            raise CommandError("The development node does not run on Windows. Use WSL 2 or a container.", returncode=2)
        folder, credentials = connection.development_folder(), connection.development_credentials()
        # The node and the worker run in separate sessions, so this process must stop them on SIGTERM or SIGHUP.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
        signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGTERM))
        if not credentials.exists():
            self.stdout.write(f"orbit: creating a development node in {folder}; this takes a minute or two")
        with DevelopmentNode(folder.parent.name, self._report) as node:
            self._report(f"node {node.url}; its admin: user {USER}, password {node.password}")
            command = [sys.executable, *get_child_arguments()[1:]]
            run_reloading(command, folder.parent, {FILE_VARIABLE: str(credentials), URL_VARIABLE: node.url})

    def _report(self, message: str) -> None:
        self.stdout.write(f"orbit: {message}")
        self.stdout.flush()

    def _work(self, options: dict[str, Any]) -> None:
        tasks = ProjectTasks(options["backend"])
        with OrbitClient.from_credentials(connection.find_credentials(tasks.backend.options)) as client:
            make_missing_queues(client)
            relays = [Relay(client, backend=options["backend"]).run] if self._relays(client, options) else []
            settled = partial(SettledTasks(client).run, is_needed=lambda: tasks.follow_settled)
            with in_background(*relays, settled):
                worker = self._worker(client, tasks.queues or ["default"], options)
                self._register(tasks, worker)
                unserved = UnservedTasks(client, worker, options["backend"])
                with in_background(unserved.run, UnknownTasks(client).run):
                    left = worker.run(json=options["json"])
        if left:
            raise CommandError(f"{left} attempts were left unfinished; their leases will expire")

    def _relays(self, client: OrbitClient, options: dict[str, Any]) -> bool:
        """Whether this process sends the outbox. Orbit would refuse the entries if the credential cannot submit."""
        if options["no_relay"]:
            return False
        actions = client.credentials.actions  # empty if there is no credentials file
        if actions and "tasks:submit" not in actions:
            self.stderr.write("orbit: this worker does not send the outbox, because its credential lacks tasks:submit")
            return False
        return True

    def _register(self, tasks: ProjectTasks, worker: Worker) -> None:
        tasks.register(worker.handlers)
        if not len(worker.handlers):
            self.stderr.write("orbit: no `tasks` module of an installed app defines a task; waiting for enqueued tasks")
            # A worker must announce at least one handler, and every worker has this one.
            worker.handlers.add(run_flow, name=FLOW_HANDLER, version=FLOW_VERSION, steps=True)

    def _worker(self, client: OrbitClient, queues: list[str], options: dict[str, Any]) -> ExtensibleWorker:
        """Create the worker. This waits until Orbit is reachable, because a worker needs the ids of its queues."""
        chosen = {name: options[name] for name in ("concurrency", "prefetch", "drain_timeout")}
        has_warned = False
        while True:
            try:
                return ExtensibleWorker.from_credentials(client.credentials, queues=queues, **chosen)
            except OrbitError as error:
                if not error.outcome_unknown:
                    raise
                if not has_warned:
                    self.stderr.write(f"orbit: {error}; trying again")
                has_warned = True
                time.sleep(CONNECT_SECONDS)


@contextmanager
def command_errors() -> Iterator[None]:
    """Turn the SDK's errors into exit statuses: 2 for a configuration error, 1 for any other."""
    try:
        yield
    except OrbitError as error:
        raise CommandError(str(error), returncode=2 if isinstance(error, ConfigError) else 1) from None


@contextmanager
def in_background(*loops: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run `loops` in threads for the duration of the block."""
    stopping = threading.Event()
    threads = [threading.Thread(target=loop, args=(stopping,), daemon=True) for loop in loops]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopping.set()
        for thread in threads:
            thread.join()
