"""Finds the descendants that a cancel covers, one generation at a time (docs/internals/decisions/workflows.md).

The walk leaves out two kinds of task, with their descendants: a child that undoes its parent's work, and a debounced
task that a call from outside the tree still wants. To find the latter, it withdraws the tree's own calls from the
task's *merge*, the record of the calls that share it.

A walk that runs out of time stores the rest of its generation as a *remainder*, and the next call continues there. A
remainder only saves reading, so it is harmless to lose one.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from tasks_app import ids
from tasks_app.contract.child_counts import with_continued_originals
from tasks_app.databases import dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.merging import merged_calls
from tasks_app.domain.merging.merged_calls import MERGE_ID_SQL, Calls
from tasks_app.domain.queries.tree_links import in_batches, tasks_below
from tasks_app.domain.sequences import sequences
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import waits
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Descendant, Task
from tasks_app.models.bulk import CancelRemainder
from tasks_app.states import FINAL_STATES, LEASED, TaskState

_COLUMNS: Final = f"t.task_id, t.queue_id, t.state, t.replayed_as, t.superseded_by, {MERGE_ID_SQL}"
_WITHDRAWALS_MAX: Final = 200  # in one transaction

ABANDONED_AFTER_US: Final = 3600 * US_PER_SECOND


class Root(NamedTuple):
    """How to walk below one root."""

    follows_replays: bool  # whether the replays of descendants are covered too
    tags: tuple[str, ...]  # The calls with one of these tags are withdrawn too.


class Member(NamedTuple):
    task_id: str
    queue_id: str
    state: str
    replayed_as: str | None
    superseded_by: str | None
    merge_id: str | None
    root_id: str


def with_remainders(roots: Mapping[str, Root]) -> dict[str, Root]:
    stored: set[tuple[str, bool]] = set()
    for batch in in_batches(list(roots)):
        remainders = CancelRemainder.objects.filter(root_id__in=batch)
        stored.update(remainders.values_list("root_id", "follows_replays").distinct())
    return {root_id: root for root_id, root in roots.items() if (root_id, root.follows_replays) in stored}


def take_remainder(root_id: str, root: Root) -> list[str]:
    """Removes and returns the oldest batch of the root's remainder, or an empty list."""
    remainders = CancelRemainder.objects.filter(root_id=root_id, follows_replays=root.follows_replays)
    oldest = remainders.order_by("pk").first()
    if oldest is None:
        return []
    run_idempotent_transaction(lambda tx: CancelRemainder.objects.filter(pk=oldest.pk).delete())
    return list(json.loads(oldest.task_ids))


class TreeWalk:
    """One walk below several roots. Its dictionaries map task IDs to their roots.

    A generation has the children of `parents`, and the tasks in `by_id`, such as replays, which no such link leads to.
    """

    def __init__(self, principal: Principal, roots: Mapping[str, Root]) -> None:
        self._principal = principal
        self._roots = roots

    def generations(self, canceled_root_ids: Collection[str]) -> Iterator[list[Member]]:
        """Yields the descendants. It reads a generation only after the caller has handled the previous one."""
        parents = {task_id: task_id for task_id in self._roots} | self._continued_originals()
        # A canceled root may be a debounced call whose work a newer task has taken over.
        merge_ids = merged_calls.merge_ids(canceled_root_ids)
        _wanted, by_id = self._withdraw({task_id: (merge_id, task_id) for task_id, merge_id in merge_ids.items()})
        return self._descend(parents, by_id, set(canceled_root_ids), is_whole=True)

    def generations_from(self, task_ids: Sequence[str]) -> Iterator[list[Member]]:
        """Yields these descendants of the walk's only root, and then their descendants."""
        (root_id,) = self._roots
        return self._descend({}, dict.fromkeys(task_ids, root_id), set(), is_whole=False)

    def store_remainder(self, members: Sequence[Member], batch_size: int) -> None:
        """Stores the members in batches, except for the roots that have too few to be worth it.

        It also deletes the remainders of cancels that never returned.
        """
        by_root = defaultdict(list)
        for member in members:
            by_root[member.root_id].append(member.task_id)
        batches = [
            (root_id, batch)
            for root_id, task_ids in by_root.items()
            if len(task_ids) >= batch_size
            for batch in in_batches(task_ids, batch_size)
        ]

        def store(tx: Tx) -> None:
            rows = [
                CancelRemainder(ids.new_id(tx.now_us), root_id, self._roots[root_id].follows_replays, json.dumps(batch))
                for root_id, batch in batches
            ]
            CancelRemainder.objects.bulk_create(rows, batch_size=100)
            CancelRemainder.objects.filter(pk__lt=ids.id_floor(tx.now_us - ABANDONED_AFTER_US)).delete()

        if batches:
            run_idempotent_transaction(store)

    def _descend(
        self, parents: dict[str, str], by_id: dict[str, str], seen: set[str], *, is_whole: bool
    ) -> Iterator[list[Member]]:
        """`is_whole` means that the walk began at the roots, and not at a remainder."""
        has_met_ended_task = False
        while parents or by_id:
            members = [member for member in self._read(parents, by_id) if member.task_id not in seen]
            merged = {
                member.task_id: (member.merge_id, member.root_id)
                for member in members
                if member.merge_id is not None and self._principal.in_scope(member.queue_id)
            }
            wanted, by_id = self._withdraw(merged)
            generation = list({member.task_id: member for member in members if member.task_id not in wanted}.values())
            seen.update(member.task_id for member in generation)
            yield generation

            parents = {member.task_id: member.root_id for member in generation}
            for member in generation:
                has_met_ended_task |= member.state in FINAL_STATES
                if member.replayed_as and self._roots[member.root_id].follows_replays:
                    by_id[member.replayed_as] = member.root_id
            if is_whole and has_met_ended_task and not parents and not by_id:
                # Retention may have deleted an ended task before the walk read its children. It then links those to the
                # root, so look there once more.
                by_id, has_met_ended_task = self._relinked(seen), False

    def _continued_originals(self) -> dict[str, str]:
        """Returns the originals from which the roots have inherited children. Those children keep their old parent."""
        originals: dict[str, str] = {}
        for batch in in_batches([task_id for task_id, root in self._roots.items() if root.follows_replays]):
            replays = with_ids(Task, batch).filter(replayed_from__isnull=False).values_list("task_id", flat=True)
            for root_id in replays:
                with reading() as tx:
                    originals |= dict.fromkeys(with_continued_originals(tx.rows, root_id), root_id)
        return originals

    def _read(self, parents: Mapping[str, str], by_id: Mapping[str, str]) -> list[Member]:
        namespace_id = self._principal.namespace_id
        with reading() as tx:
            rows = tasks_below(tx, parents, _COLUMNS, where="t.namespace_id = %s", params=[namespace_id])
            members = [Member._make([*row, parents[upper_id]]) for upper_id, is_undo, *row in rows if not is_undo]
            for batch in in_batches(list(by_id)):
                named = tx.rows(
                    f"SELECT {_COLUMNS} FROM orbit_task t{tx.dialect.force_primary_key()}"
                    f" WHERE t.task_id IN ({dialect.placeholders(batch)})",
                    list(batch),
                )
                members += [Member._make([*row, by_id[row[0]]]) for row in named]
        return members

    def _withdraw(self, merged: Mapping[str, tuple[str, str]]) -> tuple[set[str], dict[str, str]]:
        """Withdraws the tree's calls. `merged` maps each task to the IDs of its merge and its root.

        Returns the shared tasks that other calls still want, and the others with their roots.
        """

        def withdraw(task_ids: Sequence[str], tx: Tx) -> None:
            for task_id in task_ids:
                merge_id, root_id = merged[task_id]
                merged_calls.withdraw(merge_id, task_id, Calls(tags=self._roots[root_id].tags, own_call=True))

        for batch in in_batches(sorted(merged), _WITHDRAWALS_MAX):
            run_idempotent_transaction(partial(withdraw, batch))
        # This reads after the commit, so that one of two concurrent cancels sees both withdrawals.
        root_ids = dict(merged.values())
        shared = merged_calls.shared_tasks(root_ids)
        wanted = {task.task_id for task in shared.values() if task.is_wanted}
        return wanted, {task.task_id: root_ids[merge_id] for merge_id, task in shared.items() if not task.is_wanted}

    def _relinked(self, seen: Collection[str]) -> dict[str, str]:
        """Returns the tasks that retention has linked to a root during the walk, when it deleted their parents."""
        relinked: dict[str, str] = {}
        for batch in in_batches(list(self._roots)):
            links = Descendant.objects.filter(ancestor_id__in=batch).values_list("task_id", "ancestor_id")
            relinked |= {task_id: root_id for task_id, root_id in links if task_id not in seen}
        return relinked


def defer_blockers(
    ledger: Ledger, rows: Sequence[TaskRow], *, with_descendants: Collection[str], parents_last: Collection[str]
) -> set[str]:
    """Returns the IDs of the blockers among locked, cancelable tasks, and keeps the first pass from waking them.

    The first pass may cancel a blocker's children, or the earlier tasks of its sequence. Either would normally wake it.
    It stays asleep instead, but only for `ABANDONED_AFTER_US`, in case the second pass never comes.

    `with_descendants` names the tasks whose descendants the cancel covers too. Those in `parents_last` count as
    blockers if they have children, so that they end after their descendants.
    """
    parents = _parents_among(ledger.tx, [row for row in rows if row.task_id in with_descendants])
    blocker_ids = sequences.with_successors(ledger.tx, rows) | parents.intersection(parents_last)
    for row in rows:
        has_resource_permit = row.state in LEASED and row.resource_ref is not None
        # A running parent must be stopped in the first pass, or it would go on submitting children.
        occupies_slot = row.state is TaskState.RUNNING and row.task_id not in parents
        if has_resource_permit or occupies_slot:
            blocker_ids.add(row.task_id)

    blockers = [row for row in rows if row.task_id in blocker_ids]
    abandoned_at = ledger.tx.now_us + ABANDONED_AFTER_US
    sequences.delay_turns(blockers, abandoned_at)
    for row in blockers:
        waits.ignore_children(ledger, row, abandoned_at)
    return blocker_ids


def _parents_among(tx: Tx, rows: Sequence[TaskRow]) -> set[str]:
    """Returns the tasks that have children, or may have inherited some."""
    parents = _with_children(tx, {row.task_id for row in rows if row.attempts})
    replays = [row for row in rows if row.replayed_from]
    original_ids = {task_id for row in replays for task_id in (row.replayed_from, row.first_task_id) if task_id}
    with_children = _with_children(tx, original_ids)
    heirs = {row.task_id for row in replays if row.steps or {row.replayed_from, row.first_task_id} & with_children}
    return parents | heirs


def _with_children(tx: Tx, task_ids: Collection[str]) -> set[str]:
    if not task_ids:
        return set()
    seek = f"SELECT parent_id FROM orbit_child{tx.dialect.force_index('child_of_parent')} WHERE parent_id = %s LIMIT 1"
    return {parent_id for (parent_id,) in tx.rows(tx.dialect.union_all([seek] * len(task_ids)), sorted(task_ids))}
