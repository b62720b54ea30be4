"""Treats a refusal as temporary if its cause is that a relay or server is too old to know a field or request.

During a deploy, new code can store an entry or command with an option that an old relay or server does not know yet.
The row must wait for the upgrade, and not be lost. `is_too_old` recognizes the refusal by its code and message.

Relays before 1.10.0 do not know this rule, and store the row as REFUSED like any other. Readers count such a row as
pending. From time to time, a newer relay's `Reopener` searches for such rows and *reopens* them: it makes them pending
again (docs/internals/decisions/two-relays.md).
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .key_rotation import BEFORE_ALL_KEYS
from .statements import Changes, by_index, update_where
from .table import COMMAND_TABLE

_log = logging.getLogger("orbit_sdk.outbox")
CODE = "TOO_OLD"  # the error code of an entry or command that waits for an upgrade
UNKNOWN_FIELD = "is not a known field"
# Each refusal is an error code and a part of the message. Neither can change, because released versions produce them.
UNKNOWN_FIELD_REFUSAL = ("INVALID_ARGUMENT", UNKNOWN_FIELD)
COMMAND_REFUSALS = (
    UNKNOWN_FIELD_REFUSAL,
    ("NOT_FOUND", "no such path"),
    ("INVALID_ARGUMENT", "reason: must be a string"),  # 1.8.0 takes the payload of a tree's cancel for a reason.
)
# A command can also change a schedule. Only a schedule's latest change may be reopened, because sending an older one
# again would undo the latest. So only a change whose JSON payload begins with this mark is reopened. A change gets the
# mark if it has options that 1.8.0 refuses, and loses it when the schedule's next change is stored.
LATEST_CHANGE = '{"latest": true, '
PAUSE_SECONDS_MIN = 5.0
PAUSE_SECONDS_MAX = 60.0
# A search for such refusals can be slow, because it may also read all canceled entries. So within the bounds above, the
# pause after it is this many times its duration.
PAUSE_RATIO = 100
ROWS_MAX = 500  # the most entries that one statement reopens


def _refused_with(*refusals: tuple[str, str]) -> str:
    """Return an SQL condition for the rows that were refused with one of these codes and messages."""
    tests = " OR ".join(f"(error_code = '{code}' AND error_message LIKE '%%{text}%%')" for code, text in refusals)
    return f"(state = 'REFUSED' AND ({tests}))"


ENTRY_AWAITS_UPGRADE = _refused_with(UNKNOWN_FIELD_REFUSAL)
_COMMAND_AWAITS_UPGRADE = (
    f"{_refused_with(*COMMAND_REFUSALS)} AND (action <> 'SCHEDULE' OR payload LIKE '{LATEST_CHANGE}%%')"
)


def is_too_old(code: str, message: str, refusals: Sequence[tuple[str, str]] = (UNKNOWN_FIELD_REFUSAL,)) -> bool:
    """Return whether an upgrade would end a refusal. By default, it is the refusal of an entry."""
    return any(code == known_code and text in message for known_code, text in refusals)


def explanation(message: str) -> str:
    """Return the error message to store while an entry or command waits for an upgrade."""
    return f"waiting for a newer relay or server: {message}"


def record_outcomes(database: Any, changes: Mapping[int, Changes]) -> None:
    """Store the outcomes of a relay's request in its entries. `changes` has the new values, by entry ID.

    An older relay may have refused one of those entries during the request, so this also changes such entries. A change
    without a state means that the entry is to be tried again. It gets the state PENDING, which undoes that refusal.
    """
    with_states = {entry_id: {"state": "PENDING", **change} for entry_id, change in changes.items()}
    update_where(database, with_states, f"(state = 'PENDING' OR {ENTRY_AWAITS_UPGRADE})")


def reopen_entries(database: Any, ids: Sequence[int]) -> None:
    """Make the entries pending again.

    Their attempts are reset, so that a newer call can still supersede a debounced entry. A relay lets that happen only
    to an entry without attempts.
    """
    reopened = {"state": "PENDING", "attempts": 0, "error_code": CODE}
    update_where(database, dict.fromkeys(ids, reopened), ENTRY_AWAITS_UPGRADE)


class Reopener:
    """Finds the entries and commands that older relays have refused as too new, and makes them pending again.

    `connection` returns Django's connection to the outbox.
    """

    def __init__(self, connection: Callable[[], Any], destination: str) -> None:
        self._connection = connection
        self._destination = destination
        self._due_at = 0.0
        # The relay clears this if the outbox lacks migration 0006, which adds the index `orbit_outbox_by_key`.
        self.has_key_index = True

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def condition(self) -> tuple[str, list[str]]:
        """Return SQL that tests whether there is anything to reopen, and its parameters.

        The SDK's relay adds it to its poll, to save a query. It then calls `reopen` if it is true, or else `pause`.
        """
        tests = " OR ".join(f"({search} LIMIT 1) IS NOT NULL" for search in self._searches())
        return f"({tests})", [self._destination] * 2

    def pause(self, search_seconds: float) -> None:
        """Schedule the next search, given how long the last one took."""
        seconds = max(PAUSE_SECONDS_MIN, min(search_seconds * PAUSE_RATIO, PAUSE_SECONDS_MAX))
        self._due_at = time.monotonic() + seconds

    def reopen(self) -> None:
        """Search now, make what is found pending again, and schedule the next search."""
        started_at = time.monotonic()
        entry_ids, command_ids = map(self._find, self._searches())
        self.pause(time.monotonic() - started_at)
        for first in range(0, len(entry_ids), ROWS_MAX):
            reopen_entries(self._connection(), entry_ids[first : first + ROWS_MAX])
        for command_id in command_ids:
            self._reopen_command(command_id)
        if entry_ids or command_ids:
            message = "Resending %d outbox entries and %d commands that an older relay refused."
            _log.info(message, len(entry_ids), len(command_ids))

    def _searches(self) -> tuple[str, str]:
        """Return the queries for entries and for commands. The parameter of each is the destination."""
        index, condition = "orbit_outbox_due", ENTRY_AWAITS_UPGRADE
        if self.has_key_index:
            # Superseded debounced calls are REFUSED too. Their hash is BEFORE_ALL_KEYS, so this skips them.
            index, condition = "orbit_outbox_by_key", f"{condition} AND fairness_hash > {BEFORE_ALL_KEYS}"
        rest = "AND destination = %s ORDER BY next_attempt_at"
        return (
            f"SELECT id FROM {by_index(self._connection(), index)} WHERE {condition} {rest}",
            f"SELECT id FROM {COMMAND_TABLE} WHERE {_COMMAND_AWAITS_UPGRADE} {rest}",
        )

    def _find(self, search: str) -> list[int]:
        with self._connection().cursor() as cursor:
            cursor.execute(search, [self._destination])
            return [row_id for (row_id,) in cursor.fetchall()]

    def _reopen_command(self, command_id: int) -> None:
        # A change of a schedule waits in the state DEFERRED, and other commands in PENDING.
        state = "CASE action WHEN 'SCHEDULE' THEN 'DEFERRED' ELSE 'PENDING' END"
        table = by_index(self._connection(), "PRIMARY", COMMAND_TABLE)
        statement = f"UPDATE {table} SET state = {state}, error_code = %s WHERE id = %s AND {_COMMAND_AWAITS_UPGRADE}"
        with self._connection().cursor() as cursor:
            cursor.execute(statement, [CODE, command_id])
