"""Recognizes the tasks that may have run in the time that a restore has erased.

A task that was unfinished in the backup may have run afterwards. The recovery therefore *marks* it: `restored_at` is
the time of the recovery. The tasks that a marked one submits inherit the mark. In the API, it is the `restore_token`.

The task's fencing token is raised to the same number, which exceeds every token issued before, even if the same backup
is restored twice. A worker sends it back as the `restore_token` of its submissions.
"""

from typing import Final

RESTORED: Final = "RESTORED"  # the error code of a task that is UNKNOWN for this reason


def token_after_ending(
    restored_at: int | None, recovered_at: int | None, *, created_at: int, finished_at: int | None, is_canceled: bool
) -> int | None:
    """Returns the restore token for a task's follow-up tasks, such as `on_failure`, or None if they cannot have run.

    The follow-up tasks may have run in the erased time in three cases:

    - The task ended before the recovery.
    - The task was created before the recovery, and canceled after it. The manual tells the operator to repeat the
      cancels that the restore has erased, so this may be the task's second cancel.
    - The task is marked itself, so it may have run and ended in the erased time.
    """
    if finished_at is None:
        return None
    may_have_ended_at = created_at if is_canceled else finished_at
    if recovered_at is not None and may_have_ended_at < recovered_at:
        return recovered_at
    return restored_at
