"""Adds what the example week lacks: a long backlog, a task with very many children, and very many fairness keys."""

from collections.abc import Sequence
from functools import partial

from django.db.models.expressions import RawSQL

from bench.admin_pages import pages
from tasks_app import ids
from tasks_app.databases.transactions import Tx, database_now_us, run_transaction
from tasks_app.domain.fairness import backlogs
from tasks_app.instants import US_PER_MS
from tasks_app.models import Application, Child, Queue, Task
from tasks_app.states import Lane, TaskState

BACKLOG = 100_000
CHILDREN = 10_000
BATCH = 2_000

Copy = tuple[str, int, str | None]  # task ID, creation time, fairness key


def add() -> None:
    """Adds a backlog without keys. Its first task is the parent of the next `CHILDREN`."""
    parent_id, *child_ids = _add_ready_tasks([None] * BACKLOG)[: CHILDREN + 1]
    Child.objects.bulk_create((Child(parent_id=parent_id, child_id=one) for one in child_ids), batch_size=BATCH)
    Task.objects.filter(pk__in=child_ids).update(parent_task_id=parent_id)


def add_keys(keys: int, tasks_per_key: int) -> None:
    _add_ready_tasks([f"bench:{number}" for number in range(keys) for _ in range(tasks_per_key)])


def _add_ready_tasks(keys: Sequence[str | None]) -> list[str]:
    """Copies a ready task of the largest application once for each key, and returns the IDs of the copies."""
    queue = pages.application_queues(pages.applications_by_size()[-1])[0]
    model = Task.objects.filter(queue_id=queue.pk, state=TaskState.READY, lane=Lane.OPEN)[:1].get()
    first_us = database_now_us() - len(keys) * US_PER_MS
    times = range(first_us, first_us + len(keys) * US_PER_MS, US_PER_MS)
    copies = [(ids.new_id(at_us), at_us, key) for at_us, key in zip(times, keys, strict=True)]
    for start in range(0, len(copies), BATCH):
        run_transaction(partial(_insert, model=model, copies=copies[start : start + BATCH]))
    return [task_id for task_id, _at_us, _key in copies]


def _insert(tx: Tx, model: Task, copies: Sequence[Copy]) -> None:
    replaced = {"task_id": "new.id", "fairness_key": "new.name", "reference": "NULL", "deadline_at": "NULL"}
    replaced |= dict.fromkeys(("available_at", "created_at", "updated_at"), "new.at_us")
    columns = [field.column for field in Task._meta.concrete_fields if not field.generated]
    values = ", ".join(replaced.get(column, f"model.{column}") for column in columns)
    new = " UNION ALL ".join(["SELECT %s AS id, %s AS at_us, %s AS name"] * len(copies))
    with tx.connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO orbit_task ({', '.join(columns)})"
            f" SELECT {values} FROM ({new}) new, (SELECT * FROM orbit_task WHERE task_id = %s LIMIT 1) model",
            [*(value for copy in copies for value in copy), model.pk],
        )
    for owner, pk in ((Application, model.application_id), (Queue, model.queue_id)):
        owner.objects.filter(pk=pk).update(unfinished=RawSQL("unfinished + %s", [len(copies)]))  # F() adds the parts.
    if keys := {key for _task_id, _at_us, key in copies if key is not None}:
        backlogs.refresh(tx, model.queue_id, keys)
