"""Wakes parents whose children have all ended, and counts a task's children and unfinished descendants.

A waiting parent *watches* only its newest unfinished child (`orbit_wait.child_id`). When that one has ended, the parent
is woken, or watches the next. The children's states are read while the parent is locked, so it is woken even if its
last two children end concurrently.

Ending a child adds no work to its own transaction: a hint after the commit wakes the parent, and a sweep over all
waiting parents (`_overdue`) covers lost hints.

A tree can be of any size, so the count of descendants stops after `EXAMINED_MAX` tasks or `QUERIES_MAX` queries.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final, NamedTuple

from tasks_app.contract.child_counts import count_children
from tasks_app.databases import crash_points, dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.cancels.cancellation import CANCELABLE
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import lock
from tasks_app.domain.queries import reads
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import waits
from tasks_app.models import Task
from tasks_app.runtime.hints import Hint, HintKind, subscribe
from tasks_app.states import TaskState

SWEEP_ROWS = 20_000  # the most waiting parents that one step of the sweep checks
HINT_BATCH_SECONDS = 0.05  # between two checks of hints, so that a stream of them is checked in batches
FLOW_HANDLER = "orbit.flow"
_HINTS_MAX = 10_000  # further ones are left to the sweep

EXAMINED_MAX: Final = 2_000
QUERIES_MAX: Final = 100
_PARENTS_PER_QUERY: Final = 500


class ParentWaker:
    """Wakes waiting parents. A maintenance loop calls `step` every second, and whenever `wakeup` is set."""

    def __init__(self) -> None:
        self.wakeup = threading.Event()
        self._hinted: deque[str] = deque(maxlen=_HINTS_MAX)  # the IDs of parents of which a child has ended
        self._is_listening = False
        self._next_check_at = 0.0
        self._after = ""  # the child ID where the sweep continues

    def step(self) -> None:
        if not self._is_listening:
            self._is_listening = True
            subscribe(self._on_hint)
        failure: Exception | None = None
        for parent_id in [*self._from_hints(), *self._overdue()]:
            try:
                run_transaction(partial(_wake, parent_id=parent_id))
                crash_points.point("children.committed")
            except Exception as error:  # one failure must not block the other parents; the sweep retries it
                failure = error
        if failure is not None:
            raise failure

    def _on_hint(self, hint: Hint) -> None:
        if hint.kind is HintKind.CHILD_ENDED:
            self._hinted.append(hint.task_id)
            self.wakeup.set()

    def _from_hints(self) -> list[str]:
        if not self._hinted:
            return []
        time.sleep(max(0.0, self._next_check_at - time.monotonic()))
        self._next_check_at = time.monotonic() + HINT_BATCH_SECONDS
        hinted = sorted({self._hinted.popleft() for _ in range(len(self._hinted))})
        rows = _watched(f"child_id IS NOT NULL AND task_id IN ({dialect.placeholders(hinted)})", hinted)
        return [parent_id for parent_id, _, has_ended in rows if has_ended]

    def _overdue(self) -> list[str]:
        rows = _watched(f"child_id > %s ORDER BY child_id LIMIT {SWEEP_ROWS}", [self._after])
        self._after = max(child_id for _, child_id, _ in rows) if len(rows) == SWEEP_ROWS else ""
        return [parent_id for parent_id, _, has_ended in rows if has_ended]


def _watched(condition: str, params: Sequence[str]) -> Sequence[tuple[str, str, bool]]:
    """Returns (parent, watched child, whether it has ended or was pruned) for the waits that match an SQL condition.

    It takes no locks, because they would block a busy parent.
    """
    with reading() as tx:
        return tx.rows(
            "SELECT w.task_id, w.child_id, c.finished_at IS NOT NULL OR c.task_id IS NULL"
            f" FROM (SELECT task_id, child_id FROM orbit_wait WHERE {condition}) w"
            " LEFT JOIN orbit_task c ON c.task_id = w.child_id",
            params,
        )


def _wake(tx: Tx, *, parent_id: str) -> None:
    row = lock(tx, [parent_id]).get(parent_id)
    if row is None:
        return
    ledger = Ledger(tx)
    wait = waits.current(tx, row)
    next_child_id = None
    if wait is not None and wait.child_id is not None:
        next_child_id = waits.last_unfinished_child(tx, parent_id, up_to=wait.child_id)
        if next_child_id is None:
            waits.wake(ledger, row)
    waits.watch_child(ledger, parent_id, next_child_id)
    ledger.flush()
    crash_points.point("children.before_commit")


def is_flow(namespace_id: str, task_id: str) -> bool:
    return Task.objects.filter(task_id=task_id, namespace_id=namespace_id, handler__handler=FLOW_HANDLER).exists()


def flows_among(task_ids: Collection[str]) -> set[str]:
    handlers = with_ids(Task, task_ids).values_list("task_id", "handler__handler")
    return {task_id for task_id, handler in handlers if handler == FLOW_HANDLER}


class Unfinished(NamedTuple):
    cancelable: int
    unknown: int  # These stay unfinished after a cancel, until they are reconciled.
    is_complete: bool  # False if the count stopped at one of its limits


def child_counts(principal: Principal, task_id: str) -> dict[str, int]:
    reads.get(principal, task_id)  # checks access
    with reading() as tx:
        return count_children(tx.rows, task_id)


def count_unfinished(task_id: str) -> Unfinished:
    """Counts what a cancel of the task's tree would reach: all descendants, including those below a finished task."""
    states: Counter[str] = Counter()
    parents, queries = [task_id], 0
    canceled_unknown = 0  # UNKNOWN tasks that were already canceled, which another cancel would not change
    with reading() as tx:
        while parents and queries < QUERIES_MAX and states.total() <= EXAMINED_MAX:
            batch, parents = parents[:_PARENTS_PER_QUERY], parents[_PARENTS_PER_QUERY:]
            # Each row is (state, child, count, cancel requests). `child` is the ID of a child that has children of its
            # own, and is NULL for all others, which are therefore counted together by state.
            # The left join also counts links to pruned tasks. They use up the LIMIT, so without them the total would
            # not show that the query was cut short.
            rows = tx.rows(
                "SELECT t.state, (SELECT g.parent_id FROM orbit_child g WHERE g.parent_id = c.child_id LIMIT 1),"
                " COUNT(*), COUNT(t.cancel_requested_at)"
                f" FROM (SELECT child_id FROM orbit_child WHERE parent_id IN ({dialect.placeholders(batch)})"
                " ORDER BY parent_id DESC, child_id DESC LIMIT %s) c"
                " LEFT JOIN orbit_task t ON t.task_id = c.child_id GROUP BY 1, 2",
                [*batch, EXAMINED_MAX + 1 - states.total()],
            )
            queries += 1
            for state, child_with_children, count, requests in rows:
                if state == TaskState.UNKNOWN:
                    canceled_unknown += int(requests)
                states[state] += int(count)
                if child_with_children is not None:
                    parents.append(child_with_children)
    is_complete = not parents and states.total() <= EXAMINED_MAX
    cancelable = sum(states[state.value] for state in CANCELABLE) - canceled_unknown
    return Unfinished(cancelable, states[TaskState.UNKNOWN.value], is_complete)
