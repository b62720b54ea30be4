"""Keeps a change of a schedule from undoing a later one from the same outbox, if it arrives late or twice."""

import hashlib
from collections.abc import Collection

from tasks_app.contract.outbox.rows import Position
from tasks_app.databases.dialect import insert_statement
from tasks_app.databases.transactions import Tx

_COLUMNS = ("schedule_id", "outbox_id", "outbox_position", "written_at", "updated_at")


class Overtaken(Exception):
    """A later change of the schedule has been applied."""


def advance(namespace_id: str, plan_names: Collection[str], position: Position, tx: Tx) -> None:
    """Locks the schedule's position until the end of the transaction, and moves it to this change. Raises Overtaken.

    Each of the plan's current and former names has a position, so that the order survives the renaming of its task.
    """
    for name in sorted(plan_names):
        _advance(hashlib.sha256(f"{namespace_id}{position.outbox}{name}".encode()).hexdigest()[:32], position, tx)


def _advance(schedule_id: str, position: Position, tx: Tx) -> None:
    insert, params = insert_statement("orbit_schedule_position", _COLUMNS, [(schedule_id, *position, tx.now_us)])
    lock = tx.dialect.on_conflict("orbit_schedule_position", ["schedule_id"], {"updated_at": "{new}"})
    tx.execute(f"{insert} {lock}", params)
    select = "SELECT outbox_id, outbox_position, written_at FROM orbit_schedule_position WHERE schedule_id = %s"
    (latest,) = tx.rows(select, [schedule_id])
    if position.precedes(Position(*latest)):
        raise Overtaken
    update = "UPDATE orbit_schedule_position SET outbox_position = %s, written_at = %s WHERE schedule_id = %s"
    tx.execute(update, [position.number, position.written_at, schedule_id])
