"""Finds the servers that are running on the database, for a migration that needs them stopped."""

import time
from collections.abc import Callable
from typing import Final

from django.db import connection

from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.limits.count_parts import NODE_SILENCE_SECONDS_MAX
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Node, NodeState

POLL_SECONDS: Final = 0.5


def live_servers(report: Callable[[str], object]) -> list[str]:
    """Returns the names of the running servers.

    A killed server has not recorded its stop, so this waits until a new heartbeat comes or all are overdue.
    """
    if Node._meta.db_table not in connection.introspection.table_names():
        return []
    first = latest = _recent_heartbeats()
    while latest and latest.items() <= first.items():
        report(f"waiting to see whether these servers have stopped: {', '.join(latest)}")
        time.sleep(POLL_SECONDS)
        latest = _recent_heartbeats()
    return list(latest)


def _recent_heartbeats() -> dict[str, object]:
    recent = Node.objects.filter(heartbeat_at__gte=database_now_us() - NODE_SILENCE_SECONDS_MAX * US_PER_SECOND)
    # The table may lack the columns of later migrations.
    rows = recent.exclude(state=NodeState.STOPPED).order_by("pk").values_list("pk", "version", "heartbeat_at")
    return {f"{name} (Orbit {version})": heartbeat_at for name, version, heartbeat_at in rows}
