"""Celery in the Django project, with Redis as its broker and its result backend."""

import os

import django
from celery import Celery

django.setup()

from bench.compare.programs.project import accounts  # noqa: E402 (models need the setup)

app = Celery("compare", broker=os.environ["COMPARE_BROKER"], backend=os.environ["COMPARE_RESULT_BACKEND"])
# Celery ignores CONN_MAX_AGE. Without this limit, it would connect to the database for every task.
app.conf.update(task_acks_late=True, CELERY_DB_REUSE_MAX=1_000_000)


@app.task(name="credit")
def credit(number: int) -> None:
    accounts.credit(number)


def enqueue_task(name: str, number: int) -> None:
    app.tasks[name].delay(number)
