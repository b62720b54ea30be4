"""`manage.py runserver`: a complete node for development, with Django's arguments and reloader.

The server's modules are imported late, so that the reloader outlives an error in one of them.
"""

import socket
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

from orbit_project.config.configuration import default_node_id
from orbit_project.config.setting_values import Address
from orbit_project.management.reloading import run_with_reloader

DRAIN_SECONDS = 2.0  # Short, for quick reloads. Workers keep their running tasks and resume their sessions.
PORT_MAX = 65_535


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
