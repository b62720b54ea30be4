"""Erases the arguments of a sensitive task from its outbox entry, once the task has ended.

Until then, the command `orbit_recover` may need the arguments, to send the entry again after Orbit was restored from a
backup. So each sensitive entry has an *erasure*: a reminder in the table of commands. Its state is DEFERRED, to keep it
apart from the cancels and signals. Whenever an erasure is due, a relay asks Orbit whether the task has ended. If so,
it erases the arguments and deletes the erasure. If not, it checks again after a longer interval.
"""

import hashlib
import json
from collections.abc import Callable
from datetime import datetime
from typing import Any, NamedTuple, Protocol

from ..sensitive import seconds_to_next_check
from .table import Timestamp

ERASED = "erased"  # An erased request has its payload's digest under this name. Servers refuse such a request.
ACTION, STATE = "ERASE", "DEFERRED"  # the columns `action` and `state` of an erasure
ERASURES_PER_ROUND = 32
_ENTRIES, _COMMANDS = "orbit_outbox_outboxentry", "orbit_outbox_outboxcommand"
DUE_ERASURES = f"FROM {_COMMANDS} WHERE state = '{STATE}' AND destination = %s AND next_attempt_at <= %s"


class Database(Protocol):
    """The project's database."""

    def execute(self, statement: str, *values: Any) -> list[Any]: ...

    def timestamp(self, *, seconds: float = 0.0) -> Timestamp:
        """The time that is `seconds` from now."""


class _Erasure(NamedTuple):
    id: int
    action: str
    entry_id: int
    created_at: datetime
    next_attempt_at: datetime


def erase_due(database: Database, destination: str, has_ended: Callable[[str], bool]) -> bool:
    """Check some of the due erasures, and return whether there may be more. `has_ended` takes a task's ID."""
    query = f"SELECT {', '.join(_Erasure._fields)} {DUE_ERASURES} ORDER BY next_attempt_at LIMIT {ERASURES_PER_ROUND}"
    rows = database.execute(query, destination, database.timestamp())
    for erasure in map(_Erasure._make, rows):
        if erasure.action != ACTION:  # Changes of schedules wait in the same table, also as DEFERRED.
            continue
        if _erase_entry(database, erasure.entry_id, has_ended):
            database.execute(f"DELETE FROM {_COMMANDS} WHERE id = %s", erasure.id)
        else:
            # The next pause is about as long as all earlier ones together, up to a limit.
            waited = erasure.next_attempt_at - erasure.created_at
            next_check_at = database.timestamp(seconds=seconds_to_next_check(waited))
            database.execute(f"UPDATE {_COMMANDS} SET next_attempt_at = %s WHERE id = %s", next_check_at, erasure.id)
    return len(rows) == ERASURES_PER_ROUND


def erase_ended(database: Database, destination: str, has_ended: Callable[[str], bool]) -> None:
    """Check every erasure once, whether or not it is due."""
    statement = f"SELECT id, entry_id FROM {_COMMANDS} WHERE state = '{STATE}' AND destination = %s AND action = %s"
    for erasure_id, entry_id in database.execute(statement, destination, ACTION):
        if _erase_entry(database, entry_id, has_ended):
            database.execute(f"DELETE FROM {_COMMANDS} WHERE id = %s", erasure_id)


def _erase_entry(database: Database, entry_id: int, has_ended: Callable[[str], bool]) -> bool:
    """Erase the entry's arguments, or return False if they may still be needed.

    They are not needed once its task has ended, or if it was canceled unsent. Any other entry may be sent again.
    """
    entries = database.execute(f"SELECT request, task_id, error_code FROM {_ENTRIES} WHERE id = %s", entry_id)
    for request, task_id, error_code in entries:  # There is one row, or none if the entry was deleted.
        can_erase = has_ended(task_id) if task_id else error_code == "CANCELED"
        if not can_erase:
            return False
        database.execute(f"UPDATE {_ENTRIES} SET request = %s WHERE id = %s", erased(request), entry_id)
    return True


def is_sensitive(request: str) -> bool:
    return _sensitive_members(request) is not None


def erased(request: str) -> str:
    """Return a sensitive request with a digest in place of its payload. Any other request is returned as it is.

    The digest must never change, because a repeated idempotency key is compared with it.
    """
    members = _sensitive_members(request)
    if members is None or ERASED in members:
        return request
    digest = hashlib.sha256(ascii(members["payload"]).encode()).hexdigest()
    # `_sensitive_members` has kept the numbers as bytes, and `default` turns them back into numbers.
    return json.dumps({**members, "payload": None, ERASED: digest}, default=json.loads, separators=(",", ":"))


def _sensitive_members(request: str) -> dict[str, Any] | None:
    """Parse a request, or return None if it is not sensitive.

    So that equal payloads get equal digests, objects are sorted by name, and numbers are kept as the bytes that were
    written.
    """
    if '"sensitive"' not in request:
        return None
    try:
        members = json.loads(
            request, parse_int=str.encode, parse_float=str.encode, object_pairs_hook=lambda pairs: dict(sorted(pairs))
        )
    except ValueError:  # A relay refuses a damaged entry, and stores the reason.
        return None
    return members if isinstance(members, dict) and members.get("sensitive") is True else None
