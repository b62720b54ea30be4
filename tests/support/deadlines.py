"""Moves stored deadlines, so that a test of a real node neither waits for a timer nor races against a short one."""

from contextlib import closing

from tests.support.databases import connect
from tests.support.waiting import eventually

DAY_SECONDS = 86_400  # the longest lease


def age_leases(database_url: str, queue_id: str, seconds: int) -> int:
    """Brings the end of the queue's leases and reservations forward, and returns how many there are."""
    value = "?" if database_url.startswith("sqlite") else "%s"
    with closing(connect(database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute(
            f"SELECT task_id FROM orbit_task WHERE queue_id = {value} AND lease_until IS NOT NULL", [queue_id]
        )
        leased = cursor.fetchall()
        for (task_id,) in leased:  # One row per transaction cannot deadlock with the node.
            cursor.execute(
                f"UPDATE orbit_task SET lease_until = lease_until - {value} WHERE task_id = {value}",
                [seconds * 1_000_000, task_id],
            )
        return len(leased)


def end_current_leases(database_url: str) -> None:
    """Ends every lease and reservation in a private database. Tasks that another worker then takes keep theirs."""
    value = "?" if database_url.startswith("sqlite") else "%s"
    with closing(connect(database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT task_id, attempt_id FROM orbit_task WHERE lease_until IS NOT NULL")
        for held in cursor.fetchall():
            cursor.execute(
                f"UPDATE orbit_task SET lease_until = created_at WHERE task_id = {value} AND attempt_id = {value}", held
            )


def age_task(database_url: str, task_id: str, seconds: int) -> None:
    """Brings the task's delay, deadline and attempt timeout forward, but not its lease.

    A connection keeps the times that it has read, so a worker must resume its session to get the resulting `cancel`.
    """
    value = "?" if database_url.startswith("sqlite") else "%s"
    columns = ("created_at", "available_at", "visible_at", "started_at", "deadline_at")
    changes = ", ".join(f"{column} = {column} - {seconds * 1_000_000}" for column in columns)
    with closing(connect(database_url)) as connection:
        cursor = connection.cursor()
        cursor.execute(f"UPDATE orbit_task SET {changes} WHERE task_id = {value}", [task_id])
        assert cursor.rowcount == 1, f"there is no task {task_id}"


def expire_leases(database_url: str, queue_id: str) -> None:
    """Expires the leases of a queue whose workers are gone, and waits until a node has swept them."""
    # The node may still be committing a worker's last messages, so once is not enough.
    eventually(lambda: age_leases(database_url, queue_id, DAY_SECONDS) == 0)
