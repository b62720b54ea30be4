"""Lets a starting `celery worker` wait for its database, as Celery's waits for its broker."""

import logging
import math
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager

from celery import Celery, platforms
from django.db import Error as DatabaseError

from orbit_sdk.contract.driver_errors import refuses_login
from orbit_sdk.contract.stop_signals import stop_signals
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.pools import connection_without_pool

_log = logging.getLogger("orbit_sdk.celery")
STEP_SECONDS = 2  # Each pause is this much longer than the previous one.
PAUSE_SECONDS_MAX = 30
CONNECT_SECONDS = 10
# These patterns match an error's text, because a code is not always available. libpq has none for a failure to connect.
# And if the worker starts an Orbit server, it learns of that server's error only from the process's output. The numbers
# are MySQL's codes for an unavailable database.
_NOT_CONNECTED = re.compile(
    r"connection (failed|is bad|timeout|to server)|could not connect|(resolve|translate) host"
    r"|\((1040|1053|2002|2003|2005|2006|2013), "
)
_MISCONFIGURED = re.compile(r"does not exist|pg_hba\.conf|no password supplied|permission denied|invalid \S+ value")


class DatabaseWait:
    """Retries the steps of a worker's start. Together, they get the retries that Celery's settings allow."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._retries = 0

    def until_connected(self) -> None:
        """Wait until the outbox's database accepts a connection.

        An error is only logged. The first step that needs the database will raise it again.
        """
        try:
            self.retrying(_connect)
        except DatabaseError as error:
            _log.warning("Not waiting for the database: %s", str(error).strip())

    def retrying[T](self, step: Callable[[], T], pidfile: str | None = None) -> T:
        """Repeat `step` while a database is down. The `pidfile` exists meanwhile, for `celery multi stop`."""
        with ExitStack() as stack:
            while True:
                try:
                    return step()
                except (DatabaseError, ConfigError) as error:
                    if not _is_down(error) or self._retries >= self._retries_max():
                        raise
                    reason = str(error).strip()
                self._retries += 1
                seconds = min(self._retries * STEP_SECONDS, PAUSE_SECONDS_MAX)
                with _exiting_on_signals():
                    if pidfile:
                        stack.callback(platforms.create_pidlock(pidfile).release)
                        pidfile = None
                    _log.error("The database is not available. Trying again in %g seconds: %s", seconds, reason)
                    time.sleep(seconds)

    def _retries_max(self) -> float:
        conf = self._app.conf
        may_retry = conf.broker_connection_retry_on_startup
        if may_retry is None:
            may_retry = conf.broker_connection_retry
        if not may_retry:
            return 0
        return math.inf if conf.broker_connection_max_retries is None else float(conf.broker_connection_max_retries)


def _is_down(error: Exception) -> bool:
    text = str(error)
    return bool(_NOT_CONNECTED.search(text)) and not refuses_login(error) and not _MISCONFIGURED.search(text)


def _connect() -> None:
    """Open and close a test connection. It bypasses any pool, which would hide why the connection fails."""
    probe = connection_without_pool(entries.database(), connect_timeout=CONNECT_SECONDS)
    if probe.vendor in ("postgresql", "mysql"):
        with _exiting_on_signals(), closing(probe):
            probe.ensure_connection()


@contextmanager
def _exiting_on_signals() -> Iterator[None]:
    """Exit on a stop signal, with the status that a running worker would have."""

    def leave(number: int, frame: object = None) -> None:
        raise SystemExit(0 if number == signal.SIGTERM else 1)

    # `stop_signals` does not cover SIGQUIT.
    with stop_signals(lambda: leave(received[-1])) as received, ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            previous_handler = signal.signal(signal.SIGQUIT, leave)
            stack.callback(signal.signal, signal.SIGQUIT, previous_handler)
        yield
