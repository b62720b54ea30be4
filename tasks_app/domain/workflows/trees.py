"""Cancels tasks together with their descendants (docs/internals/decisions/workflows.md).

A large cancel takes many transactions, and workers run between them. Canceling a blocker early could start a task that
the cancel has yet to reach, so blockers wait for the second pass. A pass reads each generation of descendants only
after it has handled the parents, so it misses no child. If time runs out, it stores the *remainder* of a generation
for a repeat of the cancel (`tree_walk.py`). Children that arrive later are left to `tree_marks.py`.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from itertools import takewhile
from typing import Final

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.cancels.cancellation import CANCELABLE, add_cancel, require_cancelable, was_requested
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, lock, require_visible, wrong_state
from tasks_app.domain.merging import merged_calls
from tasks_app.domain.merging.merged_calls import Calls
from tasks_app.domain.queries.tree_links import chains, in_batches
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows.children import flows_among
from tasks_app.domain.workflows.tree_marks import TREE_MARK, add_tree_mark, with_lost_attempt
from tasks_app.domain.workflows.tree_walk import Member, Root, TreeWalk, defer_blockers, take_remainder, with_remainders
from tasks_app.errors import FailedPrecondition, OrbitError
from tasks_app.models import Child, Task
from tasks_app.states import FINAL_STATES, TaskState

BATCH_TASKS_MAX: Final = 200
REFUSED_IDS_MAX: Final = 500


class Scope(Enum):
    """What a cancel covers, from the narrowest to the widest."""

    TASK = auto()  # the task alone; a flow counts as CHILDREN
    CHILDREN = auto()  # also the descendants that exist now
    TREE = auto()  # also their replays and the children submitted later; the task itself may have ended already


class Outcome(Enum):
    CANCELED = auto()
    REQUESTED = auto()  # Its worker was asked to stop, or its outcome is unknown.
    SKIPPED = auto()  # It is not in a state that can be canceled, the principal cannot see it, or it was spared.
    DEFERRED = auto()  # It needs the second pass. Repeat the cancel with `is_final`, after the first pass over others.
    UNFINISHED = auto()  # The caller's time limit (`is_over`) was reached. Repeat the same cancel.


_INCOMPLETE: Final = (Outcome.UNFINISHED, Outcome.DEFERRED)


@dataclass(frozen=True, slots=True)
class Cancel:
    actor: Actor
    reason: str | None = None
    scope: Scope = Scope.TASK
    revision: int | None = None
    is_final: bool = True  # False makes only the first pass, because the caller has further tasks to cancel.
    stops_running: bool = True  # False skips the task if it has started in the meantime.
    is_resumable: bool = False  # Cancel the task after its descendants, so that a filter still finds it after a crash.
    names_original: bool = False  # The caller named the task's original, whose `revision` has been checked.
    spares_root: bool = False  # Cancel only the descendants, whatever the task's state.
    requires_unfinished: bool = False  # The cancel is refused if the whole tree had ended without being canceled.
    calls: Calls = field(default_factory=Calls)  # the submissions to withdraw; the task stays if others want it

    @property
    def covers_tree(self) -> bool:
        return self.scope is Scope.TREE


@dataclass(slots=True)
class Cancellations:
    """The results of a cancel. The keys of its dictionaries are the IDs of roots."""

    outcomes: dict[str, Outcome] = field(default_factory=dict)
    errors: dict[str, OrbitError] = field(default_factory=dict)
    descendants: int = 0  # how many were canceled or asked to stop
    # by root: descendants in queues the principal may not use
    refused: dict[str, set[str]] = field(default_factory=dict)
    # The roots that `_spared_roots` has exempted. Unlike with `spares_root`, their descendants are left alone too.
    spared: set[str] = field(default_factory=set)
    too_late: dict[str, OrbitError] = field(default_factory=dict)  # the roots that had ended without being canceled
    # The roots with a descendant that is unfinished or canceled. Their cancel is not refused for being `too_late`.
    reached: set[str] = field(default_factory=set)
    # The roots with an ended task whose tree mark was held back, because the cancel could still be refused.
    unmarked: set[str] = field(default_factory=set)

    @property
    def refused_ids(self) -> list[str]:
        return sorted({task_id for task_ids in self.refused.values() for task_id in task_ids})[:REFUSED_IDS_MAX]

    def task_ids(self, outcome: Outcome) -> list[str]:
        return [task_id for task_id, its_outcome in self.outcomes.items() if its_outcome is outcome]

    def leading(self, task_ids: Sequence[str]) -> list[str]:
        """Returns the start of `task_ids`, up to the first task that is UNFINISHED or has no outcome."""
        return list(takewhile(lambda task_id: self.outcomes.get(task_id) not in (None, Outcome.UNFINISHED), task_ids))

    def update(self, later: Cancellations) -> None:
        self.outcomes |= later.outcomes
        self.errors |= later.errors
        self.descendants += later.descendants
        for root_id, task_ids in later.refused.items():
            self.refused.setdefault(root_id, set()).update(task_ids)
        self.spared |= later.spared
        self.too_late |= later.too_late
        self.reached |= later.reached
        self.unmarked |= later.unmarked


def cancel_task(principal: Principal, task_id: str, cancel: Cancel) -> Cancellations:
    done = cancel_tasks(principal, {task_id: cancel})
    if task_id in done.errors:
        raise done.errors[task_id]
    return done


def cancel_tasks(
    principal: Principal, cancels: Mapping[str, Cancel], *, is_over: Callable[[], bool] = lambda: False
) -> Cancellations:
    """Applies each task's cancel. Once `is_over()`, it leaves the remaining descendants to a repeat. Idempotent.

    The cancel of a replayed task applies to its latest replay, and to the descendants of the earlier ones if its scope
    includes any. The results are under the IDs that the caller named.
    """
    replayed = _replay_chains(principal, cancels)
    roots = {task_id: cancel for task_id, cancel in cancels.items() if task_id not in replayed}
    for task_id, (*originals, latest) in replayed.items():
        cancel = replace(cancels[task_id], names_original=True)
        if cancel.scope is not Scope.TASK:
            # `roots` comes last, so that an original that already has a cancel keeps it.
            roots = dict.fromkeys(originals, replace(cancel, spares_root=True)) | roots
        roots[latest] = max(roots.get(latest, cancel), cancel, key=lambda candidate: candidate.scope.value)
    done = _cancel_trees(principal, roots, is_over)

    named = Cancellations(descendants=done.descendants)
    repeats = {}
    for task_id in cancels:
        chain = [member for member in replayed.get(task_id, [task_id]) if member in roots]
        outcomes = [done.outcomes[member] for member in chain]
        named.outcomes[task_id] = next((outcome for outcome in _INCOMPLETE if outcome in outcomes), outcomes[-1])
        errors = [done.errors[member] for member in chain if member in done.errors]
        # Only a complete walk shows that a tree has nothing to cancel.
        found_nothing = named.outcomes[task_id] not in _INCOMPLETE and done.reached.isdisjoint(chain)
        if errors:
            named.errors[task_id] = errors[-1]
        elif cancels[task_id].requires_unfinished and chain[-1] in done.too_late and found_nothing:
            named.errors[task_id] = done.too_late[chain[-1]]
        elif named.outcomes[task_id] not in _INCOMPLETE and not done.unmarked.isdisjoint(chain):
            repeats[task_id] = replace(cancels[task_id], revision=None, requires_unfinished=False)
        for member in done.refused.keys() & chain:
            named.refused.setdefault(task_id, set()).update(done.refused[member])
    if repeats:
        named.update(cancel_tasks(principal, repeats, is_over=is_over))
    return named


def _replay_chains(principal: Principal, cancels: Mapping[str, Cancel]) -> dict[str, list[str]]:
    """Maps each replayed task to a list of itself and its successive replays.

    A task whose revision does not match is left out, so that the check under its lock refuses the cancel.
    """
    replayed = []
    for batch in in_batches([task_id for task_id, cancel in cancels.items() if not cancel.spares_root]):
        rows = with_ids(Task, batch).filter(replayed_as__isnull=False).values_list("pk", "namespace_id", "revision")
        for task_id, namespace_id, revision in rows:
            if namespace_id == principal.namespace_id and cancels[task_id].revision in (None, revision):
                replayed.append(task_id)
    return chains(replayed, "replayed_as")


def _cancel_trees(principal: Principal, cancels: Mapping[str, Cancel], is_over: Callable[[], bool]) -> Cancellations:
    flows = flows_among([task_id for task_id, cancel in cancels.items() if cancel.scope is Scope.TASK])
    cancels = dict(cancels)
    for task_id in flows:
        cancels[task_id] = replace(cancels[task_id], scope=Scope.CHILDREN)

    done = _Pass(principal, cancels, is_first=True).run(is_over)
    deferred = done.task_ids(Outcome.DEFERRED)
    if done.task_ids(Outcome.UNFINISHED):  # The second pass must not begin before the first is complete.
        done.outcomes |= dict.fromkeys(deferred, Outcome.UNFINISHED)
        return done
    final = {task_id: cancels[task_id] for task_id in deferred if cancels[task_id].is_final}
    second_pass = _Pass(principal, final, is_first=False)
    done.update(second_pass.run(is_over=lambda: False))
    return done


class _Pass:
    def __init__(self, principal: Principal, cancels: Mapping[str, Cancel], *, is_first: bool) -> None:
        self._principal = principal
        self._cancels = cancels
        self._is_first = is_first
        self._canceled_ids: set[str] = set()

    def run(self, is_over: Callable[[], bool]) -> Cancellations:
        done = Cancellations()
        for batch in in_batches(list(self._cancels), BATCH_TASKS_MAX):
            done.update(run_idempotent_transaction(partial(self._cancel_roots, batch)))
        roots = {
            task_id: Root(cancel.covers_tree, cancel.calls.tags)
            for task_id, cancel in self._cancels.items()
            if cancel.scope is not Scope.TASK and task_id not in done.errors and task_id not in done.spared
        }
        # A canceled root may be a debounced call whose work a newer task has taken over, which the walk must check.
        self._canceled_ids = set(done.task_ids(Outcome.CANCELED))
        # A large tree whose remainder was stored earlier comes last, so that it does not hold up the others.
        resumed = with_remainders(roots) if self._is_first else {}
        others = {task_id: root for task_id, root in roots.items() if task_id not in resumed}
        is_complete = self._walk(others, done, is_over)
        for root_id, root in resumed.items():
            is_complete = is_complete and self._continue_walk(root_id, root, done, is_over)
        if is_complete:
            self._walk(resumed, done, is_over)  # Only a whole walk shows that nothing is left.
        else:
            done.outcomes |= dict.fromkeys(resumed, Outcome.UNFINISHED)
        return done

    def _walk(self, roots: Mapping[str, Root], done: Cancellations, is_over: Callable[[], bool]) -> bool:
        """Returns False if the time ran out."""
        walk = TreeWalk(self._principal, roots)
        return self._cancel_generations(walk, walk.generations(self._canceled_ids & roots.keys()), done, is_over)

    def _continue_walk(self, root_id: str, root: Root, done: Cancellations, is_over: Callable[[], bool]) -> bool:
        walk = TreeWalk(self._principal, {root_id: root})
        while not (done.descendants and is_over()):
            task_ids = take_remainder(root_id, root)
            if not task_ids:
                return True
            if not self._cancel_generations(walk, walk.generations_from(task_ids), done, is_over):
                break
        return False

    def _cancel_generations(
        self, walk: TreeWalk, generations: Iterable[list[Member]], done: Cancellations, is_over: Callable[[], bool]
    ) -> bool:
        for generation in generations:
            members = sorted([*self._cancelable(generation, done), *self._ended_after_loss(generation)])
            for start in range(0, len(members), BATCH_TASKS_MAX):
                # A pass stops only after it has canceled a descendant, so that each repeat makes progress.
                if done.descendants and is_over():
                    walk.store_remainder(members[start:], BATCH_TASKS_MAX)
                    done.outcomes |= {member.root_id: Outcome.UNFINISHED for member in generation}
                    return False
                batch = members[start : start + BATCH_TASKS_MAX]
                done.update(run_idempotent_transaction(partial(self._cancel_descendants, batch)))
        return True

    def _cancelable(self, generation: Sequence[Member], done: Cancellations) -> list[Member]:
        """Returns the members that may be canceled, and notes in `done` which roots are `reached` or `refused`."""
        cancelable = []
        for member in generation:
            # With `superseded_by`, a task is CANCELED only because a later debounced call has replaced it.
            if member.state in CANCELABLE or (member.state == TaskState.CANCELED and member.superseded_by is None):
                done.reached.add(member.root_id)
            if member.state not in CANCELABLE:
                continue
            if self._principal.in_scope(member.queue_id):
                cancelable.append(member)
            else:
                done.refused.setdefault(member.root_id, set()).add(member.task_id)
        return cancelable

    def _ended_after_loss(self, generation: Sequence[Member]) -> list[Member]:
        """Returns the ended members that need a tree mark. They are rare, so the other ended ones are never locked."""
        ended = {
            member.task_id: member
            for member in generation
            if member.state in FINAL_STATES
            and self._cancels[member.root_id].covers_tree
            and self._principal.in_scope(member.queue_id)
        }
        return [ended[task_id] for task_id in with_lost_attempt(list(ended))]

    def _mark_ended(self, ledger: Ledger, rows: Iterable[TaskRow], root_ids: Mapping[str, str]) -> set[str]:
        """Marks the locked tasks that have ended, but may still get a child. Returns the roots that stay `unmarked`."""
        ended = {
            row.task_id: row
            for row in rows
            if row.state in FINAL_STATES and row.attempts and self._cancels[root_ids[row.task_id]].covers_tree
        }
        unmarked = set()
        for task_id in sorted(with_lost_attempt(list(ended))):
            cancel = self._cancels[root_ids[task_id]]
            if cancel.requires_unfinished:
                unmarked.add(root_ids[task_id])
            else:
                add_tree_mark(ledger, ended[task_id], cancel.reason)
        return unmarked

    def _cancel_roots(self, task_ids: Sequence[str], tx: Tx) -> Cancellations:
        done = Cancellations()
        ledger = Ledger(tx)
        # This keeps new calls from joining a task while its calls with a tag are withdrawn.
        merged_calls.lock_unique_keys_of([task_id for task_id in task_ids if self._cancels[task_id].calls.tags])
        locked = lock(tx, task_ids)
        accepted = []
        for task_id in task_ids:
            cancel = self._cancels[task_id]
            done.outcomes[task_id] = Outcome.SKIPPED
            try:
                row = require_visible(self._principal, locked.get(task_id))
                if self._is_first:
                    _check_root(row, cancel)
            except OrbitError as error:
                done.errors[task_id] = error
                continue
            if row.state in FINAL_STATES and row.state is not TaskState.CANCELED:
                message = f"a task that is {row.state.value} cannot be canceled"
                done.too_late[task_id] = wrong_state(row, "cannot be canceled", message)
            accepted.append(row)
        # Despite `spares_root`, a root that was already asked to stop takes part, so that it can get the tree mark.
        rows = [
            row for row in accepted if not self._cancels[row.task_id].spares_root or row.cancel_requested_at is not None
        ]
        done.spared = self._spared_roots(rows)
        # A bulk cancel selects its tasks again for the second pass, so a spared task gets its outcome only then.
        done.outcomes |= {task_id: Outcome.DEFERRED for task_id in done.spared if not self._cancels[task_id].is_final}
        rows = [row for row in rows if row.task_id not in done.spared]
        covered = [row for row in accepted if row.task_id not in done.spared]
        done.unmarked = self._mark_ended(ledger, covered, {task_id: task_id for task_id in task_ids})
        done.outcomes |= self._cancel_locked(ledger, rows, self._cancels)
        ledger.flush()
        return done

    def _spared_roots(self, rows: Sequence[TaskRow]) -> set[str]:
        """Withdraws the cancels' calls, and returns the locked roots that must not be canceled.

        A task is spared if other calls still want it. So is a child that undoes its parent's work, if the cancel
        selects it only by its tag or its parent, and not by the reference of its call.
        """
        calls_by_task = {
            row.task_id: self._cancels[row.task_id].calls
            for row in rows
            if self._cancels[row.task_id].calls != Calls() and row.state is not TaskState.CANCELED
        }
        withdrawn_from = []
        for task_id, merge_id in merged_calls.merge_ids(calls_by_task).items():
            if merged_calls.withdraw(merge_id, task_id, calls_by_task[task_id]):
                withdrawn_from.append(merge_id)
        wanted = {task.task_id for task in merged_calls.shared_tasks(withdrawn_from).values() if task.is_wanted}
        children = [row.task_id for row in rows if row.parent_task_id and row.task_id in calls_by_task]
        selected = [task_id for task_id in children if not calls_by_task[task_id].references]
        undoing = with_ids(Child, selected).filter(is_undo=True).values_list("pk", flat=True)
        return wanted.intersection(calls_by_task).union(undoing)

    def _cancel_descendants(self, members: Sequence[Member], tx: Tx) -> Cancellations:
        ledger = Ledger(tx)
        root_ids = {member.task_id: member.root_id for member in members}
        locked = lock(tx, root_ids).values()
        rows = [row for row in locked if row.state in CANCELABLE]
        not_yet_asked = {row.task_id for row in rows if row.cancel_requested_at is None}
        cancels = {task_id: self._cancels[root_id] for task_id, root_id in root_ids.items()}
        unmarked = self._mark_ended(ledger, locked, root_ids)
        outcomes = self._cancel_locked(ledger, rows, cancels)
        ledger.flush()
        deferred = {task_id for task_id, outcome in outcomes.items() if outcome is Outcome.DEFERRED}
        deferred_roots = {root_ids[task_id]: Outcome.DEFERRED for task_id in deferred}
        return Cancellations(deferred_roots, descendants=len(not_yet_asked - deferred), unmarked=unmarked)

    def _cancel_locked(
        self, ledger: Ledger, rows: Sequence[TaskRow], cancels: Mapping[str, Cancel]
    ) -> dict[str, Outcome]:
        blockers: set[str] = set()
        if self._is_first and not self._is_one_task():
            with_descendants = {row.task_id for row in rows if cancels[row.task_id].scope is not Scope.TASK}
            parents_last = {task_id for task_id, cancel in self._cancels.items() if cancel.is_resumable}
            cancelable = [row for row in rows if row.state in CANCELABLE]
            blockers = defer_blockers(ledger, cancelable, with_descendants=with_descendants, parents_last=parents_last)
        outcomes = dict.fromkeys(blockers, Outcome.DEFERRED)
        for row in rows:
            if row.task_id not in blockers:
                outcomes[row.task_id] = _cancel(ledger, row, cancels[row.task_id])
        return outcomes

    def _is_one_task(self) -> bool:
        """Whether the whole cancel concerns a single task, so that the order cannot matter."""
        if len(self._cancels) != 1:
            return False
        (cancel,) = self._cancels.values()
        return cancel.scope is Scope.TASK and cancel.is_final


def _check_root(row: TaskRow, cancel: Cancel) -> None:
    if row.state is TaskState.RUNNING and not cancel.stops_running:
        raise FailedPrecondition("the task has started since it was selected")
    is_tree_of_ended_task = cancel.covers_tree and cancel.revision is None and row.state in FINAL_STATES
    if not (cancel.spares_root or is_tree_of_ended_task):
        require_cancelable(row, None if cancel.names_original else cancel.revision)


def _cancel(ledger: Ledger, row: TaskRow, cancel: Cancel) -> Outcome:
    if was_requested(row):
        if cancel.covers_tree:
            add_tree_mark(ledger, row)
        return Outcome.REQUESTED
    if row.state in CANCELABLE:
        may_have_started = row.attempts > 0 or row.state is TaskState.UNKNOWN
        mark = {TREE_MARK: True} if cancel.covers_tree and may_have_started else None
        add_cancel(ledger, row, reason=cancel.reason, actor=cancel.actor, more_data=mark)
    elif row.state is not TaskState.CANCELED:
        return Outcome.SKIPPED
    # `add_cancel` has updated the row. A running task is still RUNNING, because its worker must stop it.
    return Outcome.CANCELED if row.state is TaskState.CANCELED else Outcome.REQUESTED
