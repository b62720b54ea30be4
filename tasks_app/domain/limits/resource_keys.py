"""Enforces resource keys: at most `resource_limit` tasks of a namespace with the same key run concurrently.

Thousands of READY tasks may wait for one key, and claims must not step over all those *waiters*. So most are *hidden*
in the lane HELD. As many as the key has free permits are *opened*, by moving them to the lane KEYED. A worker claims
only from certain queues and handlers, so that many are opened in each *group* with the same queue and handler.

Lanes change only while the key's row is locked, so a task that commits just after a permit was released is not missed.
Waiters are locked with SKIP LOCKED, which keeps the lock order free of cycles. If a waiter that should be opened is
skipped, the key gets a `recheck_at`, and a sweep calls `recheck`.

A `resource_ref` is the ID of a key's row. Its column `held`, unlike the lane HELD, counts the permits in use.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from django.db.models import Exists, OuterRef

from tasks_app.databases import dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.limits import key_gates
from tasks_app.limits import RESOURCE_WAITERS_SEARCHED_MAX
from tasks_app.models import ResourceKey, Task
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import HOLDS_RESOURCE_KEY, Lane, TaskState

Group = tuple[str, int]  # (queue_id, handler_ref)
_ORDER = "tier, dispatch_at, available_at, task_id"
_READY = TaskState.READY.value
_EXTRA_KEYED_WAITERS = 8  # read beyond those that are needed, so that surplus KEYED waiters are found and hidden


class NoPermit(Exception):
    """A transaction tried to acquire more permits of a key than are free."""


class Opened(NamedTuple):
    queue_id: str
    fairness_key: str | None
    handler_ref: int
    tier: int


class Changes:
    """Collects a transaction's changes by `resource_ref`. The ledger writes them with `update_permits`."""

    def __init__(self) -> None:
        self.held: dict[int, int] = defaultdict(int)  # the permits taken, less those released
        # The part of `held` that may exceed the limit: a task that becomes UNKNOWN may still be running.
        self.forced: dict[int, int] = defaultdict(int)
        self.groups: dict[int, set[Group]] = defaultdict(set)  # those that have gained or lost a waiter

    def __bool__(self) -> bool:
        return bool(self.held)

    def note(self, resource_ref: int, *, held: int, group: Group | None) -> None:
        # `update_permits` locks every key with an entry, even 0, so none is made if nothing changes.
        if held or group is not None:
            self.held[resource_ref] += held
        if group is not None:
            self.groups[resource_ref].add(group)

    def note_move(self, resource_ref: int, group: Group, before: TaskState, to: TaskState) -> None:
        permits_taken = (to in HOLDS_RESOURCE_KEY) - (before in HOLDS_RESOURCE_KEY)
        starts_or_stops_waiting = TaskState.READY in (before, to)
        self.note(resource_ref, held=permits_taken, group=group if starts_or_stops_waiting else None)
        if to is TaskState.UNKNOWN:
            self.forced[resource_ref] += permits_taken

    def update_permits(self, tx: Tx) -> list[Opened]:
        """Writes the permits in use, and moves waiters between lanes to match. Returns the tasks that it has opened."""
        opened: list[Opened] = []
        for resource_ref, change in sorted(self.held.items()):
            held, limit = _lock_key(tx, resource_ref)
            requested = change - self.forced[resource_ref]
            if requested > 0 and held + requested > limit:
                raise NoPermit(resource_ref)
            held = max(0, held + change)  # A counter that is too low must not keep a task from finishing.
            if change:
                tx.execute("UPDATE orbit_resource_key SET held = %s WHERE resource_ref = %s", [held, resource_ref])
            free = max(0, limit - held)
            opened += _update_lanes(tx, resource_ref, self.groups[resource_ref], held_change=change, free=free)
        return opened


class Permits:
    """The free permits of the resource keys that one claim has locked."""

    def __init__(self, tx: Tx, *, wait: bool) -> None:
        self._tx = tx
        self._wait = wait
        self._free: dict[int, int | None] = {}  # by resource key; None if another transaction has locked the key

    @property
    def has_resource_keys(self) -> bool:
        return bool(self._free)

    @property
    def skipped_a_resource_key(self) -> bool:
        return None in self._free.values()

    def lock(self, resource_refs: set[int]) -> None:
        """Locks the keys in id order.

        In a later call, waiting for a key that sorts before a locked one could deadlock. So if another transaction has
        locked such a key, it is skipped, and that transaction updates the key's waiters.
        """
        highest_locked = max((ref for ref, free in self._free.items() if free is not None), default=0)
        for ref in sorted(resource_refs - self._free.keys()):
            skip_locked = not self._wait or ref < highest_locked
            self._free[ref] = free_permits(self._tx, ref, skip_locked=skip_locked)

    def acquire(self, resource_ref: int, task_id: str) -> bool:
        """Takes a permit for a locked task. If the key has none, the task is hidden from claims."""
        free = self._free[resource_ref]
        if free is None:
            return False
        if free == 0:
            _set_lane(self._tx, [task_id], Lane.KEYED, Lane.HELD)
            return False
        self._free[resource_ref] = free - 1
        return True


def _update_lanes(tx: Tx, resource_ref: int, groups: set[Group], *, held_change: int, free: int) -> list[Opened]:
    has_released = held_change < 0
    if has_released:
        groups = {*_waiting_groups(tx, resource_ref), *groups}  # A released permit affects all waiters.
    elif held_change > 0:
        _hide_excess_waiters(tx, resource_ref, free)
    # After a release, the groups are checked even without a free permit, which hides any KEYED waiters.
    if not free and not has_released:
        return []
    moved = _open_first_waiters(tx, resource_ref, groups, free)
    if not moved.is_complete:
        sql = "UPDATE orbit_resource_key SET recheck_at = %s WHERE resource_ref = %s AND recheck_at IS NULL"
        tx.execute(sql, [tx.now_us, resource_ref])
    return moved.tasks


def recheck(tx: Tx, resource_ref: int) -> list[Opened]:
    held, limit = _lock_key(tx, resource_ref)
    free = max(0, limit - held)
    _hide_excess_waiters(tx, resource_ref, free)
    key = ResourceKey.objects.filter(pk=resource_ref)
    moved = _open_first_waiters(tx, resource_ref, set(_waiting_groups(tx, resource_ref)), free)
    if moved.is_complete:
        key.update(recheck_at=None)
    hint = Hint(HintKind.PERMIT_FREED, namespace_id=key.get().namespace_id)
    tx.after_commit(lambda: publish(hint))
    return moved.tasks


def mark_waiting_keys(tx: Tx, namespace_id: str) -> None:
    """Has a sweep recheck the namespace's keys that have waiters, after its limit or its policy has changed."""
    has_waiters = Exists(Task.objects.filter(resource=OuterRef("pk"), state=_READY))
    ResourceKey.objects.filter(has_waiters, namespace_id=namespace_id, recheck_at=None).update(recheck_at=tx.now_us)


def free_permits(tx: Tx, resource_ref: int, *, skip_locked: bool = False) -> int | None:
    """Locks the key. With `skip_locked`, returns None if another transaction has locked it."""
    row = _key_row(tx, resource_ref, skip_locked=skip_locked)
    return None if row is None else max(0, row.limit - row.held)


def wanted_permits(task_ids: Sequence[str]) -> dict[str, tuple[int, int]]:
    """Returns (resource_ref, free permits) by task ID. Takes no locks."""
    tasks = with_ids(Task, task_ids).filter(resource__isnull=False)
    rows = tasks.values_list("task_id", "resource_id", "resource__namespace__resource_limit", "resource__held")
    return {task_id: (resource_ref, limit - held) for task_id, resource_ref, limit, held in rows}


class _KeyRow(NamedTuple):
    held: int
    limit: int


class _Waiter(NamedTuple):
    task_id: str
    lane: int
    fairness_key: str | None


class _Moved(NamedTuple):
    tasks: list[Opened]
    is_complete: bool  # False if a locked task was skipped


def _lock_key(tx: Tx, resource_ref: int) -> _KeyRow:
    row = _key_row(tx, resource_ref)
    assert row is not None, "a resource key that tasks refer to is never deleted"
    return row


def _key_row(tx: Tx, resource_ref: int, *, skip_locked: bool = False) -> _KeyRow | None:
    query = (
        "SELECT held, (SELECT resource_limit FROM orbit_namespace n WHERE n.namespace_id = k.namespace_id)"
        " FROM orbit_resource_key k WHERE resource_ref = %s"
        f"{tx.dialect.for_update(skip_locked=skip_locked)}",
        [resource_ref],
    )
    # On PostgreSQL, the query runs twice, so that its subquery sees a limit that was changed during the lock wait.
    rows = tx.queries(*tx.dialect.with_current_subqueries(query))[-1]
    if not rows:
        return None
    held, limit = rows[0]
    return _KeyRow(int(held), int(limit))


def _waiting_groups(tx: Tx, resource_ref: int) -> Iterable[Group]:
    """Finds the groups with hidden waiters, with one index lookup per group regardless of its size."""
    index = tx.dialect.force_index("task_waiting_for_resource")
    sql = (
        f"SELECT queue_id, handler_ref FROM orbit_task{index} WHERE resource_ref = %s AND state = %s AND lane = %s"
        " AND {after} ORDER BY queue_id, handler_ref LIMIT 1"
    )
    base = [resource_ref, _READY, Lane.HELD.value]
    queue_id, handler_ref = "", -1
    while True:
        # Not every optimizer turns a row comparison into a range, so there are two queries.
        same_queue, next_queue = tx.queries(
            (sql.format(after="queue_id = %s AND handler_ref > %s"), [*base, queue_id, handler_ref]),
            (sql.format(after="queue_id > %s"), [*base, queue_id]),
        )
        rows = same_queue or next_queue
        if not rows:
            return
        queue_id, handler_ref = rows[0]
        yield queue_id, handler_ref


def _open_first_waiters(tx: Tx, resource_ref: int, groups: Iterable[Group], free: int) -> _Moved:
    """Opens the first `free` waiters of each group, and hides the others."""
    opened: list[Opened] = []
    is_complete = True
    for queue_id, handler_ref in sorted(groups):
        group = (queue_id, handler_ref)
        waiters = _first_waiters(tx, resource_ref, group, free)
        first = set(waiters[:free])
        allowed = _allowed_by_fairness_keys(tx, queue_id, waiters[:free])
        if len(allowed) < len(first):
            # A waiter whose fairness key is paused or at its limit would leave the permit unused. So the first waiters
            # that can start are opened too.
            waiters = _first_waiters(tx, resource_ref, group, free + RESOURCE_WAITERS_SEARCHED_MAX)
            first.update(_allowed_by_fairness_keys(tx, queue_id, waiters)[:free])
        to_hide = [waiter.task_id for waiter in waiters if waiter.lane == Lane.KEYED and waiter not in first]
        to_open = [waiter.task_id for waiter in waiters if waiter.lane == Lane.HELD and waiter in first]
        _move_unlocked(tx, to_hide, Lane.KEYED, Lane.HELD)
        moved = _move_unlocked(tx, to_open, Lane.HELD, Lane.KEYED)
        opened += moved.tasks
        is_complete &= moved.is_complete
    return _Moved(opened, is_complete)


def _first_waiters(tx: Tx, resource_ref: int, group: Group, count: int) -> list[_Waiter]:
    index = tx.dialect.force_index("task_waiting_for_resource")
    arm = (
        f"SELECT task_id, lane, fairness_key, tier, dispatch_at, available_at FROM orbit_task{index}"
        " WHERE resource_ref = %s AND state = %s AND lane = %s AND queue_id = %s AND handler_ref = %s"
        f" ORDER BY {_ORDER} LIMIT %s"
    )
    params: list[object] = []
    for lane, limit in ((Lane.KEYED, count + _EXTRA_KEYED_WAITERS), (Lane.HELD, count)):
        params += [resource_ref, _READY, lane.value, *group, limit]
    rows = tx.rows(f"{tx.dialect.union_all([arm, arm])} ORDER BY {_ORDER}", params)
    return [_Waiter(task_id, lane, fairness_key) for task_id, lane, fairness_key, *_ in rows]


def _allowed_by_fairness_keys(tx: Tx, queue_id: str, waiters: Sequence[_Waiter]) -> list[_Waiter]:
    gates = key_gates.read(tx, queue_id, {waiter.fairness_key for waiter in waiters if waiter.fairness_key is not None})
    closed_keys = {key for key, gate in gates.items() if gate.closed_reason(tx.now_us) is not None}
    return [waiter for waiter in waiters if waiter.fairness_key not in closed_keys]


def _hide_excess_waiters(tx: Tx, resource_ref: int, free: int) -> None:
    index = tx.dialect.force_index("task_waiting_for_resource")
    rows = tx.rows(
        f"SELECT task_id, queue_id, handler_ref FROM orbit_task{index}"
        f" WHERE resource_ref = %s AND state = %s AND lane = %s ORDER BY queue_id, handler_ref, {_ORDER}",
        [resource_ref, _READY, Lane.KEYED.value],
    )
    waiter_counts: dict[Group, int] = defaultdict(int)
    to_hide: list[str] = []
    for task_id, queue_id, handler_ref in rows:
        waiter_counts[queue_id, handler_ref] += 1
        if waiter_counts[queue_id, handler_ref] > free:
            to_hide.append(task_id)
    # A locked task is skipped and stays KEYED. That is safe: a claim checks for a free permit when it locks the key.
    _move_unlocked(tx, to_hide, Lane.KEYED, Lane.HELD)


def _move_unlocked(tx: Tx, task_ids: Sequence[str], before: Lane, after: Lane) -> _Moved:
    """Moves the tasks to another lane, except those that another transaction has locked."""
    if not task_ids:
        return _Moved([], is_complete=True)
    rows = tx.rows(
        f"SELECT task_id, {', '.join(Opened._fields)} FROM orbit_task{tx.dialect.force_primary_key()}"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)}) AND state = %s"
        f" AND lane = %s ORDER BY task_id{tx.dialect.for_update(skip_locked=True)}",
        [*sorted(task_ids), _READY, before.value],
    )
    _set_lane(tx, [task_id for task_id, *_ in rows], before, after)
    return _Moved([Opened._make(columns) for _, *columns in rows], is_complete=len(rows) == len(task_ids))


def _set_lane(tx: Tx, task_ids: Sequence[str], before: Lane, after: Lane) -> None:
    if task_ids:
        tx.execute(
            f"UPDATE orbit_task{tx.dialect.force_primary_key()} SET lane = %s"
            f" WHERE task_id IN ({dialect.placeholders(task_ids)}) AND state = %s AND lane = %s",
            [after.value, *task_ids, _READY, before.value],
        )
