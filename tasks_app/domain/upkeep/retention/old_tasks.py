"""Finds and deletes old tasks."""

from collections import Counter
from collections.abc import Sequence

from django.conf import settings

from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain import audit
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.upkeep.retention import queries, workflow_children
from tasks_app.domain.upkeep.retention.kind import US_PER_DAY, Expired
from tasks_app.domain.upkeep.retention.pacing import ROWS_MAX
from tasks_app.domain.upkeep.retention.queries import delete_statement, of_ended_tasks
from tasks_app.models import Child, SequencePlace, Task


def dead_letters_days() -> int:
    """How long a failed task is kept that was neither replayed nor dismissed."""
    return max(settings.ORBIT.retain_tasks_days, settings.ORBIT.retain_dead_letters_days)


def find_tasks(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Tasks that ended before the cutoff; only so many that their attempts fit into one statement too."""
    # A dead letter is a task whose `attention` is set. Its period can be longer, so it has its own cutoff.
    dead_cutoff = cutoff - (dead_letters_days() - settings.ORBIT.retain_tasks_days) * US_PER_DAY
    columns = "finished_at, attempts, attention, sequence_key, replayed_as"
    rows, last = queries.oldest_rows(tx, "orbit_task", "task_id", columns, after, cutoff, size)
    # A project deletes the completion records that are older than all of Orbit's tasks. A replay may need the record
    # of its original, so the original stays as long as the replay.
    replay_ids = [replay_id for *_, replay_id in rows if replay_id is not None]
    replays = set(with_ids(Task, replay_ids).values_list("pk", flat=True)) if replay_ids else set()
    dead_ids = [task_id for task_id, *_, attention, sequence_key, _ in rows if attention and sequence_key]
    halting_a_sequence = set(with_ids(SequencePlace, dead_ids).values_list("pk", flat=True)) if dead_ids else set()
    expired: list[str] = []
    attempts = 0
    for task_id, finished_at, starts, attention, _, replay_id in rows:
        if replay_id in replays or task_id in halting_a_sequence:
            continue
        own_cutoff = cutoff if attention is None else dead_cutoff
        if finished_at is None or finished_at >= own_cutoff:
            continue
        attempts += starts
        if attempts > ROWS_MAX and expired:
            last = expired[-1]
            break
        expired.append(task_id)
    # Children stay until their parent has ended: it may read their results again after any of its waits.
    parents = dict(Child.objects.filter(child_id__in=expired).values_list("child_id", "parent_id"))
    as_of = cutoff + settings.ORBIT.retain_tasks_days * US_PER_DAY
    of_ended_parents = of_ended_tasks([(task_id, parents.get(task_id)) for task_id in expired], as_of=as_of)
    all_parents = workflow_children.parents_of_replays(expired) | parents
    return workflow_children.deletable_among(of_ended_parents, all_parents), last  # A replay may read the others.


def find_overdue_tasks(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Like `find_tasks`, for `is_behind`.

    Leaves out replayed tasks, because the replay that kept one may have been deleted only just now.
    """
    expired, last = find_tasks(tx, after, cutoff, size)
    return list(with_ids(Task, expired).filter(replayed_as=None).values_list("pk", flat=True)), last


def delete_tasks(tx: Tx, task_ids: Sequence[str], cutoff: int) -> int:
    """Deletes ended tasks, whose state is final. A task locked by another node or a replay is left for the next run."""
    free = with_ids(Task, task_ids).select_for_update(skip_locked=True).filter(finished_at__lt=cutoff)
    rows = free.order_by("pk").values_list("pk", "namespace_id", "attention", "tags")
    if not rows:
        return 0
    for owner, count in Counter(owner for _, owner, attention, _ in rows if attention is not None).items():
        data = {"tasks": count, "days": dead_letters_days()}
        audit.write(tx, SYSTEM, "dead_letters.prune", "namespace", owner, namespace_id=owner, data=data)
    tags_by_task = {task_id: tags for task_id, *_, tags in rows}
    return delete_locked_tasks(tx, tags_by_task, [delete_statement("orbit_failure", "task_id", list(tags_by_task))])


def delete_locked_tasks(tx: Tx, tags_by_task: dict[str, str | None], others: Sequence[Query]) -> int:
    """Runs the `others` and deletes the tasks with their rows, in one round trip."""
    locked, statements = list(tags_by_task), list(others)
    if tagged := [task_id for task_id, tags in tags_by_task.items() if tags is not None]:
        statements.append(delete_statement("orbit_task_tag", "task_id", tagged))
    for table in ("orbit_attempt", "orbit_step", "orbit_wait", "orbit_inquiry"):
        statements.append(delete_statement(table, "task_id", locked))
    statements += [
        delete_statement("orbit_child", "child_id", locked),
        delete_statement("orbit_task", "task_id", locked),
    ]
    return tx.script(statements)[-1]
