"""Periodic work for fairness keys: removes idle keys' rows, corrects the backlog rows, and stores the keys' order.

Backlog rows can go wrong in three ways. A row outlasts its tasks, for example when they begin to wait for a resource
key. A node crashes before it has written a share. Or tasks have no row, because they were changed outside the ledger.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

from django.db.models import Exists, OuterRef, QuerySet

from tasks_app.databases.index_hints import using_index, with_ids
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.fairness import backlogs, deferred
from tasks_app.domain.fairness.changes import Group, KeyChanges
from tasks_app.models import FairnessKey, KeyBacklog, Queue, ResourceKey, Task
from tasks_app.runtime.failure_backoff import FailureBackoff, short_lock_timeout
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import UNFINISHED, Lane, TaskState

QUEUES_PER_STEP: Final = 10
PAGE_ROWS: Final = 200
BLOCKED_KEYS_PER_STEP: Final = 20
EXPIRED_BATCH: Final = 500
PAUSE_RATIO: Final = 50  # The next page is checked after this many times the duration of a check.
PAUSE_SECONDS_MAX: Final = 30.0

_CLAIMABLE: Final = (Lane.OPEN, Lane.KEYED)

# `RankWriter` pauses for this many times the duration of a write, which includes the wait for the queue's lock. So with
# more nodes, each writes less often, and leaves the lock to submissions.
RANK_PAUSE_RATIO: Final = 4
RANK_PAUSE_SECONDS_MIN, RANK_PAUSE_SECONDS_MAX = 0.02, 2.0


class KeyUpkeep:
    def __init__(self) -> None:
        self._last_queue = ""  # Here and below, the position "" means the beginning.
        self._last_key: dict[str, str] = {}
        # By queue, where `_next_blocked_tasks` continues: after which fairness key, and how many tasks to skip.
        self._recheck_position: dict[str, tuple[str, int]] = {}
        self._paused_until: dict[str, float] = {}
        self._failing_queues: FailureBackoff[str] = FailureBackoff("queue")

    def step(self) -> bool:
        """Does one batch of each kind of work. Returns True if more is waiting and no failing queue is skipped."""
        expired = _expired_keys()
        expired_count = sum(len(key_refs) for key_refs in expired.values())
        has_more = expired_count == EXPIRED_BATCH
        with_keys = self._next_queues()
        skipped = self._failing_queues.skipped()
        for queue_id in sorted({*expired, *with_keys} - skipped):
            try:
                with short_lock_timeout():
                    if queue_id in expired:
                        run_transaction(partial(_delete_expired, queue_id=queue_id, key_refs=expired[queue_id]))
                    if queue_id in with_keys:
                        self._recheck_resource_keys(queue_id)
                        has_more |= self._check_page_if_due(queue_id)
            except Exception as error:
                self._failing_queues.failed(queue_id, error, queue_id=queue_id)
            else:
                self._failing_queues.succeeded(queue_id)
        return has_more and not self._failing_queues.skipped()

    def _next_queues(self) -> list[str]:
        queues = Queue.objects.filter(has_fairness_keys=True, queue_id__gt=self._last_queue).order_by("queue_id")
        queue_ids = list(queues.values_list("queue_id", flat=True)[:QUEUES_PER_STEP])
        self._last_queue = queue_ids[-1] if len(queue_ids) == QUEUES_PER_STEP else ""
        return queue_ids

    def _check_page_if_due(self, queue_id: str) -> bool:
        """Checks the next page of keys, and returns whether to continue at once.

        If several nodes serve the queue, its backlog rows always lag a little (`fairness/deferred.py`). Corrections
        would then keep taking the queue's lock, so there is a pause between pages.
        """
        if not deferred.applies_to(queue_id):
            self._paused_until.pop(queue_id, None)
            return self._check_page(queue_id)
        began = time.monotonic()
        if began >= self._paused_until.get(queue_id, began):
            self._check_page(queue_id)
            self._paused_until[queue_id] = began + min(PAUSE_RATIO * (time.monotonic() - began), PAUSE_SECONDS_MAX)
        return False

    def _check_page(self, queue_id: str) -> bool:
        """Corrects the backlog rows of the next keys. Returns True if a row was wrong and more keys follow."""
        after = self._last_key.pop(queue_id, "")
        with reading() as tx:
            changes, last_key = _read_page(tx, queue_id, after)
            is_wrong = bool(changes) and backlogs.is_out_of_date(tx, changes)
        if is_wrong:
            run_transaction(partial(_correct, queue_id=queue_id, changes=changes))
        is_empty_first_page = not after and not changes
        if last_key is not None:
            self._last_key[queue_id] = last_key
        elif is_empty_first_page and not _has_unfinished_keys(queue_id):
            run_transaction(partial(_clear_has_fairness_keys, queue_id=queue_id))
        return is_wrong and last_key is not None

    def _recheck_resource_keys(self, queue_id: str) -> None:
        """Schedules a recheck of the resource keys whose free permit is meant for a task that cannot start.

        Suppose that tasks A and B wait for one resource key, and that A is first, so only A is claimable. If a pause or
        limit stops A's fairness key, the permit stays unused. The recheck lets B pass A.
        """
        task_ids = self._next_blocked_tasks(queue_id)
        if not task_ids:
            return
        refs = set(with_ids(Task, task_ids).values_list("resource_id", flat=True))
        has_waiters = Exists(Task.objects.filter(resource=OuterRef("pk"), state=TaskState.READY, lane=Lane.HELD))
        to_recheck = list(
            ResourceKey.objects.filter(has_waiters, pk__in=refs, recheck_at=None).values_list("pk", flat=True)
        )
        if to_recheck:
            run_transaction(lambda tx: ResourceKey.objects.filter(pk__in=to_recheck).update(recheck_at=tx.now_us))

    def _next_blocked_tasks(self, queue_id: str) -> list[str]:
        """Returns the next tasks that have a free permit, but whose fairness key is blocked by a pause or limit."""
        after, skipped_tasks = self._recheck_position.pop(queue_id, ("", 0))
        blocked = KeyBacklog.objects.filter(queue_id=queue_id, opens_at__gt=backlogs.OPEN, lane=Lane.KEYED)
        blocked = blocked.filter(fairness_key__gt=after).order_by("fairness_key")
        keys = list(blocked.values_list("fairness_key", flat=True)[:BLOCKED_KEYS_PER_STEP])
        if not keys:
            return []
        tasks = _tasks().filter(queue_id=queue_id, state=TaskState.READY, fairness_key__in=keys, lane=Lane.KEYED)
        in_index_order = tasks.order_by("fairness_key", "handler_id", "tier", "dispatch_at")
        task_ids = list(in_index_order.values_list("pk", flat=True)[skipped_tasks : skipped_tasks + PAGE_ROWS])
        if len(task_ids) == PAGE_ROWS:
            self._recheck_position[queue_id] = after, skipped_tasks + PAGE_ROWS
        elif len(keys) == BLOCKED_KEYS_PER_STEP:
            self._recheck_position[queue_id] = keys[-1], 0
        return task_ids


def _expired_keys() -> dict[str, list[int]]:
    with reading() as tx:
        if not tx.has_due("orbit_fairness_key", "expires_at"):
            return {}
        rows = FairnessKey.objects.filter(expires_at__lte=tx.now_us).values_list("queue_id", "key_ref")
    expired: dict[str, list[int]] = defaultdict(list)
    for queue_id, key_ref in rows[:EXPIRED_BATCH]:
        expired[queue_id].append(key_ref)
    return expired


def _delete_expired(tx: Tx, queue_id: str, key_refs: Sequence[int]) -> None:
    _lock_queue(queue_id)
    FairnessKey.objects.filter(pk__in=key_refs, expires_at__lte=tx.now_us).delete()


def _read_page(tx: Tx, queue_id: str, after: str) -> tuple[KeyChanges, str | None]:
    """Returns what the backlog rows of the next keys should contain, and the last key if more may follow."""
    ready = _tasks().filter(queue_id=queue_id, state=TaskState.READY, fairness_key__gt=after).order_by("fairness_key")
    tasks = list(ready.values_list("fairness_key", "lane", "handler_id", "tier")[:PAGE_ROWS])
    backlog_rows = KeyBacklog.objects.filter(queue_id=queue_id, fairness_key__gt=after).order_by("fairness_key")
    stored_keys = list(backlog_rows.values_list("fairness_key", flat=True)[:PAGE_ROWS])

    task_keys = [str(key) for key, *_ in tasks]
    # If a read was cut off, the page ends there, so that both reads cover the same keys.
    cut_off_at = [keys[-1] for keys in (task_keys, stored_keys) if len(keys) == PAGE_ROWS]
    last_key = min(cut_off_at, default=None)
    changes = KeyChanges()
    for key in {*task_keys, *stored_keys}:
        if last_key is None or key <= last_key:
            changes.of(queue_id, key)  # This adds the key to those that are compared.
    for key, (_, lane, handler_ref, tier) in zip(task_keys, tasks, strict=True):
        has_read_all_its_tasks = last_key is None or key < last_key
        if lane in _CLAIMABLE and has_read_all_its_tasks:
            changes.note_claimable(queue_id, key, Group(lane, handler_ref, tier))
    if last_key is not None:  # The page may end among this key's tasks, so its groups are read separately.
        changes.of(queue_id, last_key).groups.update(_groups_of(tx, queue_id, last_key))
    return changes, last_key


def _groups_of(tx: Tx, queue_id: str, key: str) -> Iterator[Group]:
    """Yields the key's groups by seeks, so the cost does not depend on the number of tasks."""
    sql = (
        f"SELECT lane, handler_ref, tier FROM orbit_task{tx.dialect.force_index('task_of_fairness_key')}"
        " WHERE queue_id = %s AND state = 'READY' AND fairness_key = %s AND lane = %s AND {}"
        " ORDER BY handler_ref, tier LIMIT 1"
    )
    for lane in _CLAIMABLE:
        base: list[Any] = [queue_id, key, lane.value]
        group = Group(lane.value, handler_ref=-1, tier=0)  # sorts before every real group
        while True:
            next_tier, next_handler = tx.queries(
                (sql.format("handler_ref = %s AND tier > %s"), [*base, group.handler_ref, group.tier]),
                (sql.format("handler_ref > %s"), [*base, group.handler_ref]),
            )
            rows = next_tier or next_handler
            if not rows:
                break
            group = Group._make(rows[0])
            yield group


def _correct(tx: Tx, queue_id: str, changes: KeyChanges) -> None:
    """Recomputes the backlog rows, and wakes the claims, because a missing row may have hidden tasks from them.

    If a task was claimed after the page was read, this can write a row without tasks. The next claim removes that row.
    """
    backlogs.apply(tx, changes)
    hint = Hint(HintKind.LIMITS_CHANGED, namespace_id=Queue.objects.get(pk=queue_id).namespace_id, queue_id=queue_id)
    tx.after_commit(lambda: publish(hint))


def _clear_has_fairness_keys(tx: Tx, queue_id: str) -> None:
    _lock_queue(queue_id)  # A submit that has not committed yet marks the queue again when it gets this lock.
    if not _has_unfinished_keys(queue_id):
        Queue.objects.filter(pk=queue_id).update(has_fairness_keys=False)


def _has_unfinished_keys(queue_id: str) -> bool:
    """Whether an unfinished task has a fairness key. The test `> ""` matches every key, but not NULL."""
    return _tasks().filter(queue_id=queue_id, state__in=sorted(UNFINISHED), fairness_key__gt="").exists()


def _lock_queue(queue_id: str) -> None:
    Queue.objects.select_for_update().get(pk=queue_id)


def _tasks() -> QuerySet[Task]:
    return using_index(Task.objects.all(), "task_of_fairness_key")


class RankWriter:
    """Writes the changes to the keys' ranks that this server's claims have kept in memory."""

    def __init__(self) -> None:
        self._failing_queues: FailureBackoff[str] = FailureBackoff("queue")

    def step(self) -> None:
        """Sleeps after a write, so that further changes gather."""
        began = time.monotonic()
        self.write()
        pause_seconds = RANK_PAUSE_RATIO * (time.monotonic() - began)
        time.sleep(min(max(pause_seconds, RANK_PAUSE_SECONDS_MIN), RANK_PAUSE_SECONDS_MAX))
        if deferred.unwritten.queue_ids():
            deferred.unwritten.wakeup.set()

    def write(self) -> None:
        for queue_id in deferred.unwritten.queue_ids() - self._failing_queues.skipped():
            try:
                with short_lock_timeout():  # One locked queue must not delay the others.
                    _write_ranks(queue_id)
            except Exception as error:
                self._failing_queues.failed(queue_id, error, queue_id=queue_id)
            else:
                self._failing_queues.succeeded(queue_id)


def _write_ranks(queue_id: str) -> None:
    """Writes the turns, and counts each key's slots again.

    Adding this server's differences instead would count them twice if another server had recounted meanwhile.
    """
    batch = deferred.unwritten.of(queue_id)
    changes = KeyChanges()
    changes.queues[queue_id].turns.extend(batch.turns)
    for key in batch.keys:
        changes.of(queue_id, key)  # This marks the key as changed, so that `backlogs.apply` recounts its slots.
    run_transaction(partial(backlogs.apply, changes=changes))
    deferred.unwritten.remove(queue_id, batch)
