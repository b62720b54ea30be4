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

    The reset rolls back open transactions, and closes connections that are broken or older than CONN_MAX_AGE.
    `keeps_own` makes an exception for a connection that only Orbit has used, and not the project's code. That
    connection stays open for the next task, even after its pool is closed.
    """
    with fresh_connections(keeps_own=True):
        yield
    with errors_printed("closing the database pools"):
        close_pools()


def on_idle() -> None:
    """Close an idle child's connections: all under `celery worker`, and the expired ones under `manage.py orbit`."""
    if this_worker().has_celery_defaults:  # True under `celery worker`
        release_connections()  # It closes every connection that is not in a transaction.
    else:
        reset_connections()  # This follows CONN_MAX_AGE.
    close_pools()
