"""Chooses the commands that a relay delivers in one round (docs/internals/decisions/cancels.md).

The commands of one transaction form a *group*, and have the same `next_attempt_at`. A round reads the first page of
due commands. A large group can fill many pages, and must not delay a single cancel or signal that follows it. So if the
first page is full, the round also takes a page of later groups, and delivers that page first.

Canceling a task can let another task start, such as the next one of a sequence. A later page of the group may be meant
to cancel that task too. So Orbit *defers* such a cancel: it does not apply it yet. The relay then makes the cancel due
a microsecond later, which moves it to the end of its group.
"""

from datetime import datetime, timedelta
from typing import Any, NamedTuple

from .commands import CANCELS_MAX
from .erasures import Database
from .statements import by_index
from .table import COMMAND_TABLE, ENTRY_TABLE

DEFERRED = "DEFERRED"  # the `error_code` of a cancel that waits for the rest of its group
END_OF_GROUP = timedelta(microseconds=1)  # how much later such a cancel is due
# The condition for commands that can be delivered. The parameters are the destination and the current time.
IS_DUE = (
    "state = 'PENDING' AND destination = %s AND next_attempt_at <= %s"
    # A command waits while its entry is unsent, whether pending or refused by Orbit. The three error codes are the
    # exception: they mark entries that were canceled unsent.
    # The subquery avoids NOT EXISTS, which MariaDB may answer by reading all entries first.
    f" AND (SELECT 1 FROM {ENTRY_TABLE} e WHERE e.id = {COMMAND_TABLE}.entry_id AND e.state <> 'SENT'"
    " AND (e.state = 'PENDING' OR e.error_code NOT IN ('CANCELING', 'CANCELED', 'CANCEL_REFUSED'))) IS NULL"
)


class Due(NamedTuple):
    """A task that has commands to deliver."""

    reference: str
    group: datetime  # the `next_attempt_at` that its group shares, as the database driver returns it
    is_deferred: bool  # Orbit has deferred its cancel in an earlier round.


class Page(NamedTuple):
    """The tasks of up to CANCELS_MAX due commands, in the order in which those became due."""

    tasks: list[Due]
    cut_group: datetime | None  # the group that may have more commands than are on the page


def due_pages(database: Database, connection: Any, destination: str) -> list[Page]:
    """Return the pages of this round, in the order in which to deliver them. `connection` is Django's."""
    # With the index, a page has a group's oldest commands. MariaDB could instead sort them all, into any order.
    table = by_index(connection, "orbit_command_due", COMMAND_TABLE)
    first = _page(database, table, destination, after=None)
    # If the first page is full, read on after the group at which it was cut.
    large_group = first.cut_group
    while large_group is not None:
        later = _page(database, table, destination, after=large_group)
        is_filled_by_one_group = later.cut_group is not None and later.tasks[0].group == later.cut_group
        if not is_filled_by_one_group:
            return [later, first]
        large_group = later.cut_group  # That group is large too, so skip it as well.
    return [first]


def _page(database: Database, table: str, destination: str, *, after: datetime | None) -> Page:
    """Read the first due commands of the groups that follow the group `after`, or of all groups if it is None."""
    source = f"FROM {table} WHERE {IS_DUE}"
    values = [destination, database.timestamp()]
    if after is not None:
        source += " AND next_attempt_at > %s"
        values.append(after + END_OF_GROUP)  # This also skips the deferred cancels of that group.
    select = f"SELECT next_attempt_at, id, reference, error_code {source} ORDER BY next_attempt_at LIMIT {CANCELS_MAX}"
    rows = sorted(database.execute(select, *values))
    tasks: dict[str, Due] = {}
    group = None
    for due_at, _, reference, error_code in rows:
        is_deferred = error_code == DEFERRED
        group = due_at - END_OF_GROUP if is_deferred else due_at
        tasks.setdefault(reference, Due(reference, group, is_deferred))
    is_full = len(rows) == CANCELS_MAX
    return Page(list(tasks.values()), cut_group=group if is_full else None)
