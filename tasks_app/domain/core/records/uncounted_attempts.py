"""Finds the attempts that use up no retry. Each of them adds one to its task's `max_attempts`.

They are the attempts that end in a wait, and those that record a step before their worker's orderly stop ends them.
The limit on steps bounds the number of the latter.
"""

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.states import AttemptState, RetryMode, Steps


def count(tx: Tx, task_id: str) -> int:
    # An attempt that reports a wait after a cancel or the deadline is WAITING too, but its task is not suspended. It
    # writes no row in `orbit_wait`, so the condition on `number` leaves it out.
    has_waited = "state = %s AND number <= (SELECT attempt FROM orbit_wait WHERE task_id = %s)"
    index = tx.dialect.force_unique_index("attempt_number_unique")
    ((attempts,),) = tx.rows(
        f"SELECT COUNT(*) FROM orbit_attempt{index} WHERE task_id = %s AND (is_uncounted IS TRUE OR ({has_waited}))",
        [task_id, AttemptState.WAITING.value, task_id],
    )
    return int(attempts)


def has_made_progress(tx: Tx, row: TaskRow) -> bool:
    """Whether the running attempt has completed a step, and a retry could continue from there.

    An open step makes the task UNKNOWN instead, and the decision about that step adds the attempt.
    """
    if row.steps != Steps.RECORDED or row.retry_mode != RetryMode.SAFE:
        return False
    sql = "SELECT 1 FROM orbit_step WHERE task_id = %s AND state = 'DONE' AND attempt = %s LIMIT 1"
    return tx.row(sql, [row.task_id, row.attempts]) is not None
