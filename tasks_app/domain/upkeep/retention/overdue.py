"""Tells whether retention keeps up."""

from typing import Final

from tasks_app.databases.transactions import reading
from tasks_app.domain.upkeep.retention.kind import Found, Kind, cutoff_of
from tasks_app.domain.upkeep.retention.pacing import READ_ROWS_MIN, ROWS_MAX

READ_SIZES: Final = (READ_ROWS_MIN, *[ROWS_MAX] * 10)  # of each read of `is_behind`


def is_behind(kind: Kind) -> bool:
    """Whether one of the oldest rows could have been deleted a day ago.

    The very oldest may belong to tasks that are due years later, so it reads past them, up to a limit.
    """
    cutoff, after = cutoff_of(kind.days() + 1), kind.start_after
    find = kind.find_overdue or kind.find
    for size in READ_SIZES:
        with reading() as tx:
            expired, after, _ = Found(*find(tx, after, cutoff, size))
        if expired or after is None:
            break
    return bool(expired)
