"""`manage.py orbit_outbox_relay`: send what the outbox holds, for projects whose workers are elsewhere."""

import time
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand

from orbit_sdk import in_memory
from orbit_sdk.client import OrbitClient
from orbit_sdk.contrib.django.connection import find_credentials
from orbit_sdk.contrib.django.management.commands.orbit import command_errors, in_background
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.queue_names import make_missing_queues
from orbit_sdk.stop_signals import LOOK_SECONDS, stop_signals


class Command(BaseCommand):
    help = "Send committed submissions of the outbox to Orbit. Survives being killed at any point."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--database", default="default", help="where the outbox is")
        parser.add_argument("--once", action="store_true", help="send what is due and leave")

    def handle(self, *args: Any, **options: Any) -> None:
        with command_errors(), in_memory.orbit or OrbitClient.from_credentials(find_credentials({})) as client:
            make_missing_queues(client)
            relay = Relay(client, using=options["database"])
            if options["once"]:
                while (done := relay.run_once()).seen > done.later:
                    self.stdout.write(f"sent={done.sent} refused={done.refused} later={done.later}")
            else:
                with in_background(relay.run), stop_signals() as signals:
                    while not signals:
                        time.sleep(LOOK_SECONDS)
