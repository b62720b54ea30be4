"""The Celery tasks that run on Orbit. They are acknowledged late, and have no result backend."""

import os
import time
from pathlib import Path

from celery import Celery

from bench.compare.programs import fleet
from bench.compare.programs.work import perform

app = Celery("compare", broker="orbit://")
app.conf.update(task_acks_late=True, task_ignore_result=True, task_default_queue="default")


@app.task(name="work")
def work(number: int) -> None:
    perform(number)


@app.task(name="credit")
def credit(number: int) -> None:
    from bench.compare.programs.project import accounts  # This module is imported before Django is set up.

    accounts.credit(number)


@app.task(name="occupy_slot")
def occupy_slot(path: str, slots: int) -> None:
    """Add a byte to the file, and wait until every slot has done so."""
    with Path(path).open("ab", buffering=0) as arrivals:
        arrivals.write(b".")
        while os.fstat(arrivals.fileno()).st_size < slots:
            time.sleep(0.02)


globals().update({name: app.task(name=name)(fleet.task_function(__name__, name)) for name in fleet.NAMES})
