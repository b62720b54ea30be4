import json
import os
import time
from pathlib import Path
from celery import shared_task, signals
from django.db import connection, transaction

statements = []


def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def count(execute, sql, *rest):
    statements.extend(["BEGIN", sql, "COMMIT"] if connection.in_atomic_block else [sql])
    return execute(sql, *rest)


@signals.worker_init.connect
def connect_before_the_fork(**_):
    query("SELECT 1")


@signals.worker_process_init.connect
def watch(**_):
    os.environ["PGAPPNAME"] = "child"
    connection.execute_wrappers.append(count)
    signals.task_postrun.connect(note)


def note(args, retval, **_):
    pool = connection._connection_pools.get("default")
    run = {"pid": os.getpid(), "session": connection.connection.info.backend_pid, "statements": len(statements)}
    run |= {"value": retval, "has_pool": pool is not None and not pool.closed, "at": time.monotonic()}
    statements.clear()
    with open(args[0], "a") as file:
        file.write(json.dumps(run, default=repr) + "\n")


@shared_task
def evaluate(name, expression):
    return eval(expression)


def meet(name):
    Path(f"{name}-{os.getpid()}").touch()
    while len(list(Path().glob(f"{name}-*"))) < 2:
        time.sleep(0.02)


def mark_through_driver():
    connection.ensure_connection()
    return connection.connection.execute(MARK).fetchone()[0]


MARK = "SELECT set_config('jobs.mark', concat(current_setting('jobs.mark', true), 'x'), false)"


@transaction.atomic
def send(name, expression, times):
    for _ in range(times):
        evaluate.delay(name, expression)
