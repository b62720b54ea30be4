"""Decides which database connections a child process keeps open between tasks.

`controller.py` gives both functions to the pool of children.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.contrib.django.pooling import close_pools, release_connections
from orbit_sdk.worker.databases.django_connections import fresh_connections, reset_connections
from orbit_sdk.worker.reporting.observers import errors_printed


@contextmanager
def around_task() -> Iterator[None]:
    """Reset the connections around a task, and then close Django's connection pools, as Celery does.

    A connection that only Orbit has used is kept for the next task, and survives its pool.
    """
    with fresh_connections(keeps_own=True):
        yield
    with errors_printed("closing the database pools"):
        close_pools()


def on_idle() -> None:
    """Close an idle child's connections: all under `celery worker`, and the expired ones under `manage.py orbit`."""
    if this_worker().has_celery_defaults:
        release_connections()
    else:
        reset_connections()  # This follows CONN_MAX_AGE.
    close_pools()
