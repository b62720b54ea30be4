"""`manage.py orbit_node_gateway --bind :9090`: serves storage nodes over TCP in a separate process."""

import argparse
import asyncio
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError, CommandParser

from lifecycle_app.domain.ownership import Owner
from lifecycle_app.limits import NODE_CONNECTIONS_MAX
from lifecycle_app.maintenance import NODES
from lifecycle_app.node_part import LifecyclePart
from orbit_project.config.configuration import default_node_id
from orbit_project.config.setting_values import Address, parse_address
from orbit_project.serving.server_limits import connections_allowed
from tasks_app.contract.stop_signals import on_stop_signal
from tasks_app.databases.pool import pooling
from tasks_app.domain.upkeep.copies import CopyGuard
from tasks_app.management import arguments
from tasks_app.management.base import ServerCommand
from tasks_app.runtime import watchdog
from tasks_app.runtime.first_start import first_start


# A *storage node* is a machine that downloads and keeps files for `lifecycle_app`, whose docstring has its terms. This
# process runs only that app's component of a server (`LifecyclePart`), and is itself an Orbit node, with a `node_id`.
class Command(ServerCommand):
    help = "Serve storage nodes over TCP: reports, commands, recovery and notifications, without the HTTP API."
    requires_migrations_checks = True

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--bind",
            type=_address,
            default=settings.ORBIT.node_addr,
            metavar="HOST:PORT",
            help="address to listen on for storage nodes (default: ORBIT_NODE_ADDR)",
        )

    def check_migrations(self) -> None:
        with arguments.as_command_errors():
            super().check_migrations()

    def handle(self, *args: Any, bind: Address | None, **options: Any) -> None:
        if bind is None:
            raise CommandError("no address to listen on: pass --bind HOST:PORT or set ORBIT_NODE_ADDR", returncode=2)
        watchdog.start()  # Ends this process if its background work dies or hangs.
        first_start.watch()  # If the database is still empty, periodic work waits for `migrate`.
        CopyGuard().install()
        try:
            with pooling(settings.ORBIT.database_connections):
                asyncio.run(self._serve(bind))
        except OSError as error:
            raise CommandError(f"cannot listen on {bind}: {error.strerror or error}") from error

    async def _serve(self, bind: Address) -> None:
        stop = asyncio.Event()
        on_stop_signal(asyncio.get_running_loop(), stop.set)
        # A process that takes a node id makes the earlier process with that id count as dead. The default id comes from
        # the HTTP address, which an `orbit_serve` on this machine has too. So unless an id was configured (`given`),
        # this process derives one from its own address.
        node_id = settings.ORBIT.given.get("node_id") or default_node_id(bind)
        part = LifecyclePart(
            owner=Owner(node_id),
            roles=[NODES],
            node_address=(bind.host, bind.port),
            connections_max=connections_allowed(NODE_CONNECTIONS_MAX),
        )
        await part.start()
        try:
            assert part.address is not None
            self.stdout.write(f"storage nodes connect to {Address(*part.address)}")
            self.stdout.flush()
            await stop.wait()
        finally:
            await part.stop()


def _address(text: str) -> Address:
    try:
        return parse_address(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected host:port or :port; found {text!r}") from None
