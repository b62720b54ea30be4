"""Enforces resource keys: at most `resource_limit` tasks of a namespace with the same key run concurrently.

A READY task with a key is in lane KEYED (visible to claims) or HELD (hidden). For each queue and handler, only as many
waiting tasks are KEYED as the key has free permits. Held tasks therefore do not slow claims down, and a released permit
goes to the first task in order.

Lanes change only while the key's row is locked, so a task that commits just after a permit was released is not missed.
Rows of other tasks are locked with SKIP LOCKED, which keeps the lock order free of cycles. Maintenance rechecks a key
if any of its tasks were skipped.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from django.db.models import Exists, OuterRef

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.models import ResourceKey, Task
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import Lane, TaskState

Group = tuple[str, int]  # (queue_id, handler_ref)
_ORDER = "tier, dispatch_at, available_at, task_id"
_READY = TaskState.READY.value


class NoPermit(Exception):
    """A transaction tried to acquire more permits of a key than are free."""


class Changes:
    """A transaction's changes to keys: permits acquired and released, and groups whose waiting tasks changed."""

    def __init__(self) -> None:
        self.held: dict[int, int] = defaultdict(int)
        self.groups: dict[int, set[Group]] = defaultdict(set)

    def __bool__(self) -> bool:
        return bool(self.held)

    def note(self, resource_ref: int, *, held: int, group: Group | None) -> None:
        if held or group is not None:  # a start changes nothing, and need not wait for the key
            self.held[resource_ref] += held
        if group is not None:
            self.groups[resource_ref].add(group)


def settle(tx: Tx, changes: Changes) -> None:
    """Applies the changes key by key, in the order of their ids. Raises NoPermit when one has too few permits left."""
    for resource_ref, change in sorted(changes.held.items()):
        held, limit = _lock_key(tx, resource_ref)
        if change > 0 and held + change > limit:
            raise NoPermit(resource_ref)
        held = max(0, held + change)  # a counter that is too low must not stop the end of a task
        if change:
            tx.execute("UPDATE orbit_resource_key SET held = %s WHERE resource_ref = %s", [held, resource_ref])
        free, groups = max(0, limit - held), changes.groups[resource_ref]
        if change < 0:
            groups = {*_waiting_groups(tx, resource_ref), *groups}  # a released permit affects all waiting tasks
        elif change > 0:
            _close_beyond(tx, resource_ref, free)
        if (free or change < 0) and not _open_best(tx, resource_ref, groups, free):
            sql = "UPDATE orbit_resource_key SET recheck_at = %s WHERE resource_ref = %s AND recheck_at IS NULL"
            tx.execute(sql, [tx.now_us, resource_ref])


def recheck(tx: Tx, resource_ref: int) -> None:
    """Reassigns the lanes of all waiters of a key: after some were skipped, or the namespace's limit was changed."""
    held, limit = _lock_key(tx, resource_ref)
    free = max(0, limit - held)
    _close_beyond(tx, resource_ref, free)
    key = ResourceKey.objects.filter(pk=resource_ref)
    if _open_best(tx, resource_ref, set(_waiting_groups(tx, resource_ref)), free):
        key.update(recheck_at=None)
    hint = Hint(HintKind.PERMIT_FREED, namespace_id=key.get().namespace_id)
    tx.after_commit(lambda: publish(hint))


def mark_waiting_keys(tx: Tx, namespace_id: str) -> None:
    """Schedules a recheck of every key of the namespace that READY tasks wait for."""
    has_waiters = Exists(Task.objects.filter(resource=OuterRef("pk"), state=_READY))
    ResourceKey.objects.filter(has_waiters, namespace_id=namespace_id, recheck_at=None).update(recheck_at=tx.now_us)


def free_permits(tx: Tx, resource_ref: int, *, skip_locked: bool = False) -> int | None:
    """Locks the key and returns its free permits; with `skip_locked`, None if another transaction has locked it."""
    row = _key_row(tx, resource_ref, skip_locked=skip_locked)
    return None if row is None else max(0, row.limit - row.held)


def wanted_permits(task_ids: Sequence[str]) -> dict[str, tuple[int, int]]:
    """task_id -> (resource_ref, its free permits) of the tasks that have a key. Takes no locks."""
    tasks = Task.objects.filter(task_id__in=task_ids, resource__isnull=False)
    rows = tasks.values_list("task_id", "resource_id", "resource__namespace__resource_limit", "resource__held")
    return {task_id: (resource_ref, limit - held) for task_id, resource_ref, limit, held in rows}


def hold_back(tx: Tx, task_id: str) -> None:
    """Hides a locked KEYED task whose key turned out to be busy. The key must be locked."""
    _set_lane(tx, [task_id], Lane.KEYED, Lane.HELD)


class _KeyRow(NamedTuple):
    held: int
    limit: int


def _lock_key(tx: Tx, resource_ref: int) -> _KeyRow:
    row = _key_row(tx, resource_ref)
    assert row is not None, "a resource key that tasks refer to is never deleted"
    return row


def _key_row(tx: Tx, resource_ref: int, *, skip_locked: bool = False) -> _KeyRow | None:
    """Locks the key and returns how many permits are held and how many it has."""
    row = tx.row(
        "SELECT held, (SELECT resource_limit FROM orbit_namespace n WHERE n.namespace_id = k.namespace_id)"
        " FROM orbit_resource_key k WHERE resource_ref = %s"
        f"{dialect.for_update(tx.connection, skip_locked=skip_locked)}",
        [resource_ref],
    )
    if row is None:
        return None
    held, limit = row
    return _KeyRow(int(held), int(limit))


def _waiting_groups(tx: Tx, resource_ref: int) -> Iterable[Group]:
    """Returns the (queue, handler) pairs with HELD tasks, using one index seek per group regardless of its size."""
    index = dialect.force_index(tx.connection, "task_waiting_for_resource")
    sql = (
        f"SELECT queue_id, handler_ref FROM orbit_task{index} WHERE resource_ref = %s AND state = %s AND lane = %s"
        " AND {after} ORDER BY queue_id, handler_ref LIMIT 1"
    )
    base = [resource_ref, _READY, Lane.HELD.value]
    queue_id, handler_ref = "", -1
    while True:
        # Two seeks instead of a row comparison, which not every optimizer turns into a range.
        same_queue, next_queue = tx.queries(
            (sql.format(after="queue_id = %s AND handler_ref > %s"), [*base, queue_id, handler_ref]),
            (sql.format(after="queue_id > %s"), [*base, queue_id]),
        )
        if not (found := same_queue or next_queue):
            return
        queue_id, handler_ref = found[0]
        yield queue_id, handler_ref


def _open_best(tx: Tx, resource_ref: int, groups: Iterable[Group], free: int) -> bool:
    """Makes the first `free` waiters of each group KEYED and the others HELD; False if a locked one was skipped."""
    complete = True
    for queue_id, handler_ref in sorted(groups):
        index = dialect.force_index(tx.connection, "task_waiting_for_resource")
        arm = (
            f"SELECT task_id, lane, tier, dispatch_at, available_at FROM orbit_task{index}"
            " WHERE resource_ref = %s AND state = %s AND lane = %s AND queue_id = %s AND handler_ref = %s"
            f" ORDER BY {_ORDER} LIMIT %s"
        )
        params: list[object] = []
        for lane, limit in ((Lane.KEYED, free + 8), (Lane.HELD, free)):
            params += [resource_ref, _READY, lane.value, queue_id, handler_ref, limit]
        rows = tx.rows(f"{dialect.union_all(tx.connection, [arm, arm])} ORDER BY {_ORDER}", params)
        first = {task_id for task_id, *_ in rows[:free]}
        to_close = [task_id for task_id, lane, *_ in rows if lane == Lane.KEYED and task_id not in first]
        to_open = [task_id for task_id, lane, *_ in rows if lane == Lane.HELD and task_id in first]
        _move_unlocked(tx, to_close, Lane.KEYED, Lane.HELD)
        complete &= _move_unlocked(tx, to_open, Lane.HELD, Lane.KEYED)
    return complete


def _close_beyond(tx: Tx, resource_ref: int, free: int) -> None:
    """A permit was taken: in each group only the first `free` waiters may stay KEYED."""
    index = dialect.force_index(tx.connection, "task_waiting_for_resource")
    rows = tx.rows(
        f"SELECT task_id, queue_id, handler_ref FROM orbit_task{index}"
        f" WHERE resource_ref = %s AND state = %s AND lane = %s ORDER BY queue_id, handler_ref, {_ORDER}",
        [resource_ref, _READY, Lane.KEYED.value],
    )
    seen: dict[Group, int] = defaultdict(int)
    close: list[str] = []
    for task_id, queue_id, handler_ref in rows:
        seen[queue_id, handler_ref] += 1
        if seen[queue_id, handler_ref] > free:
            close.append(task_id)
    # If a claim has locked a skipped task, it finds that no permit is free when it locks the key.
    _move_unlocked(tx, close, Lane.KEYED, Lane.HELD)


def _move_unlocked(tx: Tx, task_ids: Sequence[str], before: Lane, after: Lane) -> bool:
    """Moves the tasks that can be locked without waiting to another lane; False if any was skipped."""
    if not task_ids:
        return True
    rows = tx.rows(
        f"SELECT task_id FROM orbit_task WHERE task_id IN ({dialect.placeholders(task_ids)}) AND state = %s"
        f" AND lane = %s ORDER BY task_id{dialect.for_update(tx.connection, skip_locked=True)}",
        [*sorted(task_ids), _READY, before.value],
    )
    _set_lane(tx, [task_id for (task_id,) in rows], before, after)
    return len(rows) == len(task_ids)


def _set_lane(tx: Tx, task_ids: Sequence[str], before: Lane, after: Lane) -> None:
    if task_ids:
        tx.execute(
            f"UPDATE orbit_task SET lane = %s WHERE task_id IN ({dialect.placeholders(task_ids)})"
            " AND state = %s AND lane = %s",
            [after.value, *task_ids, _READY, before.value],
        )
