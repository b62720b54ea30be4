"""The kinds that have simple rules."""

from collections.abc import Callable, Sequence

from django.conf import settings

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.ordering.stopping import with_key_of_stopping_task
from tasks_app.domain.upkeep.checks import Row
from tasks_app.domain.upkeep.retention import queries
from tasks_app.domain.upkeep.retention.kind import US_PER_DAY, Expired, Kind
from tasks_app.domain.upkeep.retention.queries import delete_rows, of_ended_tasks
from tasks_app.instants import from_datetime
from tasks_app.models import Burst, PlanFiring, Task, UniqueKey


def expiring_by_age(name: str, table: str, key: str, days: Callable[[], int], *, where: str = "1 = 1") -> Kind:
    """Defines a kind of row with a time-ordered id that is deleted once it is old enough and matches `where`."""

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
        rows, last = queries.oldest_rows(tx, table, key, f"CASE WHEN {where} THEN 1 ELSE 0 END", after, cutoff, size)
        return [identity for identity, is_deletable in rows if is_deletable], last

    return Kind(name, days, find, lambda tx, keys, cutoff: delete_rows(tx, table, key, keys, where), resumes=True)


def expiring_by_age_after_task(name: str, table: str, key: str, days: Callable[[], int]) -> Kind:
    """Rows with a time-ordered id and a `task_id` that stay, however old, until that task has ended."""

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
        rows, last = queries.oldest_rows(tx, table, key, "task_id", after, cutoff, size)
        return of_ended_tasks(rows, as_of=cutoff + days() * US_PER_DAY), last

    return Kind(name, days, find, lambda tx, keys, cutoff: delete_rows(tx, table, key, keys), resumes=True)


def find_firings(tx: Tx, after: int, cutoff: int, size: int) -> Expired:
    """Finds the old firings whose tasks have ended. Their IDs are numbers that rise with time."""
    rows = PlanFiring.objects.filter(id__gt=after).order_by("id").values_list("id", "task_id", "created_at")[:size]
    old = [(firing_id, task_id) for firing_id, task_id, created_at in rows if from_datetime(created_at) < cutoff]
    as_of = cutoff + settings.ORBIT.retain_tasks_days * US_PER_DAY
    return of_ended_tasks(old, as_of=as_of), old[-1][0] if len(old) == size else None


def delete_firings(tx: Tx, keys: Sequence[int], cutoff: int) -> int:
    return delete_rows(tx, "orbit_plan_firing", "id", keys)


def expiring_with_newest_task(name: str, model: type[Burst | UniqueKey], table: str, key: str) -> Kind:
    """Rows that name the newest task of a key, and are deleted once it has ended."""

    def find(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
        """Their ids are hashes, so the whole table is walked. It holds little more than the keys that are in use."""
        rows = tx.rows(f"SELECT {key}, task_id FROM {table} WHERE {key} > %s ORDER BY {key} LIMIT {size}", [after])
        return _ended_keys(rows, cutoff), rows[-1][0] if len(rows) == size else None

    def delete(tx: Tx, keys: Sequence[str], cutoff: int) -> int:
        """Checks the rows again under their locks, because a submit may have reused one for a new task.

        A row also stays while a canceled task with its key is still running, so that the next task waits for that one.
        """
        free = with_ids(model, keys).select_for_update(skip_locked=True)
        rows = list(free.values_list("pk", "task_id"))
        needed = with_key_of_stopping_task(tx, [task_id for _, task_id in rows if task_id is not None])
        ended = _ended_keys([(key_id, task_id) for key_id, task_id in rows if task_id not in needed], cutoff)
        return delete_rows(tx, table, key, ended) if ended else 0

    return Kind(name, lambda: 0, find, delete)


def _ended_keys(rows: Sequence[Row], cutoff: int) -> list[str]:
    """The keys of those (key, newest task) pairs whose task ended before the cutoff or does not exist."""
    tasks = with_ids(Task, [task_id for _, task_id in rows if task_id is not None]).exclude(finished_at__lt=cutoff)
    kept = set(tasks.values_list("pk", flat=True))
    return [key for key, task_id in rows if task_id not in kept]


def find_joined_calls(tx: Tx, after: str, cutoff: int, size: int) -> Expired:
    """Finds the old records of calls that joined an existing task, if that task has been deleted."""
    rows, last = queries.oldest_rows(tx, "orbit_joined_call", "call_id", "task_id", after, cutoff, size)
    kept = set(with_ids(Task, {task_id for _, task_id in rows}).values_list("pk", flat=True))
    return [call_id for call_id, task_id in rows if task_id not in kept], last


def delete_joined_calls(tx: Tx, keys: Sequence[str], cutoff: int) -> int:
    return delete_rows(tx, "orbit_joined_call", "call_id", keys)
