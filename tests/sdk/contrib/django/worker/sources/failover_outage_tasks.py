# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from django.db import connection
from orbit_sdk import RetryPolicy
from orbit_sdk.worker.databases import guard
from orbit_sdk.worker.handling import atomic

guard.TASK_WAIT_SECONDS = atomic.PAUSE_SECONDS_MAX = 0


@task(retry=2)
def safe(name):
    with open(f"{name}.runs", "a") as runs:
        runs.write("x")
    held.call("outage")
    connection.cursor().execute("SELECT 1")


unsafe = safe.using(retry=RetryPolicy.never())
