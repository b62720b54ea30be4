"""Converts the rows that a web process of 1.10.0 still writes during a deploy.

That release writes old cancels, and stores the change of a schedule as DEFERRED instead of PENDING.
"""

from collections.abc import Sequence
from typing import Any

from . import statements

CANCELING = "CANCELING"
IS_CANCELING = f"error_code = '{CANCELING}'"


def convert_cancels(connection: Any, entry_ids: Sequence[int], now: object) -> None:
    changes = dict.fromkeys(entry_ids, _canceled_columns(now))
    statements.update_where(connection, changes, f"state = 'REFUSED' AND {IS_CANCELING}")


def convert_read_entry(columns: dict[str, Any]) -> None:
    """Convert an old cancel only in memory."""
    if columns.get("error_code") == CANCELING:
        columns.update(_canceled_columns(columns.get("updated_at")))


def convert_schedule_change(connection: Any, command_id: int) -> None:
    with connection.cursor() as cursor:
        update = f"UPDATE {statements.COMMAND_TABLE} SET state = 'PENDING' WHERE id = %s AND state <> 'REFUSED'"
        cursor.execute(update, [command_id])


def _canceled_columns(canceled_at: object) -> statements.Changes:
    return {"state": "PENDING", "canceled_at": canceled_at, "error_code": "", "error_message": ""}
