"""Finds the servers before 1.9.0, which end tasks without recording failures or advancing sequences."""

from datetime import datetime, timedelta
from typing import Final

from django.db.models import QuerySet

from tasks_app.databases.transactions import Tx
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import Node, NodeState

VERSIONS: Final = [f"1.{minor}.0" for minor in range(9)]  # 1.0.0 to 1.8.0
SILENCE_SECONDS: Final = 60  # for how long after its last heartbeat a server may still commit
_NODE_ID_LENGTH_MAX: Final = 64


def active_since(moment: datetime) -> QuerySet[Node]:
    """Returns the older servers that may have ended a task after `moment`."""
    return Node.objects.filter(version__in=VERSIONS, heartbeat_at__gte=moment - timedelta(seconds=SILENCE_SECONDS))


def any_active_sql(tx: Tx) -> str:
    """Returns a query that selects one row, with the value 0, if an older server is running or has just stopped."""
    versions = ", ".join(f"'{version}'" for version in VERSIONS)
    is_recent = f"heartbeat_at >= {tx.now_sql} - {SILENCE_SECONDS * US_PER_SECOND}"
    return f"SELECT 0 FROM orbit_node WHERE version IN ({versions}) AND {is_recent} LIMIT 1"


def remember(tx: Tx, node: Node) -> None:
    """Copies the row of an older server to another name, before a new process takes its name.

    Otherwise nothing would show that an older server has run, and the periodic jobs would not look for the
    failures that it did not record or the sequences that it did not advance.
    """
    if node.version not in VERSIONS:
        return
    suffix = f"~{node.version}"
    Node.objects.update_or_create(
        node_id=node.node_id[: _NODE_ID_LENGTH_MAX - len(suffix)] + suffix,
        defaults={
            "incarnation": node.incarnation,
            "state": NodeState.STOPPED,
            "roles": node.roles,
            "version": node.version,
            "started_at": node.started_at,
            "heartbeat_at": to_datetime(tx.now_us),
        },
    )
