"""Lets one process at a time migrate a database; the others wait and then find nothing to do.

Each engine's `Upkeep.migration_lock` takes a lock that vanishes with its process, however that ends.
"""

import time
from collections.abc import Callable, Iterator
from typing import Final

WAIT_SECONDS_MAX: Final = 1_800.0
HOLD_SECONDS_MAX: Final = 86_400  # how long MySQL lets the connection that has the lock stay idle
TABLE: Final = "orbit_migration_lock"


class MigrationLockTimeout(Exception):
    """Another process has been migrating for longer than `WAIT_SECONDS_MAX`."""


def lock_tries(waiting: Callable[[], None]) -> Iterator[None]:
    """Yields once for each try to get the lock, and raises MigrationLockTimeout when the time is up.

    Calls `waiting` after the first failed try. It does not sleep, so each try must wait for a moment.
    """
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    yield
    waiting()
    while time.monotonic() <= deadline:
        yield
    raise MigrationLockTimeout
