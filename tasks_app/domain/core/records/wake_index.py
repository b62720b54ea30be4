"""Reads the index of `wake_at`, which lists each application's tasks by when their next transition is due."""

from tasks_app.databases.bookmarks import start_time
from tasks_app.databases.transactions import Tx

_END_OF_TIME_US = 2**62


def due_by_application(tx: Tx, now_us: int) -> list[tuple[str, int]]:
    """Returns each application that has a due task, with its earliest `wake_at`."""
    rows = tx.rows(_earliest_sql(tx, f"wake_at <= %s{after_bookmark()}"), [now_us])
    return [(application_id, int(at)) for application_id, at in rows if at is not None]


def next_due_sql(tx: Tx, within_us: int) -> str:
    """Returns a query for the first `wake_at`. It may give NULL if that is more than `within_us` away."""
    bookmark_condition = after_bookmark()
    # While there is a bookmark, the range needs an end too: the leases and deadlines of ended tasks have left dead rows
    # with future times.
    until = f"(SELECT {tx.now_sql} + {within_us})" if bookmark_condition else str(_END_OF_TIME_US)
    earliest = _earliest_sql(tx, f"wake_at <= {until}{bookmark_condition}")
    return f"SELECT MIN(at) FROM ({earliest}) AS earliest"


def after_bookmark() -> str:
    """Returns a condition that skips dead rows, or nothing if no bookmark is in use."""
    start_us = start_time("task_to_wake", _first_due)
    return "" if start_us is None else f" AND wake_at >= {start_us}"


def _first_due(tx: Tx, start_us: int) -> int | None:
    rows = tx.rows(_earliest_sql(tx, "wake_at BETWEEN %s AND %s"), [start_us, tx.now_us])
    return min((at for _, at in rows if at is not None), default=None)


def _earliest_sql(tx: Tx, condition: str) -> str:
    """Selects each `application_id` with `at`, its first `wake_at` that meets the condition.

    `at` can be NULL. Filtering those rows out would make PostgreSQL run the subquery twice.
    """
    index = tx.dialect.force_index("task_to_wake")
    if tx.dialect.has_loose_index_scan:  # On MySQL, a subquery for each application would read all of its tasks.
        tasks = f"orbit_task{index} WHERE {condition}"
        return f"SELECT application_id, MIN(wake_at) AS at FROM {tasks} GROUP BY application_id"
    return (
        f"SELECT a.application_id, (SELECT wake_at FROM orbit_task t{index}"
        f" WHERE t.application_id = a.application_id AND {condition} ORDER BY wake_at LIMIT 1) AS at"
        " FROM orbit_application a"
    )
