"""Limits how long a client waits for a response, because libpq has no such timeout.

A background thread shuts down the socket of each overdue request, which makes the blocked driver call fail.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tasks_app.contract.watchdog import Request, Watchdog
from tasks_app.databases.postgresql.drivers import Connection, driver

logger = logging.getLogger(__name__)


@contextmanager
def limit(connection: Connection, seconds: float) -> Iterator[None]:
    request = Request(lambda: _descriptor_of(connection), seconds)
    _watchdog.watch(request)
    try:
        yield
    finally:
        _watchdog.forget(request)


def _descriptor_of(connection: Connection) -> int | None:
    try:
        return int(connection.fileno())
    except driver.Error:
        logger.debug("an overdue connection had already ended", exc_info=True)
        return None


def _warn(count: int) -> None:
    logger.warning("the database did not respond in time", extra={"connections": count})


_watchdog: Final = Watchdog("orbit-database-watchdog", seconds=2.0, report=_warn)
