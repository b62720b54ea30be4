# ruff: noqa: E731
import asyncio
import os
import time
from functools import partial
from pathlib import Path
from asgiref.sync import sync_to_async
from django.db import connections, transaction
from orbit_sdk import App
from django.tasks import signals
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.worker.atomic import postponed_rows, records

records.LOCK_WAIT_SECONDS = 1
app = App()


def reach(name, point):
    if not os.path.exists(f"{name}.{point}"):
        Path(f"{name}.{point}").touch()
        while os.path.exists(f"{name}.{point}.hold"):
            time.sleep(0.05)


def write(name):
    with connections["ledger"].cursor() as cursor:
        cursor.execute("INSERT INTO credits VALUES (%s)", [name])
    transaction.on_commit(lambda: 1 / 0, "ledger")
    transaction.on_commit(lambda: reach(name, "after"), "ledger")
    reach(name, "inside")
    return name


@task(atomic=True)
def credit(name):
    return write(name)


@task(steps=True, takes_context=True)
def in_step(context, name):
    return context.using(atomic="ledger").step("credit", write, name)


@task(atomic="ledger", process=True)
def crash(name):
    transaction.on_commit(lambda: os._exit(1), "ledger")
    return write(name)


@app.task(atomic=True, process=True)
def app_crash(name):
    return crash.func(name)


@task(atomic=True, process=True)
def crash_before_enqueue(name):
    postponed_rows.POSTPONE_SECONDS = 1
    transaction.on_commit(lambda: os._exit(1), "ledger")
    transaction.on_commit(partial(credit.enqueue, name), "ledger")


@task(atomic=True)
def upload_and_send(name):
    transaction.on_commit(partial(reach, name, "upload"), "ledger")
    transaction.on_commit(partial(credit.enqueue, name), "ledger")


@task
def enqueue_credit(name):
    credit.enqueue(name)


@task(atomic=True)
def escape(name):
    insert = lambda: connections["ledger"].cursor().execute("INSERT INTO credits VALUES (%s)", [name])
    asyncio.run(sync_to_async(insert)())


signals.task_started.connect(lambda task_result, **_: reach(task_result.args[0], "before"), weak=False)
signals.task_finished.connect(lambda task_result, **_: reach(task_result.args[0], "finished"), weak=False)
