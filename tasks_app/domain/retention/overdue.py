"""Tells whether retention keeps up, for the admin site."""

from typing import Final

from tasks_app.databases.transactions import reading
from tasks_app.domain.retention.kind import Kind, cutoff_of
from tasks_app.domain.retention.pacing import READ_ROWS_MIN, ROWS_MAX

# One small read usually decides. But the oldest rows may belong to tasks that are due years later, so larger reads
# follow, up to a limit.
READ_SIZES: Final = (READ_ROWS_MIN, *[ROWS_MAX] * 10)


def is_behind(kind: Kind) -> bool:
    """Whether one of the oldest rows could have been deleted a day ago."""
    yesterdays_cutoff = cutoff_of(kind.days() + 1)
    find = kind.find_overdue or kind.find
    after = kind.start_after
    for size in READ_SIZES:
        with reading() as tx:
            found = find(tx, after, yesterdays_cutoff, size)
        if found.expired_ids:
            return True
        if found.continue_after is None:
            break
        after = found.continue_after
    return False
