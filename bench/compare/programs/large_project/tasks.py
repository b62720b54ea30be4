"""The tasks write their record after their work, so a failure shows even without a result backend."""

import gc
import time

from django.contrib.auth.models import Group

from bench.compare.programs.large_project.celery import app
from bench.compare.programs.work import perform

OCCUPY_SECONDS = 1.0  # While a task occupies its child, the next task must go to another.


@app.task(name="no_query")
def no_query(number: int) -> None:
    perform(number)


@app.task(name="one_query")
def one_query(number: int) -> None:
    Group.objects.filter(pk=number).first()
    perform(number)


@app.task(name="first")
def first(number: int) -> None:
    time.sleep(OCCUPY_SECONDS)
    one_query.run(number)


@app.task(name="collect_garbage")
def collect_garbage(number: int) -> None:
    time.sleep(OCCUPY_SECONDS)
    gc.collect()
    perform(number)
