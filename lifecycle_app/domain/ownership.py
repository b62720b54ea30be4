"""Gives a server process an identity and a heartbeat, so that other processes can tell when it has died.

An owner is dead if the `Node` row with its name has an old heartbeat, or a newer process has taken the name.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from django.conf import settings
from django.db.models.expressions import RawSQL

from lifecycle_app.limits import RETIRE_AFTER_SECONDS
from tasks_app import ids
from tasks_app.contract.version import VERSION
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.inquiries.status import start_waiting_for_workers
from tasks_app.instants import US_PER_SECOND, process_now_us
from tasks_app.models import Node, NodeState

_NODE_ID_LENGTH_MAX = 64


@dataclass(frozen=True)
class Owner:
    node_id: str
    incarnation: str = field(default_factory=lambda: ids.new_id(process_now_us()))


# The operation ids that threads of this process are submitting. Any other RESERVED or SUBMITTING intent of this process
# was abandoned after an error.
_in_flight: set[str] = set()


def new_process_owner() -> Owner:
    """Returns an identity for a process that `orbit_serve` has not started, such as that of a plain WSGI server.

    Several such processes may share one ORBIT_NODE_ID, so the name includes the process id.
    """
    suffix = f"~{os.getpid()}"
    node_id: str = settings.ORBIT.node_id
    return Owner(node_id[: _NODE_ID_LENGTH_MAX - len(suffix)] + suffix)


def beat(
    owner: Owner, *, roles: str, state: NodeState = NodeState.SERVING, connections: int = 0, take_name: bool = False
) -> bool:
    """Records a heartbeat. Returns False, and records nothing, if a newer process has taken the node's name.

    Pass `take_name` with the first heartbeat after startup, to supersede an older process of the same name.
    """

    def run(tx: Tx) -> bool:
        columns = {"state": state, "roles": roles, "version": VERSION, "connections": connections}
        rows = Node.objects.filter(node_id=owner.node_id)
        now = RawSQL(tx.now_sql, ())  # noqa: S611 - the dialect's clock
        if rows.filter(incarnation=owner.incarnation).update(heartbeat_at=now, **columns):
            return True
        columns["heartbeat_at"] = tx.now_us
        node = rows.select_for_update().first()
        if node is None or node.incarnation != owner.incarnation:
            if node is not None and not take_name:
                return False
            columns |= {"incarnation": owner.incarnation, "started_at": tx.now_us}
            # No worker could answer the inquiries left by a restore while no server ran, so they must not count as
            # overdue.
            start_waiting_for_workers(tx)
        if node is None:
            Node.objects.create(node_id=owner.node_id, **columns)
        else:
            rows.update(**columns)
        return True

    return run_transaction(run)


def retire_silent_nodes() -> None:
    """Records nodes that have long been silent as stopped. A crashed process may never return under the same name.

    The rows are kept, because a superseded process that still runs would take its name back if it found no row.
    """

    def run(tx: Tx) -> None:
        silent = Node.objects.filter(heartbeat_at__lt=tx.now_us - RETIRE_AFTER_SECONDS * US_PER_SECOND)
        silent.exclude(state=NodeState.STOPPED).update(state=NodeState.STOPPED)

    run_transaction(run)


@contextmanager
def in_flight(operation_id: str) -> Iterator[None]:
    """Marks an operation as in progress, so that recovery skips it."""
    _in_flight.add(operation_id)
    try:
        yield
    finally:
        _in_flight.discard(operation_id)


def is_in_flight(operation_id: str) -> bool:
    return operation_id in _in_flight
