"""Finds and deletes the tasks that ended more than `ORBIT_RETAIN_TASKS` ago, and the expired dead letters."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from django.conf import settings

from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain import audit
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.queries.replay_order import chains
from tasks_app.domain.retention import kind, task_trees
from tasks_app.domain.retention.kind import US_PER_DAY, Found, assumed_now, delete_statement
from tasks_app.domain.retention.pacing import ROWS_MAX
from tasks_app.domain.retention.task_trees import ExpiredTask
from tasks_app.domain.workflows.inheritance import NEVER_STARTED
from tasks_app.models import Child, SequencePlace, Task
from tasks_app.states import Steps, TaskState


class _OldTask(NamedTuple):
    task_id: str
    finished_at: int | None
    attempts: int
    attention: str | None  # Among ended tasks, only dead letters have it.
    sequence_key: str | None
    replayed_as: str | None


def dead_letters_days() -> int:
    return max(settings.ORBIT.retain_tasks_days, settings.ORBIT.retain_dead_letters_days)


def find_tasks(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    now_us = assumed_now(cutoff, settings.ORBIT.retain_tasks_days)
    columns = "finished_at, attempts, attention, sequence_key, replayed_as"
    rows, continue_after = kind.oldest_rows(tx, "orbit_task", "task_id", columns, after, cutoff, size)
    tasks = [_OldTask(*row) for row in rows]

    needed = _with_existing_replay(tasks) | _halting_a_sequence(tasks)
    expired = [task for task in tasks if _has_expired(task, now_us) and task.task_id not in needed]
    live_tops = _with_live_descendants(tx, expired, now_us)
    expired = [task for task in expired if task.task_id not in live_tops]
    task_ids = _first_within_attempt_limit(expired)
    if len(task_ids) < len(expired):  # The next batch must find the rest again.
        continue_after = task_ids[-1]
    return Found(_not_needed_by_parents(task_ids, now_us), continue_after)


def _has_expired(task: _OldTask, now_us: int) -> bool:
    days = settings.ORBIT.retain_tasks_days if task.attention is None else dead_letters_days()
    return task.finished_at is not None and task.finished_at < now_us - days * US_PER_DAY


def _with_live_descendants(tx: Tx, tasks: Sequence[_OldTask], now_us: int) -> set[str]:
    """Returns those with a descendant that has not expired. A task without attempts has no children."""
    is_live = "t.finished_at IS NULL OR t.finished_at >= %s OR (t.attention IS NOT NULL AND t.finished_at >= %s)"
    cutoffs = [now_us - days * US_PER_DAY for days in (settings.ORBIT.retain_tasks_days, dead_letters_days())]
    return task_trees.tops_of_live_trees(tx, [task.task_id for task in tasks if task.attempts], is_live, cutoffs)


def _with_existing_replay(tasks: Sequence[_OldTask]) -> set[str]:
    """Keeping an original keeps its completion record, which the replay of an atomic task may need.

    A project deletes only the records that are older than Orbit's oldest task.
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
    """One statement deletes all attempts of a batch, so their number is limited."""
    task_ids: list[str] = []
    attempts = 0
    for task in tasks:
        attempts += task.attempts
        if attempts > ROWS_MAX and task_ids:
            break
        task_ids.append(task.task_id)
    return task_ids


def _not_needed_by_parents(task_ids: Sequence[str], now_us: int) -> list[str]:
    """An unfinished parent, or a parent's replay, may read its children's results again."""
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
    unlocked = with_ids(Task, task_ids).select_for_update(skip_locked=True).filter(finished_at__lt=cutoff)
    rows = unlocked.order_by("pk").values_list("namespace_id", "attention", *ExpiredTask._fields, named=True)
    tasks = task_trees.detach(tx, [ExpiredTask(*columns) for _, _, *columns in rows])
    if not tasks:
        return 0
    deleted_ids = {task.task_id for task in tasks}
    dead_letters = Counter(row.namespace_id for row in rows if row.attention is not None and row.task_id in deleted_ids)
    for namespace_id, count in dead_letters.items():
        data = {"tasks": count, "days": dead_letters_days()}
        audit.write(tx, SYSTEM, "dead_letters.prune", "namespace", namespace_id, namespace_id=namespace_id, data=data)
    return delete_locked_tasks(tx, tasks)


def delete_locked_tasks(tx: Tx, tasks: Sequence[ExpiredTask], *, run_first: Sequence[Query] = ()) -> int:
    task_ids = [task.task_id for task in tasks]
    tagged_ids = [task.task_id for task in tasks if task.tags is not None]
    statements = list(run_first)
    if tagged_ids:
        statements.append(delete_statement("orbit_task_tag", "task_id", tagged_ids))
    for table in ("orbit_attempt", "orbit_step", "orbit_wait", "orbit_inquiry", "orbit_descendant", "orbit_ending"):
        statements.append(delete_statement(table, "task_id", task_ids))
    statements.append(delete_statement("orbit_child", "child_id", task_ids))
    statements.append(delete_statement("orbit_pruned_children", "parent_id", task_ids))
    statements.append(delete_statement("orbit_task", "task_id", task_ids))
    return tx.script(statements)[-1]


def deletable_among(expired: Sequence[str], parents: dict[str, str]) -> list[str]:
    """Leaves out the children of an unsuccessful parent with steps or signals, because its replay would read them.

    Any other unsuccessful parent keeps those that never started, because its replay would submit them again.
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
