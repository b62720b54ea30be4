"""`manage.py runserver`: a complete node for development, with Django's arguments and reloader.

The server's modules are imported late, so that the reloader outlives an error in one of them.

Django's own loop runs the server in a daemon thread and kills it. A node needs the main thread for its signals, and
must shut down gracefully: otherwise its reserved tasks wait, and the admin site reports it as silent. So a parent
process runs the node as a child, which stops itself after a change, and the parent then starts another child.
"""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Any

from django.conf import settings
from django.contrib.staticfiles.management.commands import runserver
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.db import OperationalError, connection
from django.utils import autoreload

from orbit_project.config.configuration import default_node_id
from orbit_project.config.setting_values import Address
from tasks_app.contract.stop_signals import request_stop, stop_signals

DRAIN_SECONDS = 2.0  # Short, for quick reloads. Workers keep their running tasks and resume their sessions.
PORT_MAX = 65_535

# The exit status with which the child asks to be restarted. It must equal Django's, because while an app cannot be
# imported, Django's own `runserver` runs in place of the parent or the child.
RELOAD_STATUS = 3


class Command(runserver.Command):
    help = "Run one node for development, and restart it when the code changes. In production, use orbit_serve."
    addr: str
    port: str
    use_ipv6: bool

    def run(self, **options: Any) -> None:
        if int(self.port) > PORT_MAX:
            raise CommandError(f"port: expected 0 to {PORT_MAX}")
        if options["use_reloader"]:
            run_with_reloader(partial(self._load, options), partial(self._serve, options))
        else:
            self._load(options)
            self._serve(options, on_ready=lambda: None)

    def _load(self, options: dict[str, Any]) -> None:
        """Imports and checks the code before serving, so that the reloader can catch an error and wait for a fix."""
        import_module("orbit_project.management.commands.orbit_serve")
        if not options["skip_checks"]:
            self.check(display_num_errors=True)
        self.check_migrations()
        self.get_handler(**options)  # imports the middleware

    def _serve(self, options: dict[str, Any], on_ready: Callable[[], None]) -> None:
        from orbit_project.management.commands.orbit_serve import HTTP_ROLES, bind, run_node
        from orbit_project.serving.roles import ROLES

        listener = bind(Address(self.addr, int(self.port)), socket.AF_INET6 if self.use_ipv6 else socket.AF_INET)
        address = Address(*listener.getsockname()[:2])
        self._configure(address, use_threading=options["use_threading"])
        if obstacle := _obstacle_to_work():
            self.stderr.write(f"warning: serving only the API and the admin site, so no tasks run here: {obstacle}")

        def announce() -> None:
            on_ready()
            self.stdout.write(f"Starting development server at http://{address}/")
            self.stdout.write(f"For workers and clients, set ORBIT_URL=http://{address}")
            self.stdout.write("Quit the server with CONTROL-C. In production, use orbit_serve.")
            self.stdout.flush()

        run_node(listener, HTTP_ROLES if obstacle else ROLES, DRAIN_SECONDS, announce)
        if message := options.get("shutdown_message"):
            self.stdout.write(message)

    def _configure(self, address: Address, *, use_threading: bool) -> None:
        """Ignores ORBIT_NODE_ID and ORBIT_NODE_ADDR, so as not to take the name and port of an `orbit_serve` with the
        same environment.
        """
        if settings.ORBIT.node_addr is not None:
            self.stderr.write("warning: runserver ignores ORBIT_NODE_ADDR; use orbit_serve or orbit_node_gateway")
        if settings.DEBUG and not address.is_loopback:
            self.stderr.write(f"warning: ORBIT_DEBUG is 1, and other machines can reach {address}")
        settings.ORBIT = replace(
            settings.ORBIT,
            http_addr=address,
            node_id=default_node_id(address),
            node_addr=None,
            api_pool=settings.ORBIT.api_pool if use_threading else 1,
        )


def _obstacle_to_work() -> str | None:
    """Why this database's tasks and periodic jobs must not run. A developer can still browse and edit its data."""
    from tasks_app.databases.upkeep import require_supported_database
    from tasks_app.domain.upkeep.copies import CopyGuard
    from tasks_app.models.nodes import DatabaseIdentity
    from tasks_app.runtime.readiness import DatabaseHeld

    try:
        require_supported_database(connection)
        if CopyGuard().is_copy():
            command = f"orbit_confirm_copy {DatabaseIdentity.objects.get().database_id}"
            return f"the database is a copy. To run its tasks, schedules and webhooks, run `{command}` and restart"
    except ImproperlyConfigured as error:
        return str(error)
    except DatabaseHeld, OperationalError:
        # The database is unreachable or not migrated yet. `/readyz` reports that, and `run_node` installs a guard that
        # checks for a copy later.
        return None
    finally:
        connection.close()
    return None


def run_with_reloader(load: Callable[[], None], serve: Callable[[Callable[[], None]], None]) -> None:
    """Runs `load` and then `serve` in a child process.

    `serve` is given a function that starts the file watcher. It must call that after installing its SIGTERM handler.
    """
    if os.environ.get(autoreload.DJANGO_AUTORELOAD_ENV) != "true":
        sys.exit(_run_children())
    try:
        autoreload.check_errors(load)()
    except OperationalError:
        raise  # No change to the code would bring the database back.
    except Exception:
        autoreload.run_with_reloader(autoreload.raise_last_exception)
        return
    changed = threading.Event()
    watcher = threading.Thread(target=_stop_on_change, args=[changed], name="orbit-reloader", daemon=True)
    serve(watcher.start)
    if changed.is_set():
        sys.exit(RELOAD_STATUS)


def _run_children() -> int:
    environ = {**os.environ, autoreload.DJANGO_AUTORELOAD_ENV: "true"}
    while True:
        child = subprocess.Popen(autoreload.get_child_arguments(), env=environ, close_fds=False)  # noqa: S603
        with stop_signals(child.terminate) as received:
            status = child.wait()
        if received:
            return 0
        if status != RELOAD_STATUS:
            return status


def _stop_on_change(changed: threading.Event) -> None:
    try:
        autoreload.get_reloader().run(threading.main_thread())
    except SystemExit:  # This is how the watcher reports a change.
        changed.set()
        request_stop()
