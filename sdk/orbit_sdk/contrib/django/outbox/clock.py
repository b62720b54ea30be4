"""Gives a project's processes the time of the outbox's database (see `orbit_sdk.contract.outbox.clock`).

An in-memory Orbit runs on the process's clock, which a test may have frozen. The outbox then uses that clock too.
"""

from datetime import UTC, datetime, timedelta

from django.db import connections
from django.db.models import DateTimeField, Expression
from django.db.models.expressions import RawSQL

from orbit_sdk.client import in_memory
from orbit_sdk.contract.outbox import clock


def now(alias: str) -> datetime:
    """Return the time in the form of `timezone.now()`. This costs a query."""
    return clock.as_stored(connections[alias], _now_us(alias))


def now_seconds(alias: str) -> float:
    """Return the time in the form of `time.time()`. This costs a query."""
    return _now_us(alias) / 1_000_000


def _now_us(alias: str) -> int:
    return clock.process_now_us() if now_us_sql(alias) is None else clock.read_now_us(connections[alias])


def now_us_sql(alias: str) -> str | None:
    """Return SQL for the microseconds since 1970, or None if the process's clock applies."""
    return clock.NOW_US_SQL.get(connections[alias].vendor) if in_memory.orbit is None else None


def now_sql(alias: str) -> str | None:
    """Return SQL for the time as the value of a DateTimeField, or None if the process's clock applies."""
    connection = connections[alias]
    if now_us_sql(alias) is None:
        return None
    if connection.vendor == "postgresql":
        return "STATEMENT_TIMESTAMP()"
    # MySQL stores no time zone. Without USE_TZ, the connection has none either, and times are in the process's.
    offset = datetime.now(UTC).astimezone(connection.timezone).utcoffset() or timedelta(0)
    return f"(UTC_TIMESTAMP(6) + INTERVAL {offset // timedelta(seconds=1):d} SECOND)"


def now_expression(alias: str) -> datetime | Expression:
    """Return the time as a value for a model's field, without a query."""
    sql = now_sql(alias)
    return now(alias) if sql is None else RawSQL(sql, [], DateTimeField())  # noqa: S611 (it has no input)


def now_for_insert(alias: str) -> datetime | Expression:
    """Return the time as a value for a new model. On MySQL, whose INSERT returns no columns, this costs a query.

    Django would otherwise read each such field back at its first use, from a replica if the project has one.
    """
    return now_expression(alias) if connections[alias].features.can_return_columns_from_insert else now(alias)
