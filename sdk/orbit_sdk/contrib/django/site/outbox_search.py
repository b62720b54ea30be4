"""Finds outbox entries by result ID, key or task ID without scanning the outbox.

An index on `task_id` would add work for every task. So a search by task ID reads the task's reference from Orbit's
tables, or uses the time that is part of the ID.
"""

import logging
import re
from datetime import UTC, datetime, timedelta

from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import QuerySet
from django.utils import timezone

from orbit_sdk.client import in_memory
from orbit_sdk.contract.outbox.statements import by_index
from orbit_sdk.contrib.django.destinations import orbit_backends
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.results.stored_tasks import orbit_tables
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import ConfigError

_log = logging.getLogger("orbit_sdk.tasks")
_TASK_ID = re.compile(r"0[0-9a-f]{11}7[0-9a-f]{19}")  # UUIDv7: 12 digits of milliseconds since the epoch
_CLOCK_SKEW = timedelta(seconds=1)
# The second, larger read finds an entry that waited in a backlog.
_PROBE_SIZES = (200, 10_000)


def all_entries() -> QuerySet[OutboxEntry]:
    return OutboxEntry.objects.using(outbox.database())


def in_state(state: str) -> QuerySet[OutboxEntry]:
    """Return the entries in a state, in the order of the index `orbit_outbox_due`."""
    return all_entries().filter(state=state).order_by("next_attempt_at", "id")


def exact_matches(term: str) -> list[OutboxEntry]:
    matches = list(all_entries().filter(key_digest=outbox.digest_of(term)))
    identifier = term.lower()
    if is_id(identifier):
        matches += outbox.with_reference(identifier)
    if not matches and _TASK_ID.fullmatch(identifier):
        matches = _by_stored_reference(identifier) or _by_time(identifier)
    return matches


def _by_stored_reference(task_id: str) -> list[OutboxEntry]:
    # The in-memory Orbit of tests has no tables.
    nodes = [] if in_memory.orbit else [node_options(backend.options) for backend in orbit_backends().values()]
    if not any(node is not None and node.is_derived for node in nodes):
        return []
    try:
        with orbit_tables() as tables:
            rows = tables.rows("SELECT reference FROM {orbit}orbit_task WHERE task_id = %s", task_id)
    except (DatabaseError, ConfigError) as error:
        _log.info("Searching the outbox by time, because Orbit's tables cannot be read: %s", error)
        return []
    if not rows or rows[0]["reference"] is None:
        return []
    return [entry for entry in outbox.with_reference(rows[0]["reference"]) if entry.task_id == task_id]


def _by_time(task_id: str) -> list[OutboxEntry]:
    """An entry is usually sent soon after it becomes due, so read backwards by due time from the task's creation."""
    latest = datetime.fromtimestamp(int(task_id[:12], 16) / 1000, UTC) + _CLOCK_SKEW
    if not settings.USE_TZ:
        latest = timezone.make_naive(latest)
    connection = connections[outbox.database()]
    # Without an index hint, MariaDB can read all sent entries from the newest one back to `latest`.
    table = by_index(connection, "orbit_outbox_due")
    candidates = (
        f"SELECT id, task_id FROM {table} WHERE state = 'SENT' AND next_attempt_at <= %s"
        " ORDER BY next_attempt_at DESC, id DESC LIMIT %s"
    )
    with connection.cursor() as cursor:
        for size in _PROBE_SIZES:
            cursor.execute(candidates, [connection.ops.adapt_datetimefield_value(latest), size])
            matching_ids = [entry_id for entry_id, its_task_id in cursor.fetchall() if its_task_id == task_id]
            if matching_ids:
                return list(all_entries().filter(pk=min(matching_ids)))
    return []
