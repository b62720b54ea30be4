import json
import os
import time
from pathlib import Path

from django.db import connection
from orbit_sdk.contrib.django import task


def session():
    return connection.cursor().execute("SELECT pg_backend_pid()").fetchone()[0]


# A query at import time opens the pool, with its threads, in the template.
LOADING = {"loaded_by": os.getpid(), "session_at_loading": session()}
connection.close()


def identity():
    return {**LOADING, "process": os.getpid(), "session": session()}


@task
def in_worker():
    return identity()


@task(process=True)
def meet(name, other):
    """Holds its connection until the other child has one too."""
    found = identity()
    Path(name).touch()
    while not Path(other).exists():
        time.sleep(0.01)
    return found


@task(process=True)
def reconnect():
    session()
    connection.close()
    return identity()


@task(process=True, atomic=True, retry=2)
def in_transaction():
    return identity()


@task(process=True, retry=2)
def die_once(name):
    """Its first child exits with the pool open, and without returning the connection."""
    found = identity()
    if not Path(name).exists():
        Path(name).touch()
        os._exit(1)
    return found


def main():
    rounds = [
        lambda: [meet.enqueue("a", "b"), meet.enqueue("b", "a")],
        lambda: [die_once.enqueue("c"), die_once.enqueue("d")],
        lambda: [reconnect.enqueue(), in_transaction.enqueue()],
        lambda: [in_worker.enqueue()],
    ]
    *children, worker = [result.wait(60).return_value for enqueue in rounds for result in enqueue()]
    print(json.dumps([worker, *children]))
