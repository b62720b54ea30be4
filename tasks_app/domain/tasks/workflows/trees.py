"""Cancels everything that is unfinished in the tree of a task: itself, its descendants and their replays.

A running task can still submit children. Its CANCEL_REQUESTED event is therefore marked, and its later children are
canceled on arrival. Each generation is read after its parents were canceled, so one pass misses nothing.
"""

import json
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain.audit import SYSTEM, Actor
from tasks_app.domain.tasks.cancellation import CANCELABLE, add_cancel
from tasks_app.domain.tasks.reads import children_sql
from tasks_app.domain.tasks.replay_order import in_batches
from tasks_app.domain.tasks.rows import TaskRow, lock, lock_own
from tasks_app.domain.tasks.standing_cancels import Criteria, Order
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tasks.workflows.children import CANCEL_BATCH
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Event, Task
from tasks_app.shared.child_counts import with_continued_originals
from tasks_app.states import FINAL_STATES, EventType, TaskState

_MARK: Final = "tree"


class _Member(NamedTuple):
    task_id: str
    queue_id: str
    state: str
    replayed_as: str | None


def cancel_tree(principal: Principal, task_id: str, *, reason: str | None, actor: Actor) -> None:
    """Cancels a task unless it has ended, and its descendants except UNKNOWN ones. Idempotent.

    Raises, before any change, NotFound, PermissionDenied, and FailedPrecondition if the task is UNKNOWN.
    """

    def cancel_root(tx: Tx) -> None:
        row, ledger = lock_own(tx, principal, task_id), Ledger(tx)
        if row.state not in FINAL_STATES:
            _add_cancel(ledger, row, reason, actor)
        ledger.flush()

    def cancel_descendants(task_ids: Sequence[str], tx: Tx) -> None:
        ledger = Ledger(tx)
        for row in lock(tx, task_ids).values():
            if row.state in CANCELABLE and principal.in_scope(row.queue_id):
                _add_cancel(ledger, row, reason, actor)
        ledger.flush()

    if principal.queue_scope is not None:
        for queue_id in {one.queue_id for generation in _generations(principal, task_id) for one in generation}:
            principal.require_queue(queue_id)
    run_idempotent_transaction(cancel_root)
    for generation in _generations(principal, task_id):
        for batch in in_batches(sorted(one.task_id for one in generation), CANCEL_BATCH):
            run_idempotent_transaction(partial(cancel_descendants, batch))


def cancel_of_late_child(parent: TaskRow | None) -> Order | None:
    """Returns the cancel that covers a new child of this locked task, if its tree was canceled."""
    if parent is None or parent.cancel_requested_at is None:
        return None
    request = _latest_request(parent)
    return Order(parent.cancel_requested_at, Criteria(), SYSTEM, request.get("reason")) if _MARK in request else None


def _add_cancel(ledger: Ledger, row: TaskRow, reason: str | None, actor: Actor) -> None:
    if row.state is not TaskState.RUNNING or row.cancel_requested_at is None:
        add_cancel(ledger, row, revision=row.revision, reason=reason, actor=actor, request_data={_MARK: True})
    elif _MARK not in (earlier := _latest_request(row)):
        ledger.note(row, event=EventType.CANCEL_REQUESTED, data=earlier | {_MARK: True})


def _latest_request(row: TaskRow) -> dict[str, Any]:
    requests = Event.objects.filter(task_id=row.task_id, type=EventType.CANCEL_REQUESTED).order_by("-revision")
    return dict(json.loads(requests.values_list("data", flat=True).first() or "{}"))


def _generations(principal: Principal, task_id: str) -> Iterator[list[_Member]]:
    """Yields the cancelable descendants, level by level. A replay is one level below its original."""
    columns = ", ".join(f"t.{name}" for name in _Member._fields)
    with reading() as tx:
        parents = with_continued_originals(tx.rows, task_id)
    replays: list[str] = []
    while parents:
        rows: list[Any] = []
        with reading() as tx:
            for batch in in_batches(parents):
                rows += tx.rows(
                    f"SELECT {columns} FROM {children_sql(tx)} WHERE c.parent_id IN ({dialect.placeholders(batch)})"
                    " AND t.namespace_id = %s AND t.replayed_from IS NULL",
                    [*batch, principal.namespace_id],
                )
        for batch in in_batches(replays):
            rows += with_ids(Task, batch).values_list(*_Member._fields)
        members = [_Member._make(row) for row in rows]
        yield [one for one in members if one.state in CANCELABLE]
        parents = [one.task_id for one in members]
        replays = [one.replayed_as for one in members if one.replayed_as]
