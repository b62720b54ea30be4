"""Sends the outboxes of Django projects from inside a node, so that a project needs no process for it.

`ORBIT_OUTBOXES` says where they are. The table is that of `orbit_sdk.contrib.django`, and the rules are those of its
own relay: an entry leaves PENDING only by an answer that is certain, and its key makes it one task however often it is
sent.
"""

import json
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from django.conf import settings
from django.db.utils import ConnectionHandler

from orbit_project.databases import database_settings
from orbit_project.setting_values import OutboxPlace
from tasks_app import telemetry
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tasks.submission import Outcome, Submission, accept_some
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import Principal, operator_of
from tasks_app.domain.tenants.queues import QueueSettings
from tasks_app.errors import (
    AlreadyExists,
    FailedPrecondition,
    IdempotencyConflict,
    InvalidArgument,
    NotFound,
    OrbitError,
    PayloadTooLarge,
)
from tasks_app.models import Namespace
from tasks_app.periodic import Loop
from tasks_app.strict_json import parse_document
from tasks_app.submission_request import check_idempotency_key, digest, read_task

ENTRIES: Final = 32
LOOK_SECONDS: Final = 0.2
LONGEST_DELAY_SECONDS: Final = 60
TABLE: Final = "orbit_outbox_outboxentry"
# The outcome is known and will not change by itself: a person has to look.
_PERMANENT: Final = (InvalidArgument, PayloadTooLarge, NotFound, IdempotencyConflict, FailedPrecondition)


def loops() -> list[Loop]:
    """One for each outbox: a project whose database is down holds up no other."""
    places = settings.ORBIT.outboxes
    return [Loop(f"outbox {place.namespace}", LOOK_SECONDS, Outbox(place).send) for place in places]


class Outbox:
    """The outbox of one project, for one namespace."""

    def __init__(self, place: OutboxPlace) -> None:
        self._place = place
        database = database_settings(place.database, base=settings.BASE_DIR)
        if place.database.engine != "sqlite":
            # Every statement commits by itself, so the level changes no result. Unlike READ COMMITTED, it also works
            # on a server with binlog_format=STATEMENT.
            database["OPTIONS"]["isolation_level"] = "repeatable read"
        self._databases = ConnectionHandler({"default": database})

    def send(self) -> bool:
        """Send some of what is due; whether there may be more."""
        # Not the node's own database, so nobody else looks after the connection.
        self._databases["default"].close_if_unusable_or_obsolete()
        name = self._databases["default"].ops.quote_name("key")
        entries = self._execute(
            f"SELECT id, {name}, request, attempts FROM {TABLE} WHERE state = 'PENDING' AND next_attempt_at <= %s"
            f" ORDER BY next_attempt_at, id LIMIT {ENTRIES}",
            self._moment(),
        )
        if not entries:
            return False
        principal = self._principal()
        known = queues_by_name(principal.namespace_id)
        valid = []
        for entry_id, key, request, attempts in entries:
            try:
                valid.append((entry_id, attempts, self._submission(principal, known, key, request)))
            except OrbitError as error:
                self._record(entry_id, attempts, error)
        if valid:
            outcomes = accept_some(principal, [submission for _, _, submission in valid])
            # Entries without an outcome stay due.
            for (entry_id, attempts, _), outcome in zip(valid, outcomes, strict=False):
                self._record(entry_id, attempts, outcome)
        return True

    def _principal(self) -> Principal:
        application, _, namespace = self._place.namespace.partition("/")
        found = Namespace.objects.filter(application__name=application, name=namespace).first()
        if found is None:
            raise NotFound(f"ORBIT_OUTBOXES: there is no namespace {self._place.namespace}")
        return operator_of(found.namespace_id)

    def _submission(self, principal: Principal, known: dict[str, str], key: str, request: str) -> Submission:
        """The entry as if it had come over HTTP. Raises OrbitError if it is not a valid request."""
        check_idempotency_key([key])
        members = {name: node.raw for name, node in parse_document(request).members().items()}
        queue = json.loads(members.pop("queue"))
        members["queue_id"] = json.dumps(queue if queue in known.values() else _queue_id(principal, known, queue))
        text = ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items())
        submit = read_task(parse_document(f"{{{text}}}"))
        return Submission(key=key, request=submit, digest=digest(submit, principal.policy), actor=SYSTEM)

    def _record(self, entry_id: int, attempts: int, outcome: Outcome) -> None:
        """Guarded by the state: what another relay has ended meanwhile stays ended."""
        if not isinstance(outcome, OrbitError):
            telemetry.outbox_entry("sent")
            changes: dict[str, Any] = {"state": "SENT", "task_id": outcome.receipt.task_id, "error_code": ""}
        elif isinstance(outcome, _PERMANENT):
            telemetry.outbox_entry("refused", entry=f"{self._place.namespace} {entry_id}", code=outcome.code)
            changes = {"state": "REFUSED", "error_code": outcome.code, "error_message": outcome.message}
        else:
            telemetry.outbox_entry("later")
            later = self._moment(seconds=min(2**attempts, LONGEST_DELAY_SECONDS))
            changes = {"attempts": attempts + 1, "next_attempt_at": later, "error_code": outcome.code}
        changes["updated_at"] = self._moment()
        columns = ", ".join(f"{name} = %s" for name in changes)
        self._execute(f"UPDATE {TABLE} SET {columns} WHERE id = %s AND state = 'PENDING'", *changes.values(), entry_id)

    def _moment(self, *, seconds: float = 0.0) -> Any:
        moment = datetime.now(UTC) + timedelta(seconds=seconds)
        return self._databases["default"].ops.adapt_datetimefield_value(moment)

    def _execute(self, statement: str, *values: Any) -> list[Any]:
        with self._databases["default"].cursor() as cursor:
            cursor.execute(statement, values)
            return list(cursor.fetchall()) if cursor.description else []


def _queue_id(principal: Principal, known: dict[str, str], name: str) -> str:
    """The id of the named queue, which is created with its first task."""
    if name not in known:
        try:
            known[name] = queues.create(principal, QueueSettings(name), actor=SYSTEM).queue_id
        except AlreadyExists:
            known.update(queues_by_name(principal.namespace_id))
    return known[name]
