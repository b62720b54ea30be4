"""Decides which database connections a child holds between tasks."""

from collections.abc import Iterator
from contextlib import contextmanager

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.contrib.django.pooling import close_pools, release_connections
from orbit_sdk.worker.databases.django_connections import fresh_connections, reset_connections
from orbit_sdk.worker.reporting.observers import errors_printed


@contextmanager
def around_task() -> Iterator[None]:
    """Close the pools after each task, as Celery does. A session that is kept for the next task survives its pool."""
    with fresh_connections(keeps_own=True):
        yield
    with errors_printed("closing the database pools"):
        close_pools()


def on_idle() -> None:
    if this_worker().has_celery_defaults:
        release_connections()
    else:
        reset_connections()  # This follows CONN_MAX_AGE.
    close_pools()
