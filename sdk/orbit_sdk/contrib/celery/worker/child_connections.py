"""Decides which database connections a child process keeps open between tasks.

`controller.py` gives both functions to the pool of children. A child runs each task inside `around_task`, and calls
`on_idle` once it has had no task for a few seconds.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.contrib.django.pooling import release_connections
from orbit_sdk.worker.databases.django_connections import fresh_connections, reset_connections
from orbit_sdk.worker.reporting.observers import errors_printed
from orbit_sdk.worker.running.django_project import close_pools


@contextmanager
def around_task() -> Iterator[None]:
    """Reset the connections around a task, and then close Django's connection pools, as Celery does.

    The reset rolls back open transactions, and closes connections that are broken or older than CONN_MAX_AGE.

    Orbit makes a few queries of its own for every task. With CONN_MAX_AGE=0, even a task that never uses the database
    would therefore have to connect. `keeps_own` avoids that: if only Orbit has used a connection, and it has no error
    or open transaction, it stays open whatever its age. Closing a pool does not affect such a connection, because it
    has not been returned to the pool. `on_idle` applies the age limit to it later.
    """
    with fresh_connections(keeps_own=True):
        yield
    with errors_printed("closing the database pools"):
        close_pools()


def on_idle() -> None:
    """Close the connections that an idle child should not keep, and then its pools.

    Under `celery worker`, the child imitates Celery's worker, and closes its connections whatever CONN_MAX_AGE says.
    Under `manage.py orbit`, it follows CONN_MAX_AGE, as Orbit's other workers do.
    """
    if this_worker().has_celery_defaults:  # True under `celery worker`
        release_connections()  # It closes every connection that is not in a transaction.
    else:
        reset_connections()  # It closes only the connections that are broken or older than CONN_MAX_AGE.
    close_pools()
