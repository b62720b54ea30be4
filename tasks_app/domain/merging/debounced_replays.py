"""Keeps a replay from writing a debounced call's arguments over the work of a later call.

Only the newest task of a debounce group can be replayed. Its replay becomes the group's newest task, so a later call
replaces it or waits for it. A task does not store its debounce key, so the group is found by its newest task. Retention
keeps a group's row while that task can be replayed.

The replays that release 2.0.0 made are not debounced themselves, and their group still names the original.
"""

from typing import Final

from django.db.models import Exists, OuterRef, Q

from tasks_app import errors
from tasks_app.contract.limits import NOT_LATEST_CALL
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records import rows
from tasks_app.domain.merging.debounce_groups import to_follow_after
from tasks_app.instants import to_datetime
from tasks_app.models import Burst, Task

_IS_NEWEST: Final = Exists(Burst.objects.filter(task_id=OuterRef("pk")))
_DEBOUNCED_ORIGINALS: Final = Task.objects.filter(
    is_debounced=True, pk__in=[OuterRef("first_task_id"), OuterRef("replayed_from")]
)
# These two match tasks that have a debounced call, and those of them that are not their group's newest.
HAS_DEBOUNCED_CALL: Final = Q(is_debounced=True) | Q(Exists(_DEBOUNCED_ORIGINALS), replayed_from__isnull=False)
IS_OUTDATED: Final = ~_IS_NEWEST & (
    Q(is_debounced=True) | Q(Exists(_DEBOUNCED_ORIGINALS.filter(~_IS_NEWEST)), replayed_from__isnull=False)
)


def is_outdated(task: Task) -> bool:
    """Whether the task has a debounced call, but is not its group's newest."""
    task_ids = _tasks_of_call(task)
    return bool(task_ids) and not Burst.objects.filter(task_id__in=task_ids).exists()


class GroupOfReplay:
    """The debounce group of a task that is being replayed, if it has one. Lock it before any task."""

    def __init__(self, source: Task) -> None:
        self._source_id = source.task_id
        self._task_ids = _tasks_of_call(source)
        self._group_ids: list[str] = []

    def lock(self) -> None:
        self._group_ids = lock_groups_of(self._task_ids)

    def require_newest(self) -> None:
        if self._task_ids and not self._group_ids:
            raise errors.FailedPrecondition.about("task_id", "is not the latest call", NOT_LATEST_CALL)

    def add(self, tx: Tx, replay_id: str) -> None:
        if self._group_ids:
            source = rows.lock(tx, [self._source_id])[self._source_id]
            with_ids(Burst, self._group_ids).update(task_id=replay_id, began_at=to_datetime(tx.now_us))
            Task.objects.filter(pk=replay_id).update(is_debounced=True, follows_id=to_follow_after(source))


def lock_groups_of(task_ids: list[str]) -> list[str]:
    """Locks the groups whose newest task is one of these, and returns their IDs."""
    if not task_ids:
        return []
    # The locks are taken by primary key, as a submit takes them. A submit may have changed a row meanwhile.
    group_ids = list(Burst.objects.filter(task_id__in=task_ids).values_list("pk", flat=True))
    locked = with_ids(Burst, group_ids).select_for_update().values_list("pk", "task_id") if group_ids else []
    return [group_id for group_id, task_id in locked if task_id in task_ids]


def give_back(group_ids: list[str], source_id: str) -> None:
    """Makes the original of an undone replay the newest task of the replay's locked groups again."""
    if group_ids:
        with_ids(Burst, group_ids).update(task_id=source_id)


def _tasks_of_call(task: Task) -> list[str]:
    """Returns the task and its originals up to the first debounced one, or nothing if none of them is debounced."""
    task_ids = [task.task_id]
    is_debounced, original_id = task.is_debounced, task.replayed_from
    while not is_debounced:
        original = Task.objects.filter(pk=original_id).values_list("is_debounced", "replayed_from")
        if original_id is None or not (found := list(original)):
            return []
        task_ids.append(original_id)
        ((is_debounced, original_id),) = found
    return task_ids
