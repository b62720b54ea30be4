"""Sends the pending calls of a debounce group together, oldest first.

Orbit lets each call replace the one before it, but cannot see the outbox. If an older call stayed behind, it would run
after the newer one. If a newer call stayed behind, both would run. So a batch that has one call of a group takes the
others along, whatever their priorities and due times are.

All but the newest of them are *followed*. Orbit holds their tasks, because the next call may arrive in a later request.

A call that is made after the previous one was sent must not wait behind a backlog either, while that one's task becomes
due. So a relay looks out for the next calls of the groups that it has sent last.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from .table import Entry, OutboxTable, Timestamp

ROUND_CALLS_MAX = 1024  # shared by the groups of one batch, so that a large group does not delay other entries
RECENT_GROUPS_MAX = 512  # Each costs a seek in every round of a backlog.


class _Call(NamedTuple):
    number: int  # its order among the calls
    id: int


class GroupCalls:
    """The calls of one batch's debounce groups. Each group may send at least `calls_min` in this round."""

    def __init__(self, table: OutboxTable, batch: Sequence[Entry], calls_min: int) -> None:
        self._table = table
        self._batch = batch
        self._in_batch: dict[str, list[Entry]] = defaultdict(list)
        for entry in batch:
            if group := _group_of(entry):
                self._in_batch[group].append(entry)
        self._limit = max(calls_min, ROUND_CALLS_MAX // max(len(self._in_batch), 1))
        # The IDs of each group's calls, oldest first. One beyond the limit shows that the group continues.
        self._ids = self._read_oldest(self._limit + 1) if self._in_batch else {}
        self._stopped: set[str] = set()

    def ids_in_order(self) -> list[int]:
        """Return the IDs to send. A group's oldest calls take its places in the batch, and its others follow."""
        unplaced = {group: iter(ids[: self._limit]) for group, ids in self._ids.items()}
        in_batch = [next(unplaced[group]) if (group := _group_of(entry)) else entry.id for entry in self._batch]
        return in_batch + [entry_id for ids in unplaced.values() for entry_id in ids]

    def is_followed(self, entry: Entry) -> bool:
        group = _group_of(entry)
        return group is not None and entry.id != self._ids[group][-1]

    def stop_at(self, entry: Entry, retry_at: Timestamp) -> None:
        """Keep the calls after one that stays pending from overtaking it, and from filling batches until `retry_at`."""
        group = _group_of(entry)
        if group is None or group in self._stopped:
            return
        self._stopped.add(group)
        if retry_at is not None:
            later_ids = [other.id for other in self._in_batch[group] if other.number > entry.number]
            self._table.postpone(dict.fromkeys(later_ids, retry_at))

    def must_wait(self, entry: Entry) -> bool:
        return _group_of(entry) in self._stopped

    def keep_turns(self) -> None:
        """Give the next call of each group that exceeded its limit the group's place in the backlog."""
        self._table.postpone(
            {
                ids[-1]: min(entry.next_attempt_at for entry in self._in_batch[group])
                for group, ids in self._ids.items()
                if len(ids) > self._limit and group not in self._stopped
            }
        )

    def _read_oldest(self, limit: int) -> dict[str, list[int]]:
        rows = self._read(self._in_batch, "id", limit)
        # The index is in the order of IDs. Only if positions differ from those must the database sort a whole group.
        unsorted = [
            group
            for group, calls in rows.items()
            if len(calls) == limit and any(call.number != call.id for call in calls)
        ]
        if unsorted:
            rows |= self._read(unsorted, "call_number", limit)
        ids_by_group = {}
        for group, entries in self._in_batch.items():
            calls = {*rows.get(group, ()), *(_Call(entry.number, entry.id) for entry in entries)}
            ids_by_group[group] = [call.id for call in sorted(calls)[:limit]]
        return ids_by_group

    def _read(self, groups: Collection[str], order: str, limit: int) -> dict[str, list[_Call]]:
        table = self._table
        number = f"COALESCE({table.connection.ops.quote_name('position')}, id)"
        # An atomic task writes the entries of its `on_commit` callbacks in advance, with a `created_at` in the future.
        # Such a call has not been made yet.
        select = (
            f"SELECT burst, {number} AS call_number, id FROM {_pending_calls(table, '= %s')} AND created_at <= %s"
            f" ORDER BY {order} LIMIT {limit:d}"
        )
        statement = " UNION ALL ".join(f"SELECT * FROM ({select}) part{part}" for part in range(len(groups)))
        now = table.timestamp()
        values = [value for group in groups for value in (group, table.destination, now)]
        calls_by_group = defaultdict(list)
        for group, call_number, entry_id in table.execute(statement, *values):
            calls_by_group[group].append(_Call(call_number, entry_id))
        return calls_by_group


class RecentGroups:
    """The debounce groups whose newest calls this relay has sent last. Their tasks may still be waiting."""

    def __init__(self, table: OutboxTable) -> None:
        self._table = table
        self._groups: dict[str, None] = {}  # oldest first

    def add(self, sent: Iterable[Entry]) -> None:
        for group in filter(None, map(_group_of, sent)):
            self._groups.pop(group, None)
            self._groups[group] = None
        while len(self._groups) > RECENT_GROUPS_MAX:
            del self._groups[next(iter(self._groups))]

    def take_next_calls(self, limit: int) -> list[Entry]:
        """Return a due call of up to `limit` groups, and forget those groups."""
        if not self._groups:
            return []
        table, groups = self._table, ", ".join(["%s"] * len(self._groups))
        # ORDER BY and COALESCE keep PostgreSQL from reading the backlog by another index.
        statement = (
            f"SELECT burst, id FROM {_pending_calls(table, f'IN ({groups})')}"
            f" AND COALESCE(next_attempt_at <= %s, FALSE) ORDER BY burst LIMIT {limit:d}"
        )
        id_by_group = dict(table.execute(statement, *self._groups, table.destination, table.timestamp()))
        for group in id_by_group:
            del self._groups[group]
        return table.still_pending(list(id_by_group.values()))


def _pending_calls(table: OutboxTable, of_groups: str) -> str:
    """Return the table and a WHERE clause, which takes the groups and the destination."""
    pending = "(SELECT 'PENDING')" if table.connection.vendor == "postgresql" else "'PENDING'"
    condition = f"burst {of_groups} AND destination = %s AND state = {pending} AND canceled_at IS NULL"
    return f"{table.by_index('orbit_outbox_burst')} WHERE {condition}"


def _group_of(entry: Entry) -> str | None:
    """A tombstone never runs, so it has no order in its group."""
    return None if entry.is_canceled else entry.debounce_group
