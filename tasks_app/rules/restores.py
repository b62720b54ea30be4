"""Recognizes the tasks that may have run in the time that a restore has erased.

Suppose that a backup from 10:00 is restored at 11:00. A task that was unfinished at 10:00 may have run in the erased
hour, although the database does not show it.

The recovery after the restore therefore raises the fencing token of each unfinished task to the current time, in
microseconds. Such a *raised token* exceeds every token issued before, even if the same backup is restored twice. No
task reaches so high a token by being claimed, so a raised token also marks its task.
"""

from typing import Final

RESTORED: Final = "RESTORED"  # the error code of a task that is UNKNOWN for this reason
_RAISED_TOKEN_MIN: Final = 10**15  # Any time since 2001, in microseconds, is at least this.


def may_have_run(fencing_token: int) -> bool:
    """Whether the task may have had attempts, steps and children of which Orbit has no record."""
    return fencing_token >= _RAISED_TOKEN_MIN


def token_after_ending(
    fencing_token: int, recovered_at: int | None, *, created_at: int, finished_at: int | None, is_canceled: bool
) -> int | None:
    """Returns the raised token for a task's follow-up tasks, such as `on_failure`, or None if they cannot have run.

    The follow-up tasks may have run in the erased time in three cases:

    - The task ended before the recovery.
    - The task was created before the recovery, and canceled after it. The manual tells the operator to repeat the
      cancels that the restore has erased, so this may be the task's second cancel.
    - The task has a raised token itself, so it may have run and ended in the erased time.
    """
    if finished_at is None:
        return None
    may_have_ended_at = created_at if is_canceled else finished_at
    if recovered_at is not None and may_have_ended_at < recovered_at:
        return recovered_at  # The time of a recovery is also its raised token.
    return fencing_token if may_have_run(fencing_token) else None
