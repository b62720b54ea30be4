"""Reads the outbox entries that share a fairness key or a burst, as the SDK's `relaying/outbox_table.py` does.

The table must have the columns and indexes of the SDK's migration 0006.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple, Protocol

from orbit_project.serving.outboxes.updates import COMMAND_TABLE, ENTRY_TABLE, Changes

KEY_INDEX: Final = "orbit_outbox_by_key"
BURST_INDEX: Final = "orbit_outbox_burst"  # the last thing that the migration creates
# An entry stays CANCELING if its cancel is refused, and must then not hold up its burst.
_IS_BEING_CANCELED: Final = (
    "state = 'REFUSED' AND error_code = 'CANCELING' AND EXISTS"
    f" (SELECT 1 FROM {COMMAND_TABLE} c WHERE c.state = 'PENDING' AND c.entry_id = {ENTRY_TABLE}.id)"
)


class Entry(NamedTuple):
    id: int
    key: str
    request: str
    attempts: int
    created_at: datetime  # in UTC, but naive
    burst: str | None = None
    traceparent: str | None = None


class BurstEntry(NamedTuple):
    id: int
    state: str
    attempts: int
    key_digest: str
    task_id: str
    next_attempt_at: Any  # as the database driver returns it


class Table(Protocol):
    """The project's outbox table."""

    @property
    def vendor(self) -> str: ...

    def execute(self, statement: str, *values: Any) -> list[Any]: ...

    @property
    def entry_columns(self) -> Sequence[str]: ...

    def timestamp(self, *, seconds: float = 0.0) -> Any: ...

    def quoted(self, column: str) -> str: ...

    def by_index(self, name: str) -> str: ...

    def update_untried(self, changes: dict[int, Changes]) -> None: ...


def still_pending(table: Table, ids: Sequence[int]) -> list[Entry]:
    """Return those of the entries that are pending."""
    if not ids:
        return []
    columns, placeholders = ", ".join(map(table.quoted, table.entry_columns)), ", ".join(["%s"] * len(ids))
    rows = table.execute(f"SELECT state, {columns} FROM {table.by_index('PRIMARY')} WHERE id IN ({placeholders})", *ids)
    return [Entry(*row) for state, *row in rows if state == "PENDING"]


def pending_by_key(table: Table, after: int, limit: int) -> list[tuple[int, int, bool]]:
    """Return the ID and the fairness hash of the pending entries whose hash follows `after`, and whether each is due.

    Entries that are not due are returned too, because skipping them could take a scan of the whole backlog.
    """
    # If the index has all the columns of the query, MariaDB can read its pending entries instead of seeking the hash.
    # This condition is always true, and its column is not in the index.
    must_seek = " AND LENGTH(task_id) >= 0" if table.vendor == "mysql" else ""
    return table.execute(
        f"SELECT id, fairness_hash, next_attempt_at <= %s FROM {table.by_index(KEY_INDEX)}"
        f" WHERE state = 'PENDING' AND destination = '' AND fairness_hash > %s{must_seek}"
        f" ORDER BY fairness_hash, next_attempt_at, id LIMIT {limit:d}",
        table.timestamp(),
        after,
    )


def of_burst(table: Table, burst: str, limit: int) -> list[BurstEntry]:
    """Return a burst's oldest pending entries, its newest sent one, and a tried one that is being canceled, by ID.

    One statement reads them, so an entry that changes its state meanwhile is not missed.
    """
    source = f"SELECT {', '.join(BurstEntry._fields)} FROM {table.by_index(BURST_INDEX)}"
    parts = {
        "pending": f"state = 'PENDING' ORDER BY id LIMIT {limit:d}",
        "sent": "state = 'SENT' ORDER BY id DESC LIMIT 1",
        "canceling": f"{_IS_BEING_CANCELED} AND attempts > 0 ORDER BY id LIMIT 1",
    }
    statement = " UNION ALL ".join(
        f"SELECT * FROM ({source} WHERE burst = %s AND destination = '' AND {rest}) {name}"
        for name, rest in parts.items()
    )
    return sorted(map(BurstEntry._make, table.execute(statement, *[burst] * len(parts))))
