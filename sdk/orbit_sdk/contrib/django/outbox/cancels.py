"""Stores the cancels of up to `CANCELS_MAX` tasks with three statements.

Even an unsent entry needs a cancel command, because a relay may be sending it at this moment.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from django.db import connections
from django.dispatch import Signal
from django.utils import timezone

from orbit_sdk.contract.outbox import tree_cancels
from orbit_sdk.contract.outbox.rows import CANCEL_REFUSED
from orbit_sdk.contract.outbox.statements import COMMAND_TABLE, ENTRY_TABLE, by_index, id_list
from orbit_sdk.contrib.django.models import OutboxState
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.wakeups import due_time_of_command, wake_relay_on_commit
from orbit_sdk.encoding.jsoncodec import encode_text

# Tells `atomic/holds.py` about new commands, because plain SQL sends no `post_save`.
stored = Signal()


class Entry(NamedTuple):
    pk: int
    state: str
    destination: str
    task_id: str


def find_entries(references: Collection[str]) -> dict[str, Entry]:
    """Return the entries that exist, by reference. Each engine needs its own prefix search to use the index."""
    if not references:
        return {}
    connection = connections[entries.database()]
    # The letter g follows every hexadecimal digit, so it ends the range of digests that begin with a reference.
    select = f"SELECT SUBSTR(key_digest, 1, 32), id, state, destination, task_id FROM {ENTRY_TABLE} WHERE "
    values: list[Any]
    if connection.vendor == "postgresql":
        # The operators with ~ compare bytes, as the index does. Without ORDER BY, the planner might scan the table,
        # expecting to reach the LIMIT soon.
        first_match = (
            f"{select}key_digest ~>=~ prefix AND key_digest ~<~ (prefix || 'g') ORDER BY key_digest USING ~<~ LIMIT 1"
        )
        statement, values = f"SELECT e.* FROM unnest(%s::text[]) prefix, LATERAL ({first_match}) e", [list(references)]
    elif connection.vendor == "sqlite":
        statement = " UNION ALL ".join([f"{select} key_digest >= %s AND key_digest < %s"] * len(references))
        values = [bound for reference in references for bound in (reference, f"{reference}g")]
    else:
        statement = select + " OR ".join(["key_digest LIKE %s"] * len(references))
        values = [f"{connection.ops.prep_for_like_query(reference)}%" for reference in references]
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return {reference: Entry(*row) for reference, *row in cursor.fetchall()}


def store(tasks: Mapping[str, Entry | None], reason: str | tree_cancels.Payload | None, destination: str) -> None:
    """Mark the unsent entries as canceled, and insert a cancel command for each reference or task ID in `tasks`.

    `destination` is for the tasks without an entry. A `tree_cancels.Payload` cancels the descendants too.
    """
    if not tasks:
        return
    connection, created_at = connections[entries.database()], timezone.now()
    now = connection.ops.adapt_datetimefield_value(created_at)
    # An entry that Orbit refused is canceled too, or an operator could send it again.
    unsent_ids = [entry.pk for entry in tasks.values() if entry and entry.state != OutboxState.SENT]
    rows: list[tuple[str, int | None, str]] = []
    for reference, entry in tasks.items():
        if entry is None:
            rows.append((reference, None, destination))
        else:
            rows.append((reference, entry.pk, entry.destination))
    due_at = connection.ops.adapt_datetimefield_value(due_time_of_command(connection.alias, created_at))
    shared_values = (encode_text(reason), due_at, now)
    with connection.cursor() as cursor:
        if unsent_ids:
            # IS TRUE keeps the planner from preferring an index by state to the primary key.
            cursor.execute(
                f"UPDATE {by_index(connection, 'PRIMARY')}"
                " SET state = 'PENDING', canceled_at = %s, updated_at = %s, error_code = '', error_message = ''"
                f" WHERE id IN ({id_list(unsent_ids)}) AND (state <> 'SENT' AND superseded_by IS NULL"
                " AND (canceled_at IS NULL OR error_code = %s)) IS TRUE",
                [now, now, CANCEL_REFUSED],
            )
        cursor.execute(
            f"INSERT INTO {COMMAND_TABLE} (reference, entry_id, destination, payload, next_attempt_at, created_at,"
            " action, state, attempts, name, error_code, error_message) VALUES "
            + ", ".join(["(%s, %s, %s, %s, %s, %s, 'CANCEL', 'PENDING', 0, '', '', '')"] * len(rows)),
            [value for row in rows for value in (*row, *shared_values)],
        )
    stored.send(connection, references=list(tasks), created_at=created_at)
    destinations = {row_destination for _reference, _entry_id, row_destination in rows}
    for row_destination in destinations:
        wake_relay_on_commit(connection.alias, row_destination)
