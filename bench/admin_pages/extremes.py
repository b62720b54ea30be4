"""Adds what the example week lacks: a long backlog, and a task with very many children."""

from django.db import connection, transaction
from django.db.models import F

from bench.admin_pages import pages
from tasks_app import ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.instants import US_PER_MS
from tasks_app.models import Application, Child, Queue, Task
from tasks_app.states import Lane, TaskState

BACKLOG = 100_000
CHILDREN = 10_000
BATCH = 2_000


def add() -> None:
    """Copies a ready task of the largest application. The first copy is the parent of the next `CHILDREN`."""
    queue = pages.application_queues(pages.applications_by_size()[-1])[0]
    ready = Task.objects.filter(queue_id=queue.pk, state=TaskState.READY, lane=Lane.OPEN)
    model = ready[:1].get()
    first_us = database_now_us() - BACKLOG * US_PER_MS
    rows = [(ids.new_id(at_us), at_us) for at_us in range(first_us, first_us + BACKLOG * US_PER_MS, US_PER_MS)]
    parent_id, child_ids = rows[0][0], [task_id for task_id, _at_us in rows[1 : CHILDREN + 1]]

    replaced = {"task_id": "new.id", "reference": "NULL", "deadline_at": "NULL"}
    replaced |= dict.fromkeys(("available_at", "created_at", "updated_at"), "new.at_us")
    columns = [field.column for field in Task._meta.concrete_fields if not field.generated]
    values = ", ".join(replaced.get(column, f"model.{column}") for column in columns)
    with transaction.atomic(), connection.cursor() as cursor:
        for start in range(0, BACKLOG, BATCH):
            batch = rows[start : start + BATCH]
            new = " UNION ALL ".join(["SELECT %s AS id, %s AS at_us"] * len(batch))
            cursor.execute(
                f"INSERT INTO orbit_task ({', '.join(columns)})"
                f" SELECT {values} FROM ({new}) new, (SELECT * FROM orbit_task WHERE task_id = %s LIMIT 1) model",
                [*(value for row in batch for value in row), model.pk],
            )
        Child.objects.bulk_create((Child(parent_id=parent_id, child_id=one) for one in child_ids), batch_size=BATCH)
        Task.objects.filter(pk__in=child_ids).update(parent_task_id=parent_id)
        for owner, pk in ((Queue, queue.pk), (Application, queue.application_id)):
            owner.objects.filter(pk=pk).update(unfinished=F("unfinished") + BACKLOG)
