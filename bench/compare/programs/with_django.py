"""The systems that keep their tasks in a Django project's database: Orbit, dj_queue, django-ox and django-q2."""

from collections.abc import Sequence

import django
from django.core.management import call_command
from django.db import connection, transaction

from bench.compare.programs.project.settings import QUEUE_APP

django.setup()

if QUEUE_APP == "django_q":
    from django_q.tasks import async_task
else:
    from bench.compare.programs.project import tasks
    from bench.compare.programs.project.tasks import work


def enqueue(number: int) -> None:
    if QUEUE_APP == "django_q":
        async_task("bench.compare.programs.work.perform", number)
    else:
        work.enqueue(number)


def enqueue_task(name: str, number: int) -> None:
    if QUEUE_APP == "django_q":
        async_task(f"bench.compare.programs.project.accounts.{name}", number)
    else:
        getattr(tasks, name).enqueue(number)


def enqueue_many(numbers: Sequence[int], name: str = "work") -> None:
    task = getattr(tasks, name)
    backend = task.get_backend()
    if QUEUE_APP == "dj_queue":
        backend.enqueue_all([(task, [number], {}) for number in numbers])
    elif hasattr(backend, "enqueue_many"):
        backend.enqueue_many(task, [((number,), {}) for number in numbers])
    else:  # With `--checkout`, Orbit may be a release without a bulk call.
        with transaction.atomic():
            for number in numbers:
                task.enqueue(number)


def migrate() -> None:
    call_command("migrate", verbosity=0)


def clear() -> None:
    """Empty the queue's tables. Orbit's position in the event feed stays, because the node's numbering continues."""
    tables = connection.introspection.table_names()
    with connection.constraint_checks_disabled(), connection.cursor() as cursor:
        for table in tables:
            if table.startswith(QUEUE_APP) or ("outbox" in table and "position" not in table):
                cursor.execute(f"TRUNCATE `{table}`")
