"""Finds and deletes the tasks that ended more than `ORBIT_RETAIN_TASKS` ago, and the expired dead letters.

A tree of tasks stays usable while parts of it are deleted (docs/internals/decisions/history.md). A project knows a tree
by its top's ID, so the top stays while any descendant is live. The tasks below it are deleted as usual. Their outcomes
are added to their parents' counts, and their descendants are *linked* to the nearest remaining ancestor, so that a
cancel still finds them. So if each task submits the next one forever, only the first and the recent ones are kept.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.db.models import F, OuterRef, Subquery

from tasks_app.contract.child_counts import by_outcome
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain import audit
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.records import stopped
from tasks_app.domain.queries.tree_links import Ancestor, ancestors_of, chains, in_batches, tasks_below
from tasks_app.domain.retention import kind
from tasks_app.domain.retention.kind import US_PER_DAY, Found, assumed_now, delete_statement
from tasks_app.domain.retention.pacing import ROWS_MAX
from tasks_app.domain.workflows.inheritance import NEVER_STARTED
from tasks_app.limits import KIB
from tasks_app.models import Child, Descendant, PrunedChildren, SequencePlace, Step, Task
from tasks_app.states import Steps, TaskState

STEP_ROWS_MAX: Final = 5_000  # that one batch deletes, unless a single task has more
STEP_BYTES_MAX: Final = 16 * KIB * KIB
# Whether the task `t` has a child, or a descendant that is linked to it.
_HAS_LINKS: Final = (
    "(SELECT g.parent_id FROM orbit_child g WHERE g.parent_id = t.task_id LIMIT 1) IS NOT NULL"
    " OR (SELECT g.ancestor_id FROM orbit_descendant g WHERE g.ancestor_id = t.task_id LIMIT 1) IS NOT NULL"
)


class _OldTask(NamedTuple):
    task_id: str
    finished_at: int | None
    attempts: int
    attention: str | None  # Among ended tasks, only dead letters and stopped workflows have it.
    sequence_key: str | None
    replayed_as: str | None
    steps: int
    state: str


def dead_letters_days() -> int:
    return max(settings.ORBIT.retain_tasks_days, settings.ORBIT.retain_dead_letters_days)


def find_tasks(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Reads up to `size` tasks that come after the ID `after`, and returns those that can be deleted."""
    # The time comes from `cutoff` instead of the clock, because `is_behind` asks what was overdue a day ago.
    now_us = assumed_now(cutoff, settings.ORBIT.retain_tasks_days)
    columns = "finished_at, attempts, attention, sequence_key, replayed_as, steps, state"
    rows, continue_after = kind.oldest_rows(tx, "orbit_task", "task_id", columns, after, cutoff, size)
    tasks = [_OldTask(*row) for row in rows]
    stopped_ids = stopped.among([task.task_id for task in tasks if stopped.may_apply(task.state, task.steps)])
    tasks = [task._replace(attention=stopped.ATTENTION) if task.task_id in stopped_ids else task for task in tasks]

    needed = _with_existing_replay(tasks) | _halting_a_sequence(tasks)
    expired = [task for task in tasks if _has_expired(task, now_us) and task.task_id not in needed]
    live_tops = _with_live_descendants(tx, expired, now_us)
    expired = [task for task in expired if task.task_id not in live_tops]
    task_ids = _first_within_attempt_limit(expired)
    task_ids = first_within_step_limit(task_ids, with_steps={task.task_id for task in expired if task.steps})
    if len(task_ids) < len(expired):  # The next batch must find the rest again.
        continue_after = task_ids[-1]
    return Found(_not_needed_by_parents(task_ids, now_us), continue_after)


def _has_expired(task: _OldTask, now_us: int) -> bool:
    days = settings.ORBIT.retain_tasks_days if task.attention is None else dead_letters_days()
    return task.finished_at is not None and task.finished_at < now_us - days * US_PER_DAY


def _with_live_descendants(tx: Tx, tasks: Sequence[_OldTask], now_us: int) -> set[str]:
    """Returns the tops of live trees. A task without attempts has no children."""
    needs_attention = f"t.attention IS NOT NULL OR (t.state = 'CANCELED' AND {stopped.IS_STOPPED_SQL})"
    is_live = f"t.finished_at IS NULL OR t.finished_at >= %s OR (({needs_attention}) AND t.finished_at >= %s)"
    cutoffs = [now_us - days * US_PER_DAY for days in (settings.ORBIT.retain_tasks_days, dead_letters_days())]
    return tops_of_live_trees(tx, [task.task_id for task in tasks if task.attempts], is_live, cutoffs)


def _with_existing_replay(tasks: Sequence[_OldTask]) -> set[str]:
    """Returns the originals whose replay still exists.

    An atomic replay may need its original's completion record, and a project deletes the records that are older than
    Orbit's oldest task.
    """
    replay_ids = [task.replayed_as for task in tasks if task.replayed_as is not None]
    if not replay_ids:
        return set()
    existing = set(with_ids(Task, replay_ids).values_list("pk", flat=True))
    return {task.task_id for task in tasks if task.replayed_as in existing}


def _halting_a_sequence(tasks: Sequence[_OldTask]) -> set[str]:
    """Returns the dead letters that still have a place in a sequence, which waits for their replay or dismissal."""
    dead_ids = [task.task_id for task in tasks if task.attention and task.sequence_key]
    if not dead_ids:
        return set()
    return set(with_ids(SequencePlace, dead_ids).values_list("pk", flat=True))


def _first_within_attempt_limit(tasks: Sequence[_OldTask]) -> list[str]:
    task_ids: list[str] = []
    attempts = 0
    for task in tasks:
        attempts += task.attempts
        if attempts > ROWS_MAX and task_ids:
            break
        task_ids.append(task.task_id)
    return task_ids


def first_within_step_limit(task_ids: Sequence[str], *, with_steps: Collection[str]) -> list[str]:
    """Returns the first tasks whose steps one batch may delete, and at least one."""
    if not with_steps:
        return list(task_ids)
    last_step = Step.objects.filter(task_id=OuterRef("pk")).order_by("-number")
    workflows = with_ids(Task, with_steps).annotate(
        rows=Subquery(last_step.values("number")[:1]), size=Subquery(last_step.values("total_step_bytes")[:1])
    )
    # The steps of earlier releases have no totals, and are small.
    totals = {task_id: (rows or 0, size or 0) for task_id, rows, size in workflows.values_list("pk", "rows", "size")}
    all_rows = all_bytes = 0
    for count, task_id in enumerate(task_ids):
        rows, size = totals.get(task_id, (0, 0))
        all_rows += rows
        all_bytes += size
        if count and (all_rows > STEP_ROWS_MAX or all_bytes > STEP_BYTES_MAX):
            return list(task_ids[:count])
    return list(task_ids)


def _not_needed_by_parents(task_ids: Sequence[str], now_us: int) -> list[str]:
    """Leaves out the children whose results an unfinished parent, or a parent's replay, may read again."""
    parents = dict(Child.objects.filter(child_id__in=task_ids).values_list("child_id", "parent_id"))
    with_parent_ids = [(task_id, parents.get(task_id)) for task_id in task_ids]
    without_unfinished_parent = kind.of_ended_tasks(with_parent_ids, as_of=now_us)
    all_parents = parents_of_replays(task_ids) | parents
    return deletable_among(without_unfinished_parent, all_parents)


def find_overdue_tasks(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """Finds the tasks that show retention to be behind.

    Replayed tasks are left out, because they had to stay until their replays were deleted, perhaps only just now.
    """
    found = find_tasks(tx, after, cutoff, size)
    never_replayed = with_ids(Task, found.expired_ids).filter(replayed_as=None)
    return Found(list(never_replayed.values_list("pk", flat=True)), found.continue_after)


def delete_tasks(tx: Tx, task_ids: Sequence[str], cutoff: int) -> int:
    """Deletes those of the tasks that nobody has locked, and returns their number. Unattended ones are audited."""
    unlocked = with_ids(Task, task_ids).select_for_update(skip_locked=True).filter(finished_at__lt=cutoff)
    rows = unlocked.order_by("pk").values_list("namespace_id", "attention", *ExpiredTask._fields, named=True)
    tasks = detach(tx, [ExpiredTask(*columns) for _, _, *columns in rows])
    if not tasks:
        return 0
    deleted_ids = {task.task_id for task in tasks}
    stopped_ids = stopped.among([task.task_id for task in tasks if task.state == TaskState.CANCELED])
    unattended = [row for row in rows if row.attention is not None or row.task_id in stopped_ids]
    dead_letters = Counter(row.namespace_id for row in unattended if row.task_id in deleted_ids)
    for namespace_id, count in dead_letters.items():
        data = {"tasks": count, "days": dead_letters_days()}
        audit.write(tx, SYSTEM, "dead_letters.prune", "namespace", namespace_id, namespace_id=namespace_id, data=data)
    return delete_locked_tasks(tx, tasks)


def delete_locked_tasks(tx: Tx, tasks: Sequence[ExpiredTask], *, run_first: Sequence[Query] = ()) -> int:
    """Deletes the tasks and their rows in other tables, after the statements `run_first`. Returns their number."""
    task_ids = [task.task_id for task in tasks]
    tagged_ids = [task.task_id for task in tasks if task.tags is not None]
    statements = list(run_first)
    if tagged_ids:
        statements.append(delete_statement("orbit_task_tag", "task_id", tagged_ids))
    if canceled_ids := [task.task_id for task in tasks if task.state == TaskState.CANCELED]:
        statements.append(delete_statement("orbit_stopped_workflow", "task_id", canceled_ids))
    for table in ("orbit_attempt", "orbit_step", "orbit_wait", "orbit_inquiry", "orbit_descendant", "orbit_ending"):
        statements.append(delete_statement(table, "task_id", task_ids))
    statements.append(delete_statement("orbit_child", "child_id", task_ids))
    statements.append(delete_statement("orbit_pruned_children", "parent_id", task_ids))
    statements.append(delete_statement("orbit_task", "task_id", task_ids))
    return tx.script(statements)[-1]


def deletable_among(expired: Sequence[str], parents: dict[str, str]) -> list[str]:
    """Returns the expired tasks that no replay of an unsuccessful parent needs. `parents` maps child IDs to parent IDs.

    If the parent has steps or signals, its replay would read all its children. Otherwise it would submit again those
    that never started.
    """
    if not parents:
        return list(expired)
    unsuccessful = with_ids(Task, set(parents.values())).exclude(state=TaskState.SUCCEEDED)
    steps_by_parent = dict(unsuccessful.values_list("pk", "steps"))
    never_started: set[str] = set()
    if Steps.NONE in steps_by_parent.values():
        never_started.update(with_ids(Task, expired).filter(NEVER_STARTED).values_list("pk", flat=True))
    deletable = []
    for task_id in sorted(expired):  # A parent's ID is before those of its children.
        parent_steps = steps_by_parent.get(parents.get(task_id, ""))
        is_needed = parent_steps is not None and (parent_steps != Steps.NONE or task_id in never_started)
        if not is_needed:
            deletable.append(task_id)
            steps_by_parent.pop(task_id, None)  # If this task is itself a parent, its children can go with it.
    return deletable


def parents_of_replays(task_ids: Sequence[str]) -> dict[str, str]:
    """Maps each replay to its first original's parent. The replay of an ended parent's child has no `Child` row."""
    first_originals = {}
    for task_id, chain in chains(task_ids, "replayed_from").items():
        if len(chain) > 1:
            first_originals[task_id] = chain[-1]
    parents = dict(Child.objects.filter(child_id__in=first_originals.values()).values_list("child_id", "parent_id"))
    return {task_id: parents[original] for task_id, original in first_originals.items() if original in parents}


class ExpiredTask(NamedTuple):
    """The fields' names must match the task's columns."""

    task_id: str
    state: str
    tags: str | None
    parent_task_id: str | None
    replayed_from: str | None
    replayed_as: str | None


def tops_of_live_trees(tx: Tx, task_ids: Collection[str], is_live: str, params: Sequence[Any]) -> set[str]:
    """Returns the tasks that have no ancestor, and a descendant `t` that meets the SQL condition `is_live`."""
    with_links = _matching(tx, task_ids, _HAS_LINKS, ())
    # This maps each task of the current level to the top of its tree. The first level is the tops themselves.
    top_by_task = {task_id: task_id for task_id in with_links - ancestors_of(tx, with_links).keys()}
    matters = f"{is_live} OR t.replayed_as IS NOT NULL OR {_HAS_LINKS}"  # This leaves out the expired leaves.
    live_tops: set[str] = set()
    # Each pass descends one level, and includes the replays of its tasks. A tree is left once it has a live task.
    while top_by_task:
        rows = tasks_below(tx, top_by_task, "t.task_id, t.replayed_as", where=matters, params=params)
        generation = {task_id: top_by_task[upper_id] for upper_id, _, task_id, _ in rows}
        replayed = [task_id for _, _, task_id, replayed_as in rows if replayed_as is not None]
        for task_id, replay_ids in chains(replayed, "replayed_as").items():
            generation |= dict.fromkeys(replay_ids, generation[task_id])
        live_tops.update(generation[task_id] for task_id in _matching(tx, generation, is_live, params))
        top_by_task = {task_id: top_id for task_id, top_id in generation.items() if top_id not in live_tops}
    return live_tops


def _matching(tx: Tx, task_ids: Collection[str], condition: str, params: Sequence[Any]) -> set[str]:
    found: set[str] = set()
    for batch in in_batches(sorted(task_ids)):
        rows = tx.rows(
            f"SELECT t.task_id FROM orbit_task t{tx.dialect.force_primary_key()}"
            f" WHERE t.task_id IN ({dialect.placeholders(batch)}) AND ({condition})",
            [*batch, *params],
        )
        found.update(task_id for (task_id,) in rows)
    return found


def detach(tx: Tx, tasks: Sequence[ExpiredTask]) -> list[ExpiredTask]:
    """Takes the tasks out of their trees, and returns those that the transaction must now delete.

    It leaves out a task whose ancestor another transaction has locked, because that one may be deleting the ancestor.
    """
    nearest = ancestors_of(tx, [task.task_id for task in tasks if task.parent_task_id or task.replayed_from])
    remaining = _remaining_ancestors(nearest, deleted_ids={task.task_id for task in tasks})
    if not remaining:
        return list(tasks)
    # Only an ended ancestor can be deleted meanwhile, so only those are locked.
    ended_ids = {ancestor.task_id for ancestor in remaining.values() if ancestor.has_ended}
    lockable = with_ids(Task, ended_ids).select_for_update(skip_locked=True)
    busy_ids = ended_ids - set(lockable.values_list("pk", flat=True))
    postponed = {task_id for task_id, ancestor in remaining.items() if ancestor.task_id in busy_ids}
    detached = [task for task in tasks if task.task_id not in postponed]

    ancestors = {task_id: ancestor for task_id, ancestor in remaining.items() if task_id not in postponed}
    _link_descendants(tx, ancestors)
    _count_for_parents(detached, ancestors)
    return detached


def _remaining_ancestors(nearest: Mapping[str, Ancestor], deleted_ids: Collection[str]) -> dict[str, Ancestor]:
    remaining = {}
    for task_id in nearest:
        ancestor: Ancestor | None = nearest[task_id]
        while ancestor is not None and ancestor.task_id in deleted_ids:
            ancestor = nearest.get(ancestor.task_id)
        if ancestor is not None:
            remaining[task_id] = ancestor if ancestor == nearest[task_id] else ancestor._replace(is_parent=False)
    return remaining


def _link_descendants(tx: Tx, ancestors: Mapping[str, Ancestor]) -> None:
    # A cancel needs no link to a succeeded task without descendants, because that task cannot be replayed.
    rows = tasks_below(tx, ancestors, "t.task_id", where=f"t.state <> 'SUCCEEDED' OR {_HAS_LINKS}")
    links = [
        Descendant(task_id=task_id, ancestor_id=ancestors[upper_id].task_id)
        for upper_id, _, task_id in rows
        if task_id not in ancestors
    ]
    for batch in in_batches(links):
        with_ids(Descendant, [link.task_id for link in batch]).delete()
        Descendant.objects.bulk_create(batch)


def _count_for_parents(tasks: Sequence[ExpiredTask], ancestors: Mapping[str, Ancestor]) -> None:
    states_by_parent: dict[str, Counter[str]] = defaultdict(Counter)
    for task in tasks:
        ancestor = ancestors.get(task.task_id)
        if ancestor is not None and ancestor.is_parent and task.replayed_as is None:  # A replay counts in its place.
            states_by_parent[ancestor.task_id][task.state] += 1
    for parent_id, states in states_by_parent.items():
        outcomes = by_outcome(states)
        succeeded, failed = outcomes["succeeded"], outcomes["failed"]
        stored = PrunedChildren.objects.filter(pk=parent_id)
        if not stored.update(succeeded=F("succeeded") + succeeded, failed=F("failed") + failed):
            PrunedChildren.objects.create(parent_id=parent_id, succeeded=succeeded, failed=failed)
