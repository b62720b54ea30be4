"""The systems that keep their tasks in a Django project's database: Orbit, dj_queue, django-ox and django-q2."""

from collections.abc import Sequence

import django
from django.db import transaction

from bench.compare.programs.project.settings import QUEUE_APP

django.setup()

if QUEUE_APP == "django_q":
    from django_q.tasks import async_task
else:
    from bench.compare.programs.project import tasks


def enqueue_task(name: str, number: int) -> None:
    if QUEUE_APP == "django_q":
        async_task(f"bench.compare.programs.project.accounts.{name}", number)
    else:
        getattr(tasks, name).enqueue(number)


def enqueue_many(numbers: Sequence[int], name: str) -> None:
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
