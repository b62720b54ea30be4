"""`manage.py orbit_serve`: one node, in one process or in several behind one port.

With several processes, this one only supervises: it runs the same command again for each, with `--handover`, the socket
over which that process receives its connections.
"""

import asyncio
import os
import socket
from argparse import SUPPRESS, ArgumentParser
from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import OperationalError, connection

from orbit_project.config.configuration import NODE_ID_LENGTH_MAX, PROCESS_LENGTH, PROCESSES_MAX, ConfigurationError
from orbit_project.config.logs import start_tracing_if_enabled
from orbit_project.config.setting_values import Address, parse_address
from orbit_project.serving.processes.supervisor import Receiver, Supervisor
from orbit_project.serving.roles import ROLES, compose, parse_roles
from tasks_app.databases.backend import backend_of
from tasks_app.databases.pool import pooling
from tasks_app.databases.upkeep import require_supported_database
from tasks_app.domain.upkeep.copies import CopyGuard
from tasks_app.runtime import readiness
from tasks_app.runtime.first_start import first_start
from tasks_app.runtime.newer_schema import schema_guard

EXIT_GRACE_SECONDS = 10.0  # extra time for a process to exit after its drain timeout
# These roles run no tasks or periodic work, so they may use a database that is a copy.
HTTP_ROLES = ("api", "admin")


class Command(BaseCommand):
    help = "Run one node: the HTTP API, the worker and storage node sockets, maintenance and the admin site."
    requires_system_checks: list[str] = []  # skipped so that a node starts within a second; `make check` runs them

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--bind",
            metavar="HOST:PORT",
            help="address to listen on; overrides ORBIT_HTTP_ADDR; port 0 picks a free port",
        )
        parser.add_argument(
            "--roles", default=",".join(ROLES), help=f"comma-separated roles to run (default: {','.join(ROLES)})"
        )
        parser.add_argument(
            "--drain-timeout",
            type=float,
            default=30.0,
            metavar="SECONDS",
            help="maximum time to drain on shutdown (default: 30)",
        )
        parser.add_argument(
            "--processes",
            type=int,
            default=1,
            metavar="N",
            help="number of processes that share the port; 0 starts one per core (default: 1)",
        )
        parser.add_argument("--handover", type=int, help=SUPPRESS)

    def handle(self, *args: Any, drain_timeout: float, processes: int, handover: int | None, **options: Any) -> None:
        if not 0 <= drain_timeout <= 3600:
            raise CommandError("--drain-timeout: expected 0 to 3600 seconds")
        if not 0 <= processes <= PROCESSES_MAX:
            raise CommandError(f"--processes: expected 0 to {PROCESSES_MAX}")
        try:
            roles = parse_roles(options["roles"])
            address = settings.ORBIT.http_addr if options["bind"] is None else parse_address(options["bind"])
        except ValueError as error:
            raise CommandError(str(error)) from None
        if handover is not None:  # A supervisor has started this process, and has bound the port itself.
            self._apply_address(address)
            run_node(Receiver(socket.socket(fileno=handover)), roles, drain_timeout, self._print_ready)
            return
        processes = processes or self._one_process_per_core()
        listener = bind(address)
        self._apply_address(Address(*listener.getsockname()[:2]))
        self._check_database()
        if processes == 1:
            run_node(listener, roles, drain_timeout, self._print_ready)
        else:
            self._supervise(listener, roles, drain_timeout, processes)

    def _one_process_per_core(self) -> int:
        cores = os.process_cpu_count()
        if cores is None:
            raise CommandError("--processes 0: cannot detect the number of cores; specify the number of processes")
        if cores > PROCESSES_MAX:
            self.stderr.write(f"--processes 0: found {cores} cores; starting the maximum of {PROCESSES_MAX} processes")
        return min(cores, PROCESSES_MAX)

    def _supervise(self, listener: socket.socket, roles: tuple[str, ...], drain_timeout: float, processes: int) -> None:
        length_max = NODE_ID_LENGTH_MAX - PROCESS_LENGTH
        if len(settings.ORBIT.node_id) > length_max:
            raise CommandError(f"ORBIT_NODE_ID: at most {length_max} characters with --processes")
        address = settings.ORBIT.http_addr
        arguments = [f"--bind={address}", f"--roles={','.join(roles)}", f"--drain-timeout={drain_timeout}"]
        supervisor = Supervisor(listener, arguments=arguments, stop_seconds=drain_timeout + EXIT_GRACE_SECONDS)
        if not asyncio.run(supervisor.run(processes)):
            raise CommandError("a node process failed to start; see its error above")

    def _apply_address(self, address: Address) -> None:
        if address == settings.ORBIT.http_addr:
            return
        try:
            settings.ORBIT = settings.ORBIT.bound_to(address)
        except ConfigurationError as error:
            raise CommandError(f"the settings are not valid for {address}:\n{error}", returncode=2) from None
        settings.ALLOWED_HOSTS = list(settings.ORBIT.allowed_hosts)

    def _check_database(self) -> None:
        """Rejects unsafe settings or a newer schema. In an outage, the node starts and `/readyz` reports that."""
        try:
            require_supported_database(connection)
            schema_guard.require_compatible()
            for warning in backend_of(connection).upkeep.warnings():
                self.stderr.write(f"warning: {warning}")
            for problem in filter(None, readiness.findings().values()):
                self.stderr.write(f"not ready yet: {problem}")
        except (ImproperlyConfigured, readiness.DatabaseHeld) as error:
            raise CommandError(str(error)) from None
        except OperationalError as error:
            self.stderr.write(f"the database is not responding yet: {error}")
        finally:
            connection.close()

    def _print_ready(self) -> None:
        self.stdout.write(f"orbit node {settings.ORBIT.node_id} ready on http://{settings.ORBIT.http_addr}")
        self.stdout.flush()


def run_node(
    source: socket.socket | Receiver, roles: tuple[str, ...], drain_seconds: float, on_ready: Callable[[], None]
) -> None:
    start_tracing_if_enabled()
    first_start.watch()
    schema_guard.install()
    if not set(HTTP_ROLES).issuperset(roles):
        CopyGuard().install()
    node = compose(roles, is_multiprocess=isinstance(source, Receiver))
    with pooling(settings.ORBIT.database_connections):
        node.run(source, drain_seconds=drain_seconds, on_ready=on_ready)


def bind(address: Address, family: socket.AddressFamily = socket.AF_UNSPEC) -> socket.socket:
    try:
        address_infos = socket.getaddrinfo(
            address.host, address.port, family, socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        family, kind, protocol, _, resolved = address_infos[0]
        listener = socket.socket(family, kind, protocol)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(resolved)
    except OSError as error:
        raise CommandError(f"cannot listen on {address}: {error.strerror or error}") from None
    return listener
