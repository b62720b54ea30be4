"""`manage.py orbit_maintain`: runs only the maintenance role, without listening on a port."""

import asyncio
from typing import Any

from django.conf import settings

from lifecycle_app.domain.ownership import new_process_owner
from lifecycle_app.maintenance import MAINTENANCE, LifecycleMaintenance
from lifecycle_app.startup import StartOrder
from orbit_project.serving import outboxes as outbox_relay
from orbit_project.serving.maintenance import COUNTING_STOP_SECONDS, counting, loops, naming
from tasks_app.contract.stop_signals import on_stop_signal
from tasks_app.databases.pool import pooling
from tasks_app.domain.upkeep.copies import CopyGuard
from tasks_app.management.base import ServerCommand
from tasks_app.runtime import watchdog
from tasks_app.runtime.first_start import first_start
from tasks_app.runtime.periodic import stop_all

STOP_SECONDS = 10.0


class Command(ServerCommand):
    help = "Run the maintenance loops until SIGTERM or SIGINT. You can run any number of these alongside nodes."
    requires_system_checks: list[str] = []

    def handle(self, *args: Any, **options: Any) -> None:
        watchdog.start()  # It ends the process if a loop dies or hangs.
        first_start.watch()  # On an empty database, the loops wait for `migrate`.
        CopyGuard().install()
        with pooling(settings.ORBIT.database_connections), asyncio.Runner() as runner:
            stop = asyncio.Event()
            on_stop_signal(runner.get_loop(), stop.set)
            maintenance = [*loops(), *outbox_relay.loops()]
            # These loops keep statistics. They store what is left when they stop, so they are stopped last.
            counts = [counting(), naming()]
            for loop in (*maintenance, *counts):
                loop.start()
            order = StartOrder()
            order.bound()  # This marks the setup as complete, which the recovery requires.
            # The owner's name includes the process ID, or a server with the same node id would be mistaken for an
            # earlier run of this process.
            lifecycle = LifecycleMaintenance(new_process_owner(), order, roles=[MAINTENANCE])
            lifecycle.recover_first()
            lifecycle.start()
            self.stdout.write("orbit maintenance is running")
            self.stdout.flush()
            runner.run(stop.wait())
            stop_all(maintenance, wait_seconds=STOP_SECONDS)
            lifecycle.stop()
            stop_all(counts, wait_seconds=COUNTING_STOP_SECONDS)
