"""Makes `celery beat` wait for the database during an outage.

Every scheduler records a run before it sends the task, and only logs a failure to send. Without the wait, the runs that
are due during an outage would be lost.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar

from celery.beat import Scheduler
from django.db import Error as DatabaseError
from django.db import InterfaceError, InternalError, OperationalError, connections

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.connections import needs_migration, ping, reconnecting
from orbit_sdk.contrib.django.outbox import entries

_log = logging.getLogger("orbit_sdk.celery")
RETRY_SECONDS = 1.0
# How often a message is tried again. One that the database never accepts must not stop the other schedules.
REFUSALS_MAX = 60
_OUTAGES = (OperationalError, InterfaceError, InternalError)  # A read-only PostgreSQL raises the last one.
_is_ticking: ContextVar[bool] = ContextVar("orbit_celery_is_ticking", default=False)


def pause_during_outages(scheduler: Scheduler) -> None:
    """Make each tick wait for the database first. A run stays due meanwhile, so it survives a restart of beat."""
    internals.surround_ticks(scheduler, _tick_when_available)


def _tick_when_available(tick: Callable[[], object]) -> object:
    _wait_for_database()
    with _is_ticking.set(True):
        return tick()


def retrying[T](write: Callable[[], T], repeat: Callable[[], T]) -> T:
    """Call `write`, and try again if the connection is lost. During a tick of beat, also wait out an outage.

    A try that raised may still have committed, so further tries call `repeat`, which must store the message only if it
    is missing.
    """
    if not _is_ticking.get():
        return reconnecting(write, repeat)
    for _ in range(REFUSALS_MAX):
        try:
            return reconnecting(write, repeat)
        except _OUTAGES as error:
            # Waiting cannot create a missing table, or repair a transaction that has failed.
            if needs_migration(error) or connections[entries.database()].in_atomic_block:
                raise
            _pause(error)
        _wait_for_database()
        write = repeat
    return reconnecting(write, repeat)


def _wait_for_database() -> None:
    while True:
        try:
            return reconnecting(ping)
        except _OUTAGES as error:
            _pause(error)


def _pause(error: Exception) -> None:
    _log.warning("Beat is waiting for the database, and will send due tasks late: %s", error)
    with suppress(DatabaseError):  # mysqlclient refuses to close a connection twice. Django drops it anyway.
        connections[entries.database()].close()  # After a failover, only a new connection reaches the primary.
    time.sleep(RETRY_SECONDS)
