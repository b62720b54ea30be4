"""Repeats a background check of a project's worker, and logs a persistent failure once."""

import logging
import threading
from collections.abc import Callable
from contextlib import nullcontext

from django.db import Error as DatabaseError
from django.db import close_old_connections

from orbit_sdk.contrib.django.sharing.leases import SharedJobLease
from orbit_sdk.contrib.django.sharing.pooling import job_connection, release_connections
from orbit_sdk.errors import OrbitError, PermissionDenied
from orbit_sdk.worker.databases.guard import guard_connections, own_statements

_log = logging.getLogger("orbit_sdk.tasks")
FAILURE_SECONDS = 5.0  # after an error
STANDBY_SECONDS = 1.0  # while another process holds the job's lease
DENIED_SECONDS = 300.0  # after Orbit has denied a permission


def poll(
    stopping: threading.Event,
    check: Callable[[], float],
    purpose: str,
    *,
    release: Callable[[], None] = release_connections,
    shares_connection: bool = False,
) -> None:
    """Call `check` until `stopping` is set. It returns the seconds until its next call.

    `purpose` completes "This worker cannot …". `release` runs after each check. With `shares_connection`, checks borrow
    the database connection that the jobs share.
    """
    guard_connections()
    pause = 0.0
    last_error_type: type[Exception] | None = None
    while not stopping.wait(pause):
        # After a failure, the check may need a longer time limit, which other jobs would reset on a shared connection.
        borrows_connection = shares_connection and last_error_type is None
        try:
            with job_connection.borrowed() if borrows_connection else nullcontext(), own_statements():
                pause = check()
            if last_error_type is not None:
                _log.warning("This worker can %s again.", purpose)
            last_error_type = None
        except PermissionDenied as error:
            if last_error_type is not type(error):
                _log.warning("This worker cannot %s: %s. Its credential needs the action tasks:read.", purpose, error)
            pause, last_error_type = DENIED_SECONDS, type(error)
        except (OrbitError, DatabaseError) as error:
            if last_error_type is not type(error):
                _log.error("This worker cannot %s: %s. It will retry.", purpose, error)
            close_old_connections()
            pause, last_error_type = FAILURE_SECONDS, type(error)
        finally:
            release()
    if shares_connection:
        job_connection.close()


def in_turn(lease: SharedJobLease, check: Callable[[], float], *, standby_seconds: float = STANDBY_SECONDS) -> float:
    """Call `check` unless another process holds `lease`. Return the seconds to wait."""
    lease.refresh(at_once=lease.is_standby)
    if lease.is_standby:
        return min(standby_seconds, lease.seconds_until_due)
    try:
        pause = check()
    except Exception as error:
        lease.record_failure(error)
        raise
    lease.record_success()
    return pause
