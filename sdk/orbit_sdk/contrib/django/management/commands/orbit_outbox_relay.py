"""`manage.py orbit_outbox_relay`: relays the outbox without running a worker."""

import math
import threading
from argparse import ArgumentParser
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from django.db import InterfaceError, OperationalError

from orbit_sdk.client import in_memory
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.queue_names import make_missing_queues
from orbit_sdk.contract.limits import BATCH_ITEMS_MAX
from orbit_sdk.contract.stop_signals import stop_signals
from orbit_sdk.contrib.django.management.base import ServiceCommand
from orbit_sdk.contrib.django.management.commands.orbit import command_errors
from orbit_sdk.contrib.django.outbox.entries import database
from orbit_sdk.contrib.django.relay.relay import POLL_SECONDS, Relay, RoundResult
from orbit_sdk.contrib.django.server.connection import create_client
from orbit_sdk.contrib.django.server.guards import guard_for, require_known_schema
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.contrib.django.worker.database_watch import DatabaseWatch
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.guard import guard_connections, own_statements
from orbit_sdk.worker.running.background import in_background
from orbit_sdk.worker.supervision.health import Health, serving_health

PRUNE_DAYS_MAX = 365_000  # keeps the cutoff within the range of dates


class Command(ServiceCommand):
    help = "Send committed outbox entries to Orbit. Safe to kill at any point."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--backend", help="alias in TASKS whose entries are sent (default: the main OrbitBackend)")
        add("--database", help="alias in DATABASES that holds the outbox (default: chosen by the routers)")
        add("--batch", type=int, default=BATCH_ITEMS_MAX, help=f"entries per request, 1 to {BATCH_ITEMS_MAX}")
        add(
            "--interval",
            type=float,
            default=POLL_SECONDS,
            metavar="SECONDS",
            help="time between polls of an empty outbox",
        )
        add("--health-addr", metavar="[HOST:]PORT", help="answer /livez and /readyz on this address")
        add("--once", action="store_true", help="send the entries that are due, then exit")
        add("--retry-refused", action="store_true", help="requeue refused entries before sending")
        add(
            "--prune-after",
            type=float,
            metavar="DAYS",
            help="delete sent entries after this time (default: as the server says; with --once, never)",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        _check_options(options)
        guard_connections()
        retention = None if options["prune_after"] is None else timedelta(days=options["prune_after"])
        with (
            stop_signals() as signals,
            command_errors(),
            serving_health(options["health_addr"]) as health,
            _client(options["backend"]) as client,
        ):
            # In an outage, the relay starts anyway. It logs the error, and checks the schema before it sends.
            with suppress(OperationalError, InterfaceError), own_statements():
                require_known_schema(options["database"] or database())
            make_missing_queues(client)
            guard = guard_for(client.credentials, options["backend"], options["database"])
            relay = Relay(
                client,
                using=options["database"],
                batch=options["batch"],
                backend=options["backend"],
                before_round=guard.require_original,  # It refuses a copied database.
            )
            if options["retry_refused"]:
                self.stdout.write(f"{relay.retry_refused()} refused entries will be sent again")
            if options["once"]:
                with own_statements():
                    self._send_due(relay, retention, signals)
            else:
                # This job ends the command, for a restart, if its settings no longer lead to a usable database.
                watch = DatabaseWatch(options["database"])
                self._keep_sending(relay, watch, options["interval"], retention, health, signals)

    def _keep_sending(
        self,
        relay: Relay,
        watch: DatabaseWatch,
        interval: float,
        retention: timedelta | None,
        health: Health,
        signals: list[int],
    ) -> None:
        def report(outcome: RoundResult | Exception) -> None:
            health.record_round(outcome, interval=interval)
            self._report(outcome)

        job = partial(relay.run, interval=interval, kept=retention, report=report)
        failed = threading.Event()
        release_pooled_connections()
        with health.watching(worker=False, relay=True), in_background(job, watch.run, on_failure=failed.set):
            while not signals and not failed.is_set():
                failed.wait(POLL_SECONDS)

    def _send_due(self, relay: Relay, retention: timedelta | None, signals: list[int]) -> None:
        while not signals:
            outcome = relay.run_once()
            self._report(outcome)
            has_made_progress = outcome.seen != outcome.later
            if not has_made_progress and not outcome.has_more_to_erase:
                break
        while retention is not None and not signals:
            deleted_count = relay.prune_sent(relay.now() - retention)
            if not deleted_count:
                break

    def _report(self, outcome: RoundResult | Exception) -> None:
        if isinstance(outcome, ConfigError):
            self.stderr.write(f"orbit: {outcome}")
        elif not isinstance(outcome, RoundResult):
            self.stderr.write(f"orbit: the server rejected the relay's request: {outcome}")
        elif outcome.seen:
            self.stdout.write(f"sent={outcome.sent} refused={outcome.refused} later={outcome.later}")
            self.stdout.flush()


def _check_options(options: dict[str, Any]) -> None:
    if not 1 <= options["batch"] <= BATCH_ITEMS_MAX:
        raise CommandError(f"--batch must be 1 to {BATCH_ITEMS_MAX} entries", returncode=2)
    if not 0 <= options["interval"] < math.inf:
        raise CommandError("--interval must be 0 or more seconds", returncode=2)
    if options["prune_after"] is not None and not 0 <= options["prune_after"] <= PRUNE_DAYS_MAX:
        raise CommandError(f"--prune-after must be 0 to {PRUNE_DAYS_MAX} days", returncode=2)
    if options["database"] is not None and options["database"] not in settings.DATABASES:
        raise CommandError(f"--database: DATABASES has no alias {options['database']!r}", returncode=2)


def _client(alias: str | None) -> AbstractContextManager[OrbitClient]:
    options: dict[str, Any]
    options_by_alias = {name: backend.options for name, backend in orbit_backends().items()}
    if alias is None:
        options = next(iter(options_by_alias.values()), {})
    elif alias in options_by_alias:
        options = options_by_alias[alias]
    else:
        raise ConfigError(f"--backend: TASKS has no OrbitBackend with the alias {alias!r}")
    shared = options.get("CLIENT") or in_memory.orbit  # Neither belongs to this command, so it is not closed.
    return nullcontext(shared) if shared else create_client(options)
