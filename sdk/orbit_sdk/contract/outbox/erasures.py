"""Erases the arguments of a sensitive task from its outbox entry, once the task has ended.

Until then, they may be needed to send the entry again after a restore. An *erasure* is a reminder in the table of
commands, at which a relay asks Orbit whether the task has ended. The entries of other tasks are not erased, because
`get_result(refresh=False)` reads them.
"""

import hashlib
import json
from datetime import datetime
from typing import Any, NamedTuple

from msgspec import Raw
from msgspec.json import decode, encode

from ..calls import DJANGO_PRIORITIES, is_call
from ..limits import seconds_to_next_check
from .orbit import Orbit
from .rows import CANCEL_REFUSED
from .statements import COMMAND_TABLE, ENTRY_TABLE
from .table import DUE_ERASURES, OutboxTable

ERASED = "erased"  # An erased request has its payload's digest under this name. Servers refuse such a request.
ACTION, STATE = "ERASE", "DEFERRED"  # the values of the columns `action` and `state` in an erasure's row
ERASURES_PER_ROUND = 32


class _Erasure(NamedTuple):
    id: int
    entry_id: int
    created_at: datetime
    next_attempt_at: datetime


def erase_due(table: OutboxTable, orbit: Orbit) -> bool:
    """Check the due erasures, and return whether another round has work at once."""
    query = f"SELECT {', '.join(_Erasure._fields)} {DUE_ERASURES} ORDER BY next_attempt_at LIMIT {ERASURES_PER_ROUND}"
    erasures = [_Erasure._make(row) for row in table.execute(query, table.destination, table.timestamp())]
    for erasure in erasures:
        if not _erase(table, orbit, erasure.id, erasure.entry_id):
            if orbit.is_unreachable:  # The rest stay due, because another relay may reach Orbit.
                return False
            # The pause is as long as the erasure has waited so far, so the pauses double.
            due_at = table.timestamp(seconds=seconds_to_next_check(erasure.next_attempt_at - erasure.created_at))
            table.execute(f"UPDATE {COMMAND_TABLE} SET next_attempt_at = %s WHERE id = %s", due_at, erasure.id)
    return len(erasures) == ERASURES_PER_ROUND


def erase_ended(table: OutboxTable, orbit: Orbit) -> None:
    """Check every erasure, due or not."""
    condition = f"state = '{STATE}' AND destination = %s AND action = '{ACTION}'"
    for erasure_id, entry_id in table.execute(
        f"SELECT id, entry_id FROM {COMMAND_TABLE} WHERE {condition}", table.destination
    ):
        if not orbit.is_unreachable:
            _erase(table, orbit, erasure_id, entry_id)


def _erase(table: OutboxTable, orbit: Orbit, erasure_id: int, entry_id: int) -> bool:
    """Erase the entry's arguments, or return False if it may have to be sent again."""
    # An entry without a task has ended only if it was canceled or superseded in the outbox.
    is_canceled = f"canceled_at IS NOT NULL AND error_code <> '{CANCEL_REFUSED}'"
    ended_unsent = f"state = 'REFUSED' AND ({is_canceled} OR superseded_by IS NOT NULL)"
    entries = table.execute(f"SELECT request, task_id, {ended_unsent} FROM {ENTRY_TABLE} WHERE id = %s", entry_id)
    for request, task_id, has_ended_unsent in entries:  # There is no row if the entry has been deleted.
        if not (orbit.has_ended(task_id) if task_id else has_ended_unsent):
            return False
        table.execute(f"UPDATE {ENTRY_TABLE} SET request = %s WHERE id = %s", erased(request), entry_id)
    table.execute(f"DELETE FROM {COMMAND_TABLE} WHERE id = %s", erasure_id)
    return True


def is_sensitive(request: str) -> bool:
    return _sensitive_members(request) is not None


def erased(request: str) -> str:
    """Return the request with a digest in place of a sensitive payload.

    The digest's form must not change, because repeated calls are compared with stored digests.
    """
    members = _sensitive_members(request)
    if members is None or ERASED in members:
        return request
    digest = _digest(members["payload"])
    # `_parsed` has kept each number as bytes, which `default` turns back into a number.
    return json.dumps({**members, "payload": None, ERASED: digest}, default=json.loads, separators=(",", ":"))


def restored_payload(digest: object, payload: str) -> str | None:
    """Return the erased payload that has this digest, if it is `payload` or differs only in Django's priority."""
    members = _parsed(payload)
    if _digest(members) == digest:
        return payload
    if not (isinstance(members, dict) and is_call(members) and "priority" in members):
        return None
    for priority in DJANGO_PRIORITIES:
        if _digest({**members, "priority": str(priority).encode()}) == digest:
            raw = decode(payload, type=dict[str, Raw])
            return encode({**raw, "priority": priority}).decode()
    return None


def _digest(payload: object) -> str:
    return hashlib.sha256(ascii(payload).encode()).hexdigest()


def _parsed(text: str) -> Any:
    """For a stable digest, objects are sorted, and numbers are kept as bytes."""
    return json.loads(
        text, parse_int=str.encode, parse_float=str.encode, object_pairs_hook=lambda pairs: dict(sorted(pairs))
    )


def _sensitive_members(request: str) -> dict[str, Any] | None:
    if '"sensitive"' not in request:
        return None
    try:
        members = _parsed(request)
    except ValueError:  # The relay refuses a damaged entry itself.
        return None
    return members if isinstance(members, dict) and members.get("sensitive") is True else None
