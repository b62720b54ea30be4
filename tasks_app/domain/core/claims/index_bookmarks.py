"""Remembers the `dispatch_at` at which the READY tasks of each queue, lane, handler and tier begin in the claim index.

A task can become READY at a place before the bookmark. If a hint *announces* it, the next claim moves the bookmark
back. A periodic scan finds the others.
"""

import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from tasks_app.databases import dialect
from tasks_app.databases.bookmarks import bookmarks
from tasks_app.databases.transactions import Tx, reading
from tasks_app.models.tenancy import count_sql
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import Lane

_Starts = dict[str, dict[tuple[int, int], dict[int, int]]]  # queue -> (lane, handler) -> tier -> `dispatch_at`
_COLUMNS = "queue_id, lane, handler_ref, tier, dispatch_at"


def current() -> IndexBookmarks | None:
    """Returns the bookmarks, or None unless a long transaction keeps PostgreSQL from removing the index's dead rows."""
    return bookmarks.place("task_to_claim", _scanned)


def note_hint(hint: Hint) -> None:
    if hint.kind is HintKind.WORK_ADDED and hint.task_id:
        note_ready(hint.queue_id, hint.task_id)


def note_ready(queue_id: str, task_id: str) -> None:
    in_use = current()
    if in_use is not None:
        in_use.announce(queue_id, task_id)


class IndexBookmarks:
    """Any thread may use them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._starts: _Starts = {}
        self._announced: defaultdict[str, set[str]] = defaultdict(set)  # by queue, the tasks whose place is not known
        self._placed: list[Sequence[Any]] = []  # the rows of announced tasks that a running scan may not see

    def may_have_tasks(self, queue_id: str) -> bool:
        return queue_id in self._starts or bool(self._announced.get(queue_id))

    def of(self, queue_id: str, lane: int, handler_ref: int) -> dict[int, int]:
        """Returns the first `dispatch_at` of each tier that may have tasks."""
        return self._starts.get(queue_id, {}).get((lane, handler_ref), {}).copy()

    def announce(self, queue_id: str, task_id: str) -> None:
        with self._lock:
            self._announced[queue_id].add(task_id)

    def place_announced(self, tx: Tx, queue_ids: Collection[str]) -> None:
        """Reads where the announced tasks of these queues are in the index, and moves the bookmarks back to them."""
        with self._lock:
            task_ids = [task_id for queue_id in queue_ids for task_id in self._announced.pop(queue_id, ())]
        if not task_ids:
            return
        # Tasks that are no longer READY are read too, because a claim that has taken one may still be rolled back.
        rows = tx.rows(
            f"SELECT {_COLUMNS} FROM orbit_task WHERE task_id IN ({dialect.placeholders(task_ids)})", task_ids
        )
        with self._lock:
            self._placed += rows
            _include(self._starts, rows)

    def scan(self) -> None:
        """Reads all bookmarks afresh, and wakes the workers of queues in which claims have been missing a task."""
        with self._lock:
            self._placed = []
            # The scan will see these tasks, so their announcements can be dropped afterwards.
            announced_before_scan = {queue_id: set(task_ids) for queue_id, task_ids in self._announced.items()}
        with reading() as tx:
            rows = tx.rows(_first_rows_sql(tx))
        with self._lock:
            # A row that moves an old bookmark back is one that claims could not see. The old bookmarks are then
            # replaced, because the new ones can also move forward.
            queues_with_missed_tasks = _include(self._starts, rows)
            starts: _Starts = {}
            _include(starts, [*rows, *self._placed])
            self._starts = starts
            for queue_id, task_ids in announced_before_scan.items():
                self._announced[queue_id] -= task_ids
        publish(*(Hint(HintKind.WORK_ADDED, queue_id=queue_id) for queue_id in queues_with_missed_tasks))


def _scanned(previous: IndexBookmarks | None) -> IndexBookmarks:
    refreshed = previous or IndexBookmarks()
    refreshed.scan()
    return refreshed


def _include(starts: _Starts, rows: Iterable[Sequence[Any]]) -> set[str]:
    """Moves the bookmarks back to these rows, and returns the queues in which any was set or moved."""
    moved = set()
    for queue_id, lane, handler_ref, tier, dispatch_at in rows:
        # No hint names a task that moves from HELD to KEYED, so the bookmark of KEYED must already cover HELD tasks.
        claimable_lane = Lane.KEYED.value if lane == Lane.HELD else lane
        tiers = starts.setdefault(queue_id, {}).setdefault((claimable_lane, handler_ref), {})
        if tier not in tiers or dispatch_at < tiers[tier]:
            tiers[tier] = dispatch_at
            moved.add(queue_id)
    return moved


def _first_rows_sql(tx: Tx) -> str:
    """Selects the first row of each queue, lane, handler and tier, reading a dead row at most once.

    From each row `f`, it jumps to the first with a higher lane, handler or tier. A queue is skipped if all its
    unfinished tasks are running.
    """
    next_group = (
        f"SELECT {_COLUMNS} FROM orbit_task{tx.dialect.force_index('task_to_claim')}"
        " WHERE queue_id = f.queue_id AND state = 'READY'{} ORDER BY lane, handler_ref, tier, dispatch_at LIMIT 1"
    )
    unfinished, running = (count_sql(tx.connection, "f", "queue_id", name) for name in ("unfinished", "running"))
    after = " AND (lane, handler_ref, tier) > (f.lane, f.handler_ref, f.tier)"
    return (
        "SELECT * FROM (WITH RECURSIVE fronts AS ("
        f"SELECT t.* FROM orbit_queue f, LATERAL ({next_group.format('')}) t WHERE {unfinished} > {running}"
        f" UNION ALL SELECT t.* FROM fronts f, LATERAL ({next_group.format(after)}) t) SELECT * FROM fronts) found"
    )
