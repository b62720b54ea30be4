"""Manages the database connection for callers outside a request, as a broker's client manages its own."""

from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import connections

from orbit_sdk.contrib.django.outbox import entries

T = TypeVar("T")


def reconnecting(function: Callable[[], T], repeat: Callable[[], T] | None = None) -> T:
    """Call `function`. If that finds the connection lost outside a transaction, call it, or `repeat`, on a new one."""
    connection = connections[entries.database()]
    before = connection.connection
    may_reconnect = before is not None and connection.autocommit and not connection.in_atomic_block
    try:
        return function()
    except DatabaseError:
        if not may_reconnect or (connection.connection is before and connection.is_usable()):
            raise
        with suppress(DatabaseError):  # mysqlclient refuses to close a connection twice. Django drops it anyway.
            connection.close()
        return (repeat or function)()
    finally:
        # A web server may fork after loading the project, and a thread that ends returns nothing to its pool.
        must_close = not apps.ready or connection.settings_dict["OPTIONS"].get("pool")
        if before is None and connection.autocommit and must_close:
            connection.close()
