"""Tells an outage of a database from a task's own error, by trying a new connection.

That happens only after a guard has seen a connection fail, so a working database gets no extra statement.
"""

import math
import sys
import time
from contextlib import closing

from orbit_sdk.worker.databases import drivers, guard, pools

_POOL_SECONDS = 1.0  # to wait for a session from a pool that was empty
# By alias: when a new connection last showed the database to be usable, or unusable.
_worked_at: dict[str, float] = {}
_unusable_at: dict[str, float] = {}


def is_suspected(alias: str) -> bool:
    """Whether a connection has failed since the database was last found usable. This never blocks."""
    return guard.last_failure(alias) > _worked_at.get(alias, -math.inf)


def is_unusable(alias: str) -> bool:
    """Whether the database has an outage. One that was found is assumed to last CHECK_SECONDS, to save connects."""
    if not is_suspected(alias):
        return False
    now = time.monotonic()
    if now - _unusable_at.get(alias, -math.inf) < guard.CHECK_SECONDS:
        return True
    if _accepts_work(alias):
        _worked_at[alias] = now
        return False
    _unusable_at[alias] = time.monotonic()
    return True


def is_caused_by_outage(error: BaseException, alias: str) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(is_caused_by_outage(member, alias) for member in error.exceptions)
    failure = guard.failure_behind(error)
    # A task that has already waited for a connection in vain needs no further check.
    return failure is not None and failure.alias == alias and (failure.has_waited or is_unusable(alias))


def _accepts_work(alias: str) -> bool:
    connection = pools.connection_without_pool(alias)  # A pool may just be busy.
    guard.guard_of(connection)  # This installs the guard, which limits the time for connecting.
    try:
        with (
            guard.own_statements(),
            closing(connection.get_new_connection(connection.get_connection_params())) as session,
        ):
            connection.connection = session
            with connection.wrap_database_errors:
                # A project that never writes may use a read-only database on purpose.
                if guard.has_refused_writes(alias) and drivers.is_read_only(session, connection.vendor):
                    return False
        pool = guard.empty_pool(alias)
        if pool is not None:  # Tasks need the pool too, and it may reconnect only minutes after the outage.
            pool.putconn(pool.getconn(timeout=_POOL_SECONDS))
    except (connection.Database.Error, sys.modules["django.db"].Error) as error:
        return drivers.has_no_free_connection(error)  # A full server has no outage: its open connections work.
    return True
