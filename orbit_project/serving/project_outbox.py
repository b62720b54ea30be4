"""Sends the outbox of the project whose embedded server this is (`contract/outbox/delegation.py`).

The outbox is on the same database server as Orbit's tables, so the transaction that accepts an entry also marks it as
sent. The rounds read it on a connection of their own, so an unreadable outbox delays no cycle. After any error, the
term ends, and the project's own relay takes over.
"""

import logging
import math
import secrets
import socket
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from django.db import DatabaseError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import ConnectionHandler
from msgspec import json

from orbit_project.serving.local_orbit import LocalOrbit
from tasks_app.contract.barriers import OutboxBarriers
from tasks_app.contract.fingerprints import CHECK_SECONDS
from tasks_app.contract.outbox import delegation, statements
from tasks_app.contract.outbox.cadence import Cadence
from tasks_app.contract.outbox.delegation import SILENT_SECONDS_MAX, LeaseState, Question, Source
from tasks_app.contract.outbox.listening import Announcements
from tasks_app.contract.outbox.relay import BATCH_ENTRIES_MAX, RoundResult, Rounds
from tasks_app.contract.outbox.rows import Answer, Row, Sender, Status
from tasks_app.contract.outbox.statements import Changes
from tasks_app.contract.outbox.table import UNCANCELED, OutboxTable
from tasks_app.databases import dialect
from tasks_app.databases.backend import backend_of
from tasks_app.databases.pool import POOL_SETTING, borrow_for
from tasks_app.databases.transactions import DATABASE
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.submission.intake import OnAccept
from tasks_app.domain.tenants.credentials import Principal, authenticate
from tasks_app.models import ActorKind
from tasks_app.observability.database_messages import safe_message
from tasks_app.runtime.readiness import DatabaseHeld

logger = logging.getLogger(__name__)
STANDBY_CHECK_SECONDS = 10.0  # how often a standby checks that it could take over
SIZE_SECONDS = 1.0  # how often the size of a busy outbox is read


class TermEnded(Exception):
    """The project has closed the socket, or does not answer."""


def serve_term(descriptor: int, *, token: str, is_saturated: Callable[[str], bool]) -> None:
    """Sends the outbox in a new thread. `is_saturated` takes the ID of the project's namespace."""
    project = Project(socket.socket(fileno=descriptor))
    threading.Thread(target=project.read_answers, name="orbit-outbox-link", daemon=True).start()
    threading.Thread(target=_serve, args=(project, token, is_saturated), name="orbit-outbox", daemon=True).start()


def _serve(project: Project, token: str, is_saturated: Callable[[str], bool]) -> None:
    with closing(project):
        try:
            source = project.receive(Source)
            with closing(_connection_to(source)) as connection:
                _send(project, SharedTable(connection, source), token, is_saturated)
        except TermEnded:
            logger.debug("the project has taken its outbox back")
        except Exception as error:  # The project logs it.
            logger.debug("the outbox cannot be sent", exc_info=True)
            project.send(delegation.Failure(f"{type(error).__name__}: {safe_message(error)}"))


def _send(project: Project, table: SharedTable, token: str, is_saturated: Callable[[str], bool]) -> None:
    principal = authenticate(token)
    borrow_for(principal.application_id)
    rounds = Rounds(table, _OrbitOfProject(project, table, token))
    barriers = OutboxBarriers(lambda: table.connection, DatabaseError)
    wake_ups = Announcements(table.connection, table.source.address, table.source.channel)
    is_full = partial(is_saturated, principal.namespace_id)
    lease = _LeaseOfProject(project)
    cadence = Cadence(table, wake_ups, lease, project.has_left, batch=BATCH_ENTRIES_MAX, is_saturated=is_full)
    with closing(cadence):
        while not project.has_left.is_set():
            if not cadence.wait_for_turn():
                project.require_original(STANDBY_CHECK_SECONDS)
                continue
            must_read = cadence.begin_round()
            if must_read and (refusal := barriers.refusal()):
                raise DatabaseHeld(refusal)
            project.require_original(CHECK_SECONDS)
            result = rounds.run() if must_read else RoundResult()
            cadence.end_round(result)
            cadence.pause(result)


def _connection_to(source: Source) -> BaseDatabaseWrapper:
    own = {name: value for name, value in connections.settings[DATABASE].items() if name != POOL_SETTING}
    if source.search_path is not None:
        changes = {"SEARCH_PATH": source.search_path}
    else:
        changes = {"NAME": source.database, "TIME_ZONE": source.time_zone or "UTC"}
    return ConnectionHandler({DATABASE: own | changes})[DATABASE]


class Project:
    """Asks the project's process."""

    def __init__(self, link: socket.socket) -> None:
        self.has_left = threading.Event()
        self._link = link
        self._answers: SimpleQueue[bytes | None] = SimpleQueue()
        self._checked_at = -math.inf

    def read_answers(self) -> None:
        with suppress(ConnectionError), self._link, self._link.makefile("rb") as lines:  # It has left in any case.
            for line in lines:
                self._answers.put(line)
        self.has_left.set()
        self._answers.put(None)

    def receive[T](self, answer_type: type[T]) -> T:
        try:
            line = self._answers.get(timeout=SILENT_SECONDS_MAX)
        except Empty:
            line = None
        if line is None:
            raise TermEnded
        return json.decode(line, type=answer_type)

    def send(self, question: Question) -> None:
        with suppress(OSError):  # The project has left, which `receive` shows.
            self._link.sendall(delegation.line_of(question))

    def ask(self, question: Question, answer_type: Any = None) -> Any:
        self.send(question)
        return self.receive(answer_type)

    def require_original(self, every_seconds: float) -> None:
        """Raises TermEnded if the project's database has been replaced by a copy."""
        if time.monotonic() >= self._checked_at + every_seconds:
            self.ask(delegation.Check())
            self._checked_at = time.monotonic()

    def close(self) -> None:
        with suppress(OSError):  # `read_answers` has closed it.
            self._link.shutdown(socket.SHUT_RDWR)


class _LeaseOfProject:
    """A proxy for the relay's lease, which the project's process holds."""

    def __init__(self, project: Project) -> None:
        self._project = project
        self._lease = LeaseState()
        self._refresh_at = -math.inf
        self._has_sent = False

    @property
    def is_held(self) -> bool:
        return self._lease.is_held

    @property
    def is_standby(self) -> bool:
        return self._lease.is_standby

    @property
    def is_shared(self) -> bool:
        return self._lease.is_shared

    @property
    def is_on_this_machine(self) -> bool:
        return self._lease.is_on_this_machine

    @property
    def seconds_until_due(self) -> float:
        return max(0.0, self._refresh_at - time.monotonic())

    def refresh(self, *, at_once: bool = False) -> None:
        if at_once or not self.seconds_until_due:
            self._lease = self._project.ask(delegation.Refresh(at_once, self._has_sent), LeaseState)
            self._refresh_at, self._has_sent = time.monotonic() + self._lease.seconds_until_due, False

    def record_success(self) -> None:
        self._has_sent = True

    def record_failure(self, error: Exception | None = None) -> None:
        """A failure ends the term. The project's own relay then finds out whether it must give the lease up."""

    def close(self) -> None:
        """The project keeps the lease for its own relay."""


class SharedTable(OutboxTable):
    """An outbox that Orbit's transactions can write to.

    PostgreSQL keeps the plan of a prepared statement until the table is analyzed, and a plan for a nearly empty table
    may read all of it. So the statements are prepared again whenever the table has doubled.
    """

    def __init__(self, connection: BaseDatabaseWrapper, source: Source) -> None:
        super().__init__(lambda: connection, source.destination)
        self.source = source
        self._marked: set[int] = set()  # the entries that a committed transaction has marked as sent
        self._size_bits = 0  # the logarithm of the table's size
        self._size_expires_at = -math.inf
        self._has_backlog = False

    def as_frequent(self, statement: str) -> str:
        return dialect.Preparable(f"{statement} /* size {self._size_bits} */")

    def _read_size(self) -> None:
        if sql := backend_of(self.connection).dialect.table_bytes_sql:
            ((size,),) = self.execute(sql, self.source.table)
            self._size_bits = size.bit_length()
        self._size_expires_at = time.monotonic() + SIZE_SECONDS

    def marker(self, rows: Sequence[Row]) -> OnAccept:
        had_backlog, self._has_backlog = self._has_backlog, len(rows) >= BATCH_ENTRIES_MAX
        if self._has_backlog and not had_backlog:  # Any number of entries may have arrived at once.
            self._read_size()
        entry_ids = {str(row.members["key"]): row.entry_id for row in rows if row.entry_id is not None}
        return partial(self._mark_as_sent, entry_ids, self.timestamp())

    def _mark_as_sent(
        self, entry_ids: Mapping[str, int], now: object, ledger: Ledger, task_ids: Mapping[str, str]
    ) -> None:
        """Waits for no lock. An entry that is locked, canceled or has had an error is left to `record_outcomes`."""
        sent = {entry_ids[key]: task_id for key, task_id in task_ids.items()}
        table = self.source.table.replace("%", "%%")
        task_id, task_id_params = dialect.value_by_id("id", list(sent), list(sent.values()))
        update = statements.update_unlocked(
            self.connection,
            f"state = 'SENT', task_id = {task_id}, updated_at = %s",
            ids=dialect.placeholders(sent),
            count=len(sent),
            guard=f"{UNCANCELED} AND error_code = '' AND error_message = ''",
            table=table,
        )
        params = statements.in_order_of_update(self.connection, [*task_id_params, now], list(sent))

        def note_count(count: int) -> None:
            if count == len(sent):
                ledger.tx.after_commit(lambda: self._marked.update(sent))

        ledger.also(ledger.tx.dialect.lock_for_writes_or_fail(table), ())
        ledger.also(self.as_frequent(update), params, on_count=note_count)

    def record_outcomes(self, changes: Mapping[int, Changes], *, tombstones: Collection[int]) -> None:
        marked, self._marked = self._marked, set()
        remaining = {entry_id: change for entry_id, change in changes.items() if entry_id not in marked}
        if remaining:
            super().record_outcomes(remaining, tombstones=tombstones)
        if time.monotonic() >= self._size_expires_at:  # Here it does not delay a lone task.
            self._read_size()


class _OrbitOfProject(LocalOrbit):
    """Acts with the project's credential, and logs in the project's process."""

    def __init__(self, project: Project, table: SharedTable, token: str) -> None:
        super().__init__()
        self._project = project
        self._table = table
        self._token = token

    def _read_principal(self) -> Principal:
        return authenticate(self._token)

    def _actor(self, principal: Principal) -> Actor:
        return Actor(ActorKind.CREDENTIAL, principal.credential_id, request_id=secrets.token_hex(16))

    def _on_accept(self, rows: Sequence[Row]) -> OnAccept:
        return self._table.marker(rows)

    def with_aliases(self, request: str) -> str | None:
        answer: str | None = self._project.ask(delegation.AddAliases(request), str | None)
        return answer

    def _request(self, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
        answers = super()._request(sender, rows)
        for answer in answers:
            if answer.status == Status.UNANSWERED:  # The rows stay due, for a relay that may reach another server.
                raise DatabaseHeld(answer.message)
        return answers

    def _is_outage(self, attempts: int) -> bool:
        return True

    def log(self, level: int, text: str) -> None:
        self._project.ask(delegation.Log(level, text))
