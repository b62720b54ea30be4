"""Selects the optional libraries to check. One that is installed but unused is neither imported nor reported."""

import sys
from collections.abc import Iterator

from orbit_sdk.worker.internals import psycopg_pool, pymysql, sentry
from orbit_sdk.worker.internals.checking import Names


def names_in_use() -> Iterator[Names]:
    if sys.modules.get("sentry_sdk"):
        yield from sentry.NAMES
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return
    if sys.modules.get("pymysql"):
        yield from pymysql.NAMES
    # Django imports psycopg_pool only for its first connection, so the settings must show whether it is used. Other
    # backends also have an option `pool`, which is why psycopg must be loaded too.
    has_pool = any((database.get("OPTIONS") or {}).get("pool") for database in settings.DATABASES.values())
    if has_pool and sys.modules.get("psycopg"):
        yield from psycopg_pool.NAMES
