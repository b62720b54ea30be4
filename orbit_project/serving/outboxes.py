"""Sends the outboxes of Django projects from inside a node, so that a project needs no process for it.

Each database in `ORBIT_OUTBOXES` gets a loop that runs the relay of `tasks_app.contract.outbox`. In each *round*, the
relay sends a batch of *rows* (entries and commands), and erases the sensitive arguments of ended tasks.
"""

import logging
import os
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from django.conf import settings
from django.db import DatabaseError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import ConnectionHandler

from orbit_project.config.database_urls import DatabaseUrl
from orbit_project.config.databases import database_settings
from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.local_orbit import LocalOrbit
from tasks_app.contract.barriers import OutboxBarriers
from tasks_app.contract.outbox.exports import ExportedEntry, entries_to_export
from tasks_app.contract.outbox.pruning import Pruner
from tasks_app.contract.outbox.relay import BATCH_ENTRIES_MAX, Rounds
from tasks_app.contract.outbox.rows import Answer, Row, Sender, Status
from tasks_app.contract.outbox.table import OutboxTable
from tasks_app.contract.outbox.wakeups import BATCHING_SECONDS, Listener, socket_address
from tasks_app.domain.audit import SYSTEM, Actor
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.errors import NotFound
from tasks_app.models import Namespace
from tasks_app.observability import telemetry
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop
from tasks_app.runtime.readiness import DatabaseHeld

_log = logging.getLogger("orbit_project.serving.outbox_commands")  # Operators may filter logs by this name.
POLL_SECONDS: Final = 0.2
# the column `destination` for the project's main `TASKS` alias, the only one that is sent
_MAIN_DESTINATION: Final = ""
_METRIC_LABELS: Final[dict[str, str]] = {Status.DONE: "sent", Status.LATER: "later", Status.UNANSWERED: "later"}


def loops(load: Load = UNLOADED) -> list[Loop]:
    """Return one loop per outbox, so that a project whose database is down does not delay the others."""
    return [loop_for(config, load) for config in settings.ORBIT.outboxes]


def loop_for(config: OutboxConfig, load: Load = UNLOADED) -> Loop:
    # A Django process on this machine sends a datagram after it commits an entry, which starts a round at once.
    wake = WakeUp(address_of(config.database, base=_base_of(config)))
    name = f"outbox {config.namespace}"
    outbox = Outbox(config)

    def run_round() -> bool:
        may_have_more = outbox.send(was_woken=wake.was_woken)
        wake.follows_single = outbox.last_seen == 1
        return may_have_more

    return Loop(name, POLL_SECONDS, run_round, wake=wake, load=load)


def _base_of(config: OutboxConfig) -> Path:
    """Return the directory at which a relative SQLite path starts.

    A database that exists under BASE_DIR stays in use, so that none of its entries is left behind.
    """
    base: Path = settings.BASE_DIR if (settings.BASE_DIR / config.database.name).is_file() else settings.DATA_DIR
    return base


class Outbox:
    def __init__(self, config: OutboxConfig) -> None:
        database = database_settings(config.database, base=_base_of(config))
        if config.database.engine != "sqlite":
            # Every statement commits by itself, so the isolation level changes no result. Unlike READ COMMITTED, this
            # one also works on a server with binlog_format=STATEMENT.
            database["OPTIONS"]["isolation_level"] = "repeatable read"
        self._databases = ConnectionHandler({"default": {**database, "BELONGS_TO_PROJECT": True}})
        self._barriers = OutboxBarriers(lambda: self.connection, DatabaseError)
        self._table = OutboxTable(lambda: self.connection, _MAIN_DESTINATION)
        orbit = _ThisServer(config.namespace)
        self._rounds = Rounds(self._table, orbit)
        self._pruner = Pruner(self._table, orbit.release)
        self.last_seen = 0  # the rows of the latest round

    @property
    def connection(self) -> BaseDatabaseWrapper:
        return self._databases["default"]

    def send(self, *, was_woken: bool = False) -> bool:
        """Run a round and delete expired rows. Return True to run another at once.

        `was_woken` means that a datagram from the project started this round. Its next commit will send one too, so a
        round that has sent everything need not look again.
        """
        # Django does not manage this connection, because it is not in DATABASES.
        self.connection.close_if_unusable_or_obsolete()
        if refusal := self._barriers.refusal():
            raise DatabaseHeld(refusal)
        result = self._rounds.run()
        self.last_seen = result.seen
        has_more_to_prune = self._pruner.step_if_due()
        can_wait_for_wakeup = was_woken and not result.may_have_more and result.seen < BATCH_ENTRIES_MAX
        return has_more_to_prune or result.has_more_to_erase or (result.seen > 0 and not can_wait_for_wakeup)

    def export(self) -> Iterator[ExportedEntry]:
        """Yield the sent and pending entries, for `orbit_recover`."""
        try:
            yield from entries_to_export(self._table)
        finally:
            self._databases.close_all()


class _ThisServer(LocalOrbit):
    """Acts as an operator of `application/namespace`."""

    def __init__(self, namespace: str) -> None:
        super().__init__()
        self._namespace = namespace

    def _actor(self, principal: Principal) -> Actor:
        return SYSTEM

    def _request(self, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
        answers = super()._request(sender, rows)
        for row, answer in zip(rows, answers, strict=True):
            if row.members["kind"] == "CALL" and answer.status in _METRIC_LABELS:
                telemetry.outbox_entry(_METRIC_LABELS[answer.status])
        return answers

    def _is_outage(self, attempts: int) -> bool:
        """Return False, so that an unanswered row is always retried after a delay.

        In an outage, a row would instead stay due for another relay. Here the cause is a failure of Orbit's database,
        so no other relay could succeed either.
        """
        return False

    def log(self, level: int, text: str) -> None:
        _log.log(level, "%s", text)

    def report_refusal(self, entry_id: int, key: str, answer: Answer) -> None:
        telemetry.outbox_entry("refused", entry=f"{self._namespace} {entry_id}", code=answer.code)

    def report_delay(self, answer: Answer) -> None:
        telemetry.outbox_entries_postponed(self._namespace, answer.code, answer.message)

    def _read_principal(self) -> Principal:
        application, _, namespace = self._namespace.partition("/")
        namespace_row = Namespace.objects.filter(application__name=application, name=namespace).first()
        if namespace_row is None:
            raise NotFound(f"ORBIT_OUTBOXES: there is no namespace {self._namespace}")
        return operator_of(namespace_row.namespace_id)


def address_of(database: DatabaseUrl, *, base: os.PathLike[str]) -> bytes:
    """Return the name of the socket on which the project announces its commits."""
    name = os.path.join(base, database.name) if database.engine == "sqlite" else database.name
    port = str(database.port or "")
    return socket_address(engine=database.engine, name=name, host=database.host, port=port, destination="")


class WakeUp(threading.Event):
    """The event for which the outbox's `Loop` waits between rounds. A datagram also ends `wait()`.

    The event itself is set only to stop the loop. When `wait()` finds it set, it therefore closes the socket.
    """

    def __init__(self, address: bytes) -> None:
        super().__init__()
        self._listener = Listener(address)
        self._woken_at = 0.0
        self.was_woken = False  # whether a datagram ended the last wait
        self.follows_single = False  # whether the last round had exactly one row

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for a datagram, the event or the timeout. Return False after a timeout.

        Wake-ups are at least `BATCHING_SECONDS` apart, so that a stream of entries forms batches. After a round with a
        single row, a batch is unlikely, so there is no pause.
        """
        self.was_woken = False
        if not self._listener.listen():  # The socket's name is not available, as when another relay has it.
            return super().wait(timeout)
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        if not self.follows_single:
            super().wait(self._woken_at + BATCHING_SECONDS - time.monotonic())
        if self._listener.wait(deadline - time.monotonic(), self):
            self._listener.clear()  # Discards further datagrams, because one round serves them all.
            self._woken_at = time.monotonic()
            self.was_woken = True
            return True
        if self.is_set():
            self._listener.close()
        return self.is_set()
