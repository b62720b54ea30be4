"""Records the calls of each merge, so that a cancel of one call leaves the task to the others.

Such a cancel *withdraws* its calls, and ends the task only if no call still *wants* it
(docs/internals/decisions/workflows.md).
"""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from django.db.models import Exists, OuterRef

from tasks_app import ids
from tasks_app.contract.limits import decode_tags
from tasks_app.contract.tag_index import shared_tasks_sql
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.merging import unique_key_rows
from tasks_app.domain.queries.reads import children_sql
from tasks_app.domain.queries.tree_links import in_batches
from tasks_app.models import Child, Merge, MergedCall, Task, UniqueKey

_CALL_COLUMNS: Final = ("row_id", "merge_id", "namespace_id", "call_id", "tag")
# The merge of the task `t`, or NULL if no other call has ever shared its work.
MERGE_ID_SQL: Final = "(SELECT m.merge_id FROM orbit_merged_call m WHERE m.call_id = t.task_id LIMIT 1)"


class MergingCall(NamedTuple):
    """A new call that shares its work with an earlier task."""

    earlier_task_id: str  # the task that it joins or replaces
    task_id: str  # the task that does the work from now on
    call_id: str  # the ID of the call's own task, or its reference if it has created none
    tags: Sequence[str]


class Calls(NamedTuple):
    """The calls that a cancel withdraws. If it names none, the caller skips `withdraw` and cancels for all calls."""

    references: tuple[str, ...] = ()  # values of `MergingCall.call_id`, so each is a task's ID or a reference
    tags: tuple[str, ...] = ()
    parent_id: str | None = None  # the calls that this task has made
    # Withdraws the call that created the task. A cancel of a tree sets it, because calls from outside the tree may
    # still want the task.
    own_call: bool = False


class SharedTask(NamedTuple):
    task_id: str
    is_wanted: bool


def record(tx: Tx, namespace_id: str, calls: Sequence[MergingCall]) -> None:
    """Adds the calls, oldest first, to their merges. The caller has locked their debounce groups or unique keys."""
    if not calls:
        return
    earlier_ids = sorted({call.earlier_task_id for call in calls})
    earlier_tasks = tx.rows(
        f"SELECT t.task_id, t.tags, {MERGE_ID_SQL} FROM orbit_task t{tx.dialect.force_primary_key()}"
        f" WHERE t.task_id IN ({dialect.placeholders(earlier_ids)})",
        earlier_ids,
    )
    tags_by_task = {task_id: decode_tags(tags) for task_id, tags, _ in earlier_tasks}
    merge_by_task = {task_id: merge_id for task_id, _, merge_id in earlier_tasks if merge_id is not None}
    stored_merges = set(merge_by_task.values())
    newest: dict[str, str] = {}  # by merge, the task that does its work from now on
    members: list[tuple[str, str, Sequence[str]]] = []  # (merge ID, call ID, tags)
    for earlier_id, task_id, call_id, tags in calls:
        if earlier_id not in merge_by_task:  # A new merge gets its first task's ID.
            merge_by_task[earlier_id] = newest[earlier_id] = earlier_id
            members.append((earlier_id, earlier_id, tags_by_task.get(earlier_id, ())))
        merge_id = merge_by_task[task_id] = merge_by_task[earlier_id]
        members.append((merge_id, call_id, tags))
        if task_id != earlier_id:
            newest[merge_id] = task_id

    rows = [
        (ids.new_id(tx.now_us), merge_id, namespace_id, call_id, tag)
        for merge_id, call_id, tags in members
        for tag in (None, *tags)  # Every call has one row without a tag.
    ]
    statements: list[Query] = [insert_statement("orbit_merged_call", _CALL_COLUMNS, rows)]
    for merge_id, task_id in newest.items():
        if merge_id in stored_merges:
            statements.append(("UPDATE orbit_merge SET task_id = %s WHERE merge_id = %s", [task_id, merge_id]))
        else:
            statements.append(insert_statement("orbit_merge", ("merge_id", "task_id"), [(merge_id, task_id)]))
    tx.script(statements)


def lock_unique_keys_of(task_ids: Collection[str]) -> None:
    """Keeps calls from joining these tasks until the transaction ends. It must precede the locks of the tasks."""
    unique = with_ids(Task, task_ids).filter(unique_key__isnull=False)
    keys = unique.values_list("queue_id", "handler__handler", "unique_key")
    key_ids = [unique_key_rows.key_id(queue_id, handler, key) for queue_id, handler, key in keys if key is not None]
    if key_ids:
        list(with_ids(UniqueKey, key_ids).select_for_update().order_by("pk").values_list("pk"))


def merge_ids(task_ids: Collection[str]) -> dict[str, str]:
    found: dict[str, str] = {}
    for batch in in_batches(list(task_ids)):
        found.update(MergedCall.objects.filter(call_id__in=batch).values_list("call_id", "merge_id"))
    return found


def withdraw(merge_id: str, task_id: str, calls: Calls) -> bool:
    """Withdraws the calls, or changes nothing and returns False if the task must be canceled for all calls.

    That is so if `references` names anything but the merge's other calls. In particular, the result of the call that
    created the task cancels it outright, because a Stop button must work after a double click.
    """
    of_merge = MergedCall.objects.filter(merge_id=merge_id)
    call_ids = set(of_merge.filter(call_id__in=calls.references).values_list("call_id", flat=True)) - {task_id}
    if call_ids != set(calls.references):
        return False
    if calls.own_call:
        call_ids.add(task_id)
    wanting = of_merge.filter(is_withdrawn=False).values_list("call_id", flat=True)
    call_ids.update(wanting.filter(tag__in=calls.tags))
    if calls.parent_id is not None:
        call_ids.update(wanting.filter(Exists(Child.objects.filter(pk=OuterRef("call_id"), parent_id=calls.parent_id))))
    for batch in in_batches(sorted(call_ids)):
        of_merge.filter(call_id__in=batch).update(is_withdrawn=True)
    return True


def shared_tasks(merge_ids: Collection[str]) -> dict[str, SharedTask]:
    is_wanted = Exists(MergedCall.objects.filter(merge_id=OuterRef("pk"), is_withdrawn=False))
    shared: dict[str, SharedTask] = {}
    for batch in in_batches(list(merge_ids)):
        merges = with_ids(Merge, batch).annotate(is_wanted=is_wanted).values_list("pk", "task_id", "is_wanted")
        shared |= {merge_id: SharedTask(task_id, bool(wanted)) for merge_id, task_id, wanted in merges}
    return shared


def tasks_wanted_with_tag(namespace_id: str, tag: str) -> list[str]:
    """Returns the unfinished tasks that do the work of a call with the tag, whether or not they have the tag."""
    with reading() as tx:
        return [task_id for task_id, _parent_id in tx.rows(shared_tasks_sql("%s"), [namespace_id, tag])]


def tasks_wanted_by_parent(parent_id: str) -> list[str]:
    """Returns the tasks that have taken over the work of this task's debounced children, even if they have ended."""
    with reading() as tx:
        merges = tx.rows(
            f"SELECT DISTINCT {MERGE_ID_SQL} FROM {children_sql(tx)}"
            " WHERE c.parent_id = %s AND t.superseded_by IS NOT NULL",
            [parent_id],
        )
    return [task.task_id for task in shared_tasks([merge_id for (merge_id,) in merges if merge_id]).values()]
