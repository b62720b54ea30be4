"""Records which Orbit process owns a call to the upstream, and keeps its heartbeat in the database.

An intent in RESERVED or SUBMITTING belongs to the process that made it. If that process is gone, nobody can know the
outcome any more, and recovery says so; as long as it lives, nobody else may touch the intent. Whoever composes a node
(`orbit_serve`) registers its identity and keeps its heartbeat. A process without one, such as a plain WSGI server, gets
an identity of its own here, because several of them may share one ORBIT_NODE_ID.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from django.conf import settings

from tasks_app import ids
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.instants import process_now_us
from tasks_app.models import Node, NodeState
from tasks_app.release import VERSION

_NODE_ID_LENGTH_MAX = 64


@dataclass(frozen=True)
class Owner:
    node_id: str
    incarnation: str = field(default_factory=lambda: ids.new_id(process_now_us()))


_in_flight: set[str] = set()  # an intent of this process that is not among them was left behind by a fault


def new_process_owner() -> Owner:
    """An identity for a process that was not started as a node."""
    suffix = f"~{os.getpid()}"
    node_id: str = settings.ORBIT.node_id
    return Owner(node_id[: _NODE_ID_LENGTH_MAX - len(suffix)] + suffix)


def beat(owner: Owner, *, roles: str, state: NodeState = NodeState.SERVING, take_name: bool = False) -> bool:
    """One heartbeat. False when a newer process has taken the node's name: this one is fenced and owns nothing.

    `take_name`: the first beat of a start, which supersedes an older incarnation of the same name.
    """

    def run(tx: Tx) -> bool:
        columns = {"state": state, "roles": roles, "version": VERSION, "heartbeat_at": tx.now_us}
        rows = Node.objects.filter(node_id=owner.node_id)
        node = rows.select_for_update().first()
        if node is None or node.incarnation != owner.incarnation:
            if node is not None and not take_name:
                return False
            columns |= {"incarnation": owner.incarnation, "started_at": tx.now_us}
        if node is None:
            Node.objects.create(node_id=owner.node_id, **columns)
        else:
            rows.update(**columns)
        return True

    return run_transaction(run)


@contextmanager
def in_flight(operation_id: str) -> Iterator[None]:
    _in_flight.add(operation_id)
    try:
        yield
    finally:
        _in_flight.discard(operation_id)


def is_in_flight(operation_id: str) -> bool:
    return operation_id in _in_flight
