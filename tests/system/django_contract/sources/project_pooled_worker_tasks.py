from django.db import connection
from orbit_sdk.contrib.django import task


@task
def settled(outcome):
    pass


@task(on_settled="jobs.tasks.settled")
def query():
    return connection.cursor().execute("SELECT 42").fetchone()[0]
