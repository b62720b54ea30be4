"""Keeps the stored changes of each schedule in order, for any number of relays.

A *change* sets or deletes a schedule, and waits in the outbox's table of commands until a relay sends it. Its state is
DEFERRED (`STATE`), which keeps it apart from the cancels and signals.

If two relays sent the same change, the slower request could arrive after the schedule's next change, and undo it. So a
relay claims a change before sending it, and the next change waits until the claimed one is delivered or refused.
A failed attempt keeps its claim, because its request may still arrive.

A *claim* is a random token in the row's `error_code`. It ends after CLAIM_SECONDS, when the row is due again.
"""

import json
import logging
import secrets
from collections.abc import Iterator
from typing import Any, NamedTuple

from . import too_old
from .erasures import DUE_ERASURES, ERASURES_PER_ROUND, STATE, Database
from .table import COMMAND_TABLE

_log = logging.getLogger("orbit_sdk.outbox")
ACTION = "SCHEDULE"
CLAIM_SECONDS = 60.0
WAIT_SECONDS = 1.0  # between two checks of a change that is behind another one
# The known members of a change's payload. Changes that 1.10.0 has stored can have "latest", which is ignored.
_MEMBERS = {"latest", "deleted", "times", "request", "own_options"}


class Change(NamedTuple):
    """A stored change of the schedule `name`. Without a `request`, it only deletes the plans in `deleted`.

    A *plan* is the server's record of a schedule. The fields after `name` come from the command's payload.
    """

    id: int
    name: str
    deleted: list[str]
    times: dict[str, Any]  # when the schedule fires: an interval, or a cron expression and a time zone
    request: str | None  # the task to submit at those times, as JSON
    own_options: list[str] | None  # the members of `request` that do not follow the task's code, if they are known


def claim_due(database: Database, destination: str) -> Iterator[Change]:
    """Yield some of the due changes. Each is claimed just before it is yielded, so its claim is fresh for sending."""
    # The rows that schedule the erasure of sensitive arguments are DEFERRED too. So `DUE_ERASURES`, despite its name,
    # finds both kinds of due rows, and the loop skips the erasures.
    due_query = f"SELECT id, action, reference {DUE_ERASURES} ORDER BY next_attempt_at LIMIT {ERASURES_PER_ROUND}"
    for change_id, action, reference in sorted(database.execute(due_query, destination, database.timestamp())):
        if action != ACTION:
            continue
        if _has_earlier_change(database, destination, reference, change_id):
            # It stays unclaimed until the earlier change is gone.
            _postpone(database, change_id, WAIT_SECONDS, claim="")
            continue
        claim = secrets.token_hex(16)  # Reading it back shows whether this relay's update has won.
        _postpone(database, change_id, CLAIM_SECONDS, claim=claim)
        claimed_query = f"SELECT name, payload FROM {COMMAND_TABLE} WHERE id = %s AND error_code = %s"
        for name, payload in database.execute(claimed_query, change_id, claim):
            members = json.loads(payload)
            unknown = members.keys() - _MEMBERS
            if unknown:
                advice = too_old.explanation(f"{min(unknown)}: {too_old.UNKNOWN_FIELD}")
                _log.warning("The schedule %s has to wait: %s", name, advice)
                continue
            own_options = members.get("own_options")
            yield Change(change_id, name, members["deleted"], members["times"], members["request"], own_options)


def _has_earlier_change(database: Database, destination: str, reference: str, change_id: int) -> bool:
    """Return whether an earlier change of the same schedule still waits. A schedule's changes share a `reference`."""
    # CASE keeps the planner from choosing the index on the state, which can match many rows.
    is_earlier = f"CASE WHEN state = '{STATE}' AND destination = %s AND id < %s THEN 1 ELSE 0 END = 1"
    earlier = f"SELECT 1 FROM {COMMAND_TABLE} WHERE reference = %s AND {is_earlier} LIMIT 1"
    return bool(database.execute(earlier, reference, destination, change_id))


def _postpone(database: Database, change_id: int, seconds: float, *, claim: str) -> None:
    """Postpone a due change, and store `claim` as its error code. Does nothing if another relay was faster."""
    is_due = f"CASE WHEN state = '{STATE}' AND next_attempt_at <= %s THEN 1 ELSE 0 END = 1"
    statement = f"UPDATE {COMMAND_TABLE} SET next_attempt_at = %s, error_code = %s WHERE id = %s AND {is_due}"
    database.execute(statement, database.timestamp(seconds=seconds), claim, change_id, database.timestamp())
