"""Replaces a lost database connection for callers of Celery, as a broker's client replaces its own.

Django does that only between requests, and beat or a script may send tasks for days without one.
"""

from collections.abc import Callable
from contextlib import suppress

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import connections

from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.worker.databases.guard import sparing_first_check

_UNDEFINED = ("42P01", "42703", 1146, 1054)  # the codes for a missing table or column, in PostgreSQL and in MySQL
_UNDEFINED_IN_SQLITE = ("no such table", "no such column", "has no column named")


# A worker tests the connection once in each task, before the first query. A `delay()` must not use up that test, or the
# task's own first query would go untested.
@sparing_first_check()
def reconnecting[T](function: Callable[[], T], repeat: Callable[[], T] | None = None) -> T:
    """Call `function`. If the connection turns out to be lost outside a transaction, try once more on a new one.

    The second try calls `repeat`, if it is given, which can allow for a first try that has committed.
    """
    connection = connections[entries.database()]
    initial_connection = connection.connection
    may_reconnect = initial_connection is not None and connection.autocommit and not connection.in_atomic_block
    try:
        return function()
    except DatabaseError as error:
        if needs_migration(error):  # The error keeps its class, which code that runs before `migrate` may catch.
            error.add_note("The broker orbit:// keeps its messages in your database. Run `manage.py migrate`.")
        if not may_reconnect:
            raise
        is_still_connected = connection.connection is initial_connection and connection.is_usable()
        if is_still_connected:
            raise
        with suppress(DatabaseError):  # mysqlclient refuses to close a connection twice. Django drops it anyway.
            connection.close()
        return (repeat or function)()
    finally:
        # A connection that this call has opened is closed in two cases. While Django starts, a web server may yet fork,
        # and its children would share the connection. With a pool, a thread that ends would never return it.
        must_close = not apps.ready or connection.settings_dict["OPTIONS"].get("pool")
        if initial_connection is None and connection.autocommit and must_close:
            connection.close()


def needs_migration(error: Exception) -> bool:
    codes = (getattr(error.__cause__, "sqlstate", None), getattr(error.__cause__, "pgcode", None), *error.args[:1])
    return any(code in _UNDEFINED for code in codes) or any(words in str(error) for words in _UNDEFINED_IN_SQLITE)
