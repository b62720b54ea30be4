"""`manage.py orbit_embedded`: the node that a Django project's `manage.py orbit` runs as its child process.

The node migrates its database, and reports the database's ID to the parent. The parent knows which database the
project has used, so the node waits for the parent's answer, its *admission*. The node then sets up the project's
namespace, and serves until the parent disconnects or dies.

The node's standard input is a socket, on which the parent first sends one line of JSON, called `setup` below.

    restart     whether an earlier node of this parent has been ready
    listener    the file descriptor of the listening socket
    parent      the parent's process id
    tenant      in production: `application`, `namespace`, `policy` and `tokens`
    outbox      with `tenant`: the `fingerprint` of the project's outbox, and whether it `is_new` to the namespace
    bootstrap   in development: `credentials`, a path, and the `arguments` of `orbit_bootstrap` if it is missing
    login_keys  the keys with which the project signs its users' requests to the admin site
    site_url    the default of ORBIT_SITE_URL; only a path if the project does not know its host
    old_keys    with `tenant`: the secret keys that are being replaced
    burst       whether the project's worker runs only briefly; the node then does its due maintenance before it stops
    last_sent   with `tenant`: the id of the newest task that the outbox has sent

Later, the parent may pass further sockets, on which the node sends the project's outbox (`project_outbox.py`).

The node sends these lines:

    alive         every second; once the node serves, only if its event loop responds
    migrating …   before each migration, with its number, the total and its name
    migrated N    after the last of N migrations
    obstacle …    a JSON string for each reason why the node cannot serve; the parent then refuses the database
    database ID   after migrating; the node does nothing more until the parent answers with an empty line
    copy ID       instead of `database`, if the database is a copy; the parent's answer confirms the copy
    restored ID   instead of `database`, if the task `last_sent` is lost; `restored-copy ID` if it is also a copy
    ready         when it accepts requests
    login_refused with the database's message as JSON, if it keeps refusing the login; the parent should exit
"""

import asyncio
import json
import logging
import os
import select
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError
from django.db import OperationalError, connection
from django.db.models.signals import pre_migrate

from orbit_project.config.configuration import EMBEDDED_DATABASE_CONNECTIONS
from orbit_project.config.logs import start_tracing_if_enabled
from orbit_project.config.setting_values import LoginKey
from orbit_project.management.commands.migrate import Command as Migrate
from orbit_project.serving.maintenance import catch_up
from orbit_project.serving.project_outbox import serve_term
from orbit_project.serving.roles import ROLES, compose
from tasks_app.contract.driver_errors import refuses_login
from tasks_app.databases.login_watch import lasting_refusal, watch_login
from tasks_app.databases.pool import SHRINK_SECONDS, pooling
from tasks_app.domain import audit
from tasks_app.domain.recovery.period import has_lost
from tasks_app.domain.tenants.projects import ProjectOutbox, objections_to_project, renewal, set_up_project
from tasks_app.domain.upkeep.copies import UNFINISHED_RECOVERY, CopyGuard, database_id, is_recovering
from tasks_app.management.arguments import as_command_errors
from tasks_app.management.secret_files import refresh_policy
from tasks_app.models import Application
from tasks_app.observability import task_metrics
from tasks_app.observability.database_messages import safe_message
from tasks_app.runtime.newer_schema import schema_guard
from tasks_app.runtime.periodic import Loop
from workers_app.hub import WorkersHub

POLL_SECONDS = 0.2
EXIT_POLL_SECONDS = 5.0  # replaces POLL_SECONDS where the system reports the parent's exit
HEARTBEAT_SECONDS = 1.0
DRAIN_SECONDS = 5.0  # The parent's worker has already drained, so this is only for the requests of other processes.
EXIT_SECONDS = 10.0
CATCH_UP_SECONDS = 20.0  # The parent kills a node that takes 45 seconds to stop.


class Command(BaseCommand):
    help = "Run a node for `manage.py orbit` in a Django project. To run a node yourself, use orbit_serve."
    requires_system_checks: list[str] = []

    def handle(self, *args: Any, **options: Any) -> None:
        if not stat.S_ISSOCK(os.fstat(sys.stdin.fileno()).st_mode):
            raise CommandError("only `manage.py orbit` can run this command; use orbit_serve")
        # systemd and Heroku send SIGTERM to every process, but the worker needs its node until it has drained.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        # `Parent.watch` stops the node with SIGINT, which this process may have inherited as ignored.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        line = sys.stdin.readline()
        if not line:
            return
        setup = json.loads(line)
        parent = Parent(setup["parent"], is_burst=setup.get("burst", False))
        threading.Thread(target=parent.watch, name="orbit-parent", daemon=True).start()
        threading.Thread(target=parent.send_heartbeats, name="orbit-heartbeat", daemon=True).start()
        with _explaining_failure(parent, is_restart=setup["restart"]):
            call_command(UninterruptedMigrate(parent), verbosity=0, interactive=False)
            guard = _wait_for_admission(parent, setup)
            with parent.uninterrupted:
                _set_up(setup)
        watch_login(parent.report_refused_login)
        _trust_project(setup)
        if settings.ORBIT.log_level == "WARNING":  # The worker prints its failed tasks to the same console.
            task_metrics.logger.setLevel(logging.ERROR)
        guard.install()
        schema_guard.install()
        connection.close()
        self._serve(parent, setup)

    def _serve(self, parent: Parent, setup: dict[str, Any]) -> None:
        try:
            start_tracing_if_enabled()
        except CommandError as error:  # The OTEL_ variables may be meant for the project alone.
            self.stderr.write(f"the node does not export traces: {error}")
        listener = socket.socket(fileno=setup["listener"])
        node = compose(ROLES, is_multiprocess=False)
        if "tenant" in setup:
            (hub,) = (part for part in node.parts if isinstance(part, WorkersHub))
            token = setup["tenant"]["tokens"][0]
            parent.on_socket = partial(serve_term, token=token, is_saturated=hub.dispatcher.is_saturated)
        with pooling(settings.ORBIT.database_connections or EMBEDDED_DATABASE_CONNECTIONS) as pool:
            assert pool is not None
            Loop("connections", SHRINK_SECONDS, pool.shrink).start()
            node.run(listener, drain_seconds=DRAIN_SECONDS, on_ready=parent.report_ready)


def _wait_for_admission(parent: Parent, setup: dict[str, Any]) -> CopyGuard:
    """Reports the database to the parent and waits for its answer. Returns the guard against copies, to install."""
    is_production = "tenant" in setup

    # With `adopts`, the database gets its own fingerprint (not the outbox's), by which its copies are detected. A
    # development database gets none, so that developers can copy their folder.
    guard = CopyGuard(setup.get("old_keys", ()), adopts=is_production)
    own_id = database_id()
    is_copy = guard.is_copy()
    is_restored = bool(setup.get("last_sent")) and has_lost(setup["last_sent"])
    # Obstacles are reported before the database's id, or the project would record a database that it cannot use.
    for obstacle in _obstacles(setup, is_copy=is_copy):
        parent.report_obstacle(obstacle)
    if is_copy:
        if not is_production:  # Only a production parent can confirm a copy.
            raise CommandError(
                f"the database is a copy; to use it, run `manage.py orbit_server orbit_confirm_copy {own_id}`"
            )
        kind = "restored-copy" if is_restored else "copy"
        parent.wait_for_admission(f"{kind} {own_id}")
        guard.confirm(own_id)
    elif is_restored:
        parent.wait_for_admission(f"restored {own_id}")
    else:
        parent.wait_for_admission(f"database {own_id}")
    with as_command_errors():
        guard.require_original()
    return guard


@contextmanager
def _explaining_failure(parent: Parent, *, is_restart: bool) -> Iterator[None]:
    """Turns a database error into a CommandError, and tells the parent if the database keeps refusing the login.

    Only a restarted node tells the parent. If the first node fails, the parent gives up anyway. It restarts later
    nodes, however, and would do so forever with a wrong password.
    """
    try:
        yield
    except (CommandError, OperationalError) as error:
        if is_restart and refuses_login(error) and (reason := lasting_refusal()):
            parent.report_refused_login(reason)
        if isinstance(error, OperationalError):
            raise CommandError(f"the database cannot be used: {safe_message(error)}") from None
        raise


def _obstacles(setup: dict[str, Any], *, is_copy: bool) -> list[str]:
    if "tenant" not in setup:
        return []
    tenant = setup["tenant"]
    # A copy still has the original's record of its outboxes. Confirming the copy erases that record, so the project's
    # outbox is not checked against it.
    outbox = None if is_copy else _outbox(setup)
    with as_command_errors():
        objections = objections_to_project(
            tenant["application"], tenant["namespace"], tenant["policy"], tenant["tokens"], outbox
        )
        return [*objections, UNFINISHED_RECOVERY] if is_recovering() else objections


def _outbox(setup: dict[str, Any]) -> ProjectOutbox | None:
    return ProjectOutbox(**setup["outbox"]) if "outbox" in setup else None


def _set_up(setup: dict[str, Any]) -> None:
    if "tenant" in setup:
        with as_command_errors():
            set_up_project(**setup["tenant"], outbox=_outbox(setup), actor=audit.command("orbit"))
        # This loop keeps the project's tokens from expiring.
        renewal(setup["tenant"]["tokens"], actor=audit.command("orbit")).start()
    elif not Path(setup["bootstrap"]["credentials"]).exists():
        call_command("orbit_bootstrap", *setup["bootstrap"]["arguments"])
    else:
        refresh_policy(Path(setup["bootstrap"]["credentials"]))


def _trust_project(setup: dict[str, Any]) -> None:
    """Makes the admin site accept the requests that the project signs, and defaults to the project's site URL."""
    if "tenant" in setup:
        names = [setup["tenant"]["application"]]
    else:
        # In development, the application was named after the project's folder. The folder may have been renamed since,
        # so the name is looked up by the ID in the credentials file.
        credentials = json.loads(Path(setup["bootstrap"]["credentials"]).read_text())
        names = list(Application.objects.filter(pk=credentials.get("application_id")).values_list("name", flat=True))
    project_keys = [LoginKey(name, key) for name in names for key in setup.get("login_keys", ())]
    settings.ORBIT = replace(settings.ORBIT, login_keys=(*settings.ORBIT.login_keys, *project_keys))
    settings.ORBIT = replace(settings.ORBIT, site_url=settings.ORBIT.site_url or setup.get("site_url"))


class Parent:
    """Sends the reports to the parent process, and ends this process when the parent is gone.

    The exit waits for the lock `uninterrupted`, which the main thread holds during work such as a migration.
    """

    def __init__(self, pid: int, *, is_burst: bool = False) -> None:
        self.uninterrupted = threading.Lock()
        self.has_disconnected = False
        self.on_socket: Callable[[int], None] = os.close  # takes the descriptor of a socket that the parent has passed
        self._pid = pid
        self._is_burst = is_burst
        self._admitted = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._channel = socket.socket(fileno=os.dup(sys.stdin.fileno()))

    def wait_for_admission(self, report: str) -> None:
        self._send(report)
        self._admitted.wait()

    def report_obstacle(self, obstacle: str) -> None:
        self._send(f"obstacle {json.dumps(obstacle)}")

    def report_progress(self, line: str) -> None:
        self._send(line)

    def report_ready(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._send("ready")

    def report_refused_login(self, reason: str) -> None:
        self._send(f"login_refused {json.dumps(reason)}")

    def send_heartbeats(self) -> None:
        """A separate thread sends these, so that a parent that does not read cannot block the server."""
        responded = threading.Event()
        while True:
            self._send("alive")
            time.sleep(HEARTBEAT_SECONDS)
            if self._loop is not None:
                responded.clear()
                try:
                    self._loop.call_soon_threadsafe(responded.set)
                except RuntimeError:
                    return
                responded.wait()

    def _send(self, line: str) -> None:
        with suppress(ConnectionError):  # The parent is gone, which `watch` handles.
            self._channel.sendall(f"{line}\n".encode())

    def watch(self) -> None:
        """Reads the parent's admission, and then ends this process once the parent has disconnected or died."""
        # The socket alone is not enough: a process that the parent has forked may keep it open.
        exits = _exit_descriptors(self._pid)
        seconds = EXIT_POLL_SECONDS if exits else POLL_SECONDS
        with suppress(ConnectionError):  # The parent died before it had read every line.
            while os.getppid() == self._pid:
                readable, _, _ = select.select([self._channel.fileno(), *exits], [], [], seconds)
                if self._channel.fileno() in readable:
                    data, descriptors, _, _ = socket.recv_fds(self._channel, 1, 1)
                    if not data:
                        break
                    self._admitted.set()
                    for descriptor in descriptors:
                        self.on_socket(descriptor)
        self.has_disconnected = True
        if self._loop is not None:  # The node is serving, so let it stop in order before the exit is forced.
            if self._is_burst:
                catch_up(CATCH_UP_SECONDS)
            os.kill(os.getpid(), signal.SIGINT)
            time.sleep(DRAIN_SECONDS + EXIT_SECONDS)
        with self.uninterrupted:
            os._exit(0)


def _exit_descriptors(pid: int) -> list[int]:
    """Returns a descriptor that signals the process's exit. Only Linux has one, and a sandbox may refuse it."""
    try:
        return [os.pidfd_open(pid)]
    except AttributeError, OSError:
        return []


class UninterruptedMigrate(Migrate):
    """Reports each migration. Stops only between migrations, because MySQL cannot roll one back."""

    def __init__(self, parent: Parent) -> None:
        super().__init__()
        self._parent = parent
        self._applied = self._total = 0
        self._is_applying = False
        pre_migrate.connect(self._count)

    def _count(self, plan: Sized, **kwargs: object) -> None:
        self._total = self._applied + len(plan)  # The plan of a retry contains only what is left.

    def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
        if action == "apply_start":
            self._allow_exit()  # The lock may still be held if the previous try failed, and so reported no success.
            if self._parent.has_disconnected:
                raise SystemExit(0)
            self._parent.report_progress(f"migrating {self._applied + 1} {self._total} {migration}")
            self._parent.uninterrupted.acquire()
            self._is_applying = True
        elif action == "apply_success":
            self._allow_exit()
            self._applied += 1
            if self._applied == self._total:
                self._parent.report_progress(f"migrated {self._total}")

    # A migration could not lock its table, and will be tried again. The process may exit in the meantime.
    def before_pause(self) -> None:
        self._allow_exit()

    def _allow_exit(self) -> None:
        if self._is_applying:
            self._is_applying = False
            self._parent.uninterrupted.release()
