"""Decides which database connections a child process keeps open between tasks."""

from collections.abc import Iterator
from contextlib import contextmanager

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.worker.databases.django_connections import fresh_connections, reset_connections
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.django_project import close_pools


@contextmanager
def around_task() -> Iterator[None]:
    """Reset the connections around a task, and then close Django's connection pools, as Celery does.

    Orbit makes a few queries for every task, so with CONN_MAX_AGE=0, even a task that never uses the database would
    have to connect. A connection that only Orbit has used therefore stays open until `on_idle`.
    """
    with fresh_connections(keeps_own=True):
        yield
    with errors_printed("closing the database pools"):
        close_pools()


def on_idle() -> None:
    """Celery's worker closes its connections whatever CONN_MAX_AGE says, and Orbit's follows that setting."""
    if this_worker().has_celery_defaults:
        release_connections()
    else:
        reset_connections()
    close_pools()
