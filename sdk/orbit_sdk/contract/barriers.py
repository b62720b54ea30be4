"""Keeps a server or a relay from working on tables that a later release has changed incompatibly.

A *barrier* is a migration with `needs_stopped_servers = True`. An earlier release cannot read that attribute, so the
migration also leaves a row in Django's table of migrations, which both Orbit's database and a project's have. A release
refuses a database with a barrier that it does not know. It ignores other migrations, which allows rolling deploys.
"""

import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

from .version import VERSION

APP = "orbit_barriers"  # Django ignores the rows of an app that is not installed.
# A server that sends a project's outbox does not have the SDK's migrations, so the barriers are listed here.
KNOWN = frozenset(
    {
        "tasks_app.0059_repairs_after_older_servers",
        "tasks_app.0064_endings",
        "tasks_app.0068_end_placeholders",
    }
)
CHECK_SECONDS = 5.0  # shorter than the silence after which `migrate` takes a server for stopped
UNREADABLE_SECONDS = 600.0  # A database logs each refused query.

_ERASE = "DELETE FROM django_migrations WHERE app = %s AND name = %s"
_RECORD = "INSERT INTO django_migrations (app, name, applied) VALUES (%s, %s, CURRENT_TIMESTAMP)"
_log = logging.getLogger("orbit_sdk.outbox")


def record_barriers(plan: Sequence[tuple[Any, bool]], apps: Collection[str], run_sql: Callable[..., Any]) -> None:
    """Make each planned barrier of `apps` write its row first, or erase it last. `run_sql` is Django's `RunSQL`.

    So the row also exists while the migration is running or interrupted, and is rolled back with it.
    """
    for migration, _is_backwards in plan:
        if migration.app_label in apps and getattr(migration, "needs_stopped_servers", False):
            row = [APP, str(migration)]
            marking = run_sql([(_ERASE, row), (_RECORD, row)], reverse_sql=[(_ERASE, row)])
            migration.operations = [marking, *migration.operations]


def refusal(connection: Any) -> str | None:
    """Return why this release must not use the database, or None."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM django_migrations WHERE app = %s", [APP])
        unknown = {name for (name,) in cursor.fetchall()} - KNOWN
    if not unknown:
        return None
    return (
        f"a later release has applied the migration {min(unknown)}, which Orbit {VERSION} cannot run beside: "
        "install that release, or restore the backup from before the upgrade"
    )


class OutboxBarriers:
    """Watches a project's database. `errors` is Django's `DatabaseError`."""

    def __init__(self, connection: Callable[[], Any], errors: type[Exception]) -> None:
        self._connection = connection
        self._errors = errors
        self._check_at = -math.inf

    def refusal(self) -> str | None:
        """Return why the outbox must not be sent, or None, which is remembered for `CHECK_SECONDS`."""
        connection, now = self._connection(), time.monotonic()
        # Only a project's tests send in a transaction. They may have no table of migrations, and an error would end it.
        if now < self._check_at or connection.in_atomic_block:
            return None
        connection.ensure_connection()
        try:
            reason = refusal(connection)
        except self._errors as error:
            if not connection.is_usable():
                raise
            # The relay may have grants only on the outbox's tables.
            _log.warning("Cannot check whether a later release has migrated the outbox: %s", error)
            self._check_at = now + UNREADABLE_SECONDS
            return None
        if reason is not None:
            return f"the project's database cannot be used, because {reason}"
        self._check_at = now + CHECK_SECONDS
        return None
